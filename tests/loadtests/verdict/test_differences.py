"""Each difference between the load that was asked for and the observed load gives one warning, in every view."""

from argparse import ArgumentParser
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from dkv_harness.compare import comparison
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options import flags
from dkv_harness.load.pages import page, results
from dkv_harness.load.verdict.differences import compare
from dkv_harness.load.verdict.verdict import Cause
from dkv_harness.results import plots, recording
from dkv_harness.results.load_record import Asked, Ending, LoadRecord, Observed

from tests.loadtests.ledgers import verdict_of
from tests.loadtests.pages.outcomes import outcome

USUAL = {"users": 6, "measured_s": 60, "elapsed_s": 60, "kv_classes": ("Mine",), "is_testbed": True, "nodes": 3}
REQUIRED = {"flags": ("--dkv-require",)}
STOPPED = {"ending": Ending.STOPPED, "measured_s": 17, "elapsed_s": 17}
UNFILLED = {"why_not_preloaded": "no room", "key_range": 1_000}
PACED = {"paced_classes": ("Mine",)}
NO_KV_USER = {"kv_classes": (), "other_classes": ("Shopper",)}


def record_of(asked, observed):
    return LoadRecord(Asked(**asked), Observed(**USUAL | observed))


@pytest.mark.parametrize(
    ("asked", "observed", "text"),
    [
        ({"users": 500, "spawn_rate_per_s": 1}, {"was_spawning": True}, "only 6 of 500 users ran at once: -r starts 1"),
        ({"users": 500, "shape": "Steps"}, {"was_spawning": True}, "the spawn rate of the load shape"),
        ({"users": 7}, {}, "fixed_count allows no more"),
        ({"users": 500, "rate_per_s": 9}, {"other_classes": ("Shopper",), "was_spawning": True}, "(-r)"),
        ({"run_time_s": 60}, {"ending": Ending.EVENTS, "measured_s": 17}, "end the list with 'at 60s heal'"),
        ({"run_time_s": 60}, {"ending": Ending.SEARCH, "measured_s": 17}, "the search for the limit ended the test"),
        (
            {"run_time_s": 60},
            {"ending": Ending.RATE_RAMP, "measured_s": 17},
            "17.0 s were measured, not the 60 s",
        ),
        ({"run_time_s": 60} | REQUIRED, {"ending": Ending.LOCUSTFILE, "measured_s": 17}, "the locustfile ended"),
        ({"run_time_s": 60} | REQUIRED, {"measured_s": 17}, "test_start listeners"),
        ({"run_time_s": 60}, STOPPED, "the test was stopped"),
        ({"run_time_s": 10, "shape": "Steps"}, {}, "the load shape decides when the test ends"),
        ({"shape": "Steps"}, STOPPED, "within its load shape"),
        ({"shape": "Steps"}, {"ending": Ending.EVENTS}, "ended the test before the load shape did"),
        ({"run_time_s": 60}, {"idle_s": 9}, "all users had stopped 9.0 s before the end"),
        ({"keys": 1_000}, UNFILLED | {"keys": 899}, "the store held 899 keys at the start"),
        ({"keys": 1_000}, UNFILLED | {"keys": 5_000, "prefixed_keys": 0}, "other keys, but only 0 of 1,000 keys"),
        ({"keys": 1_000}, UNFILLED, "could not be counted"),
        ({"value_bytes": 7}, UNFILLED | {"has_read_values": True}, "values read may not have 7 bytes"),
        ({"own_wait_time": ("Mine",), "rate_per_s": 9}, PACED, "wait_time of Mine does not set the load: --dkv-events"),
        ({"shape": "Steps", "rate_per_s": 9, "flags": ("--dkv-rate",)}, PACED, "of a KvUser: --dkv-rate sets a rate"),
        ({"nodes": 5}, {}, "the cluster has 3 nodes, not 5"),
    ],
)
def test_each_difference_between_requested_and_observed_load_gives_one_warning(asked, observed, text):
    (difference,) = compare(record_of(asked, observed))
    assert text in difference.text
    assert not difference.fails


@pytest.mark.parametrize(
    ("asked", "observed"),
    [
        ({"users": 6, "run_time_s": 60, "nodes": 3, "keys": 1_000}, {"is_preloaded": True, "keys": 1_000}),
        ({"users": 2}, {}),
        ({"users": 500, "rate_per_s": 9}, {"was_spawning": True}),
        ({"run_time_s": 61}, {"ending": Ending.EVENTS}),
        ({"run_time_s": 3_600}, {"measured_s": 3_590}),
        ({"run_time_s": 10}, {}),
        ({"run_time_s": 60}, {"ending": Ending.ERROR, "measured_s": 3}),
        ({"run_time_s": 59, "shape": "--dkv-ramp"}, {}),
        (REQUIRED, STOPPED),
        ({"keys": 1_000}, UNFILLED | {"keys": 900, "has_read_values": True}),
        ({"keys": 1_000}, UNFILLED | {"keys": 5_000, "prefixed_keys": 900}),
        ({}, {"keys": 9, "key_range": 10_000}),
        ({"own_wait_time": ("Mine",)}, {}),
        ({"own_wait_time": ("Mine",), "rate_per_s": 9}, {"paced_classes": ("Other",)}),
    ],
)
def test_no_warning_is_given_if_the_observed_load_matches_the_requested_load(asked, observed):
    assert compare(record_of(asked, observed)) == []


@pytest.mark.parametrize(
    ("asked", "observed", "causes"),
    [
        ({"run_time_s": 60}, STOPPED, {Cause.STOPPED_EARLY}),
        ({"shape": "Steps"}, STOPPED, {Cause.STOPPED_EARLY}),
        ({"finds_limit": True}, STOPPED, {Cause.STOPPED_EARLY}),
        ({"is_rate_ramp": True}, STOPPED, {Cause.STOPPED_EARLY}),
        ({}, STOPPED | {"elapsed_s": 0}, {Cause.STOPPED_EARLY}),
        ({"run_time_s": 60, "has_events": True}, STOPPED, set()),
        ({"run_time_s": 60}, {"idle_s": 9}, {Cause.USERS_STOPPED}),
        ({"users": 500}, {}, set()),
    ],
)
def test_a_load_test_with_a_requirement_fails_if_the_load_ends_early(asked, observed, causes):
    assert verdict_of(flags.Plan(), Window(0), load=record_of(asked | REQUIRED, observed)).causes == causes


COMPARED = {
    "-u": ("500", {}),
    "-r": ("0.5", {"users": 0, "was_spawning": True}),
    "-t": ("600", {}),
    "--dkv-nodes": ("5", {}),
    "--dkv-keys": ("1k", UNFILLED),
    "--dkv-value-size": ("1KB", UNFILLED | {"keys": 1_000, "has_read_values": True}),
    "--dkv-ramp": ("1h:5", STOPPED),
    "--dkv-rate": ("1h:5", STOPPED),
    "--dkv-run-dir": ("other", {"is_testbed": False}),
    "--dkv-client": ("Client", NO_KV_USER),
    "--dkv-workload": ("a", {"takes_workload": False}),
    "--dkv-read-share": ("0.5", {"takes_workload": False}),
    "--dkv-zipf": ("0", NO_KV_USER),
    "--dkv-level": ("weak", {"system": "etcd"}),
    "--dkv-reads": ("spread", {"system": "etcd"}),
    "--dkv-think-time": ("1", NO_KV_USER),
    "--dkv-timeout": ("1", NO_KV_USER),
    "--dkv-step-time": ("1", {}),
    "--dkv-requests": ("100", {}),
}
"""The flags in the record. Each has a value, and an observation that differs from that value."""
CANNOT_DIFFER = {
    "--dkv-events": "an event that did not happen fails the test, or a line names it as unsupported by the system",
    "--dkv-event-time": "a window that was cut short fails the test, as a missed event",
    "--dkv-repeat": "a repetition that did not happen fails the test, as a missed event",
    "--dkv-require": "each term is judged, and one that cannot be judged fails the test",
    "--dkv-find-limit": "a search that finds no rate fails the test, and one that was cut short warns by itself",
    "--dkv-system": "a test whose system cannot be reached does not start",
    "--dkv-setup": "a test whose cluster or services cannot start does not start",
    "--dkv-generator": "Locust's users can send any test's requests",
    "--dkv-out": "a run that cannot be saved fails the test",
}


def parser_of_all_flags():
    parser = ArgumentParser()
    parser.add_argument("-u", dest="num_users", type=int, default=1)
    parser.add_argument("-r", dest="spawn_rate", type=float, default=1)
    parser.add_argument("-t", dest="run_time", type=int)
    flags.add_flags(parser)
    return parser


def test_each_flag_is_either_checked_against_the_observed_load_or_listed_as_exempt():
    names = {name for action in parser_of_all_flags()._actions for name in action.option_strings}
    assert sorted([*COMPARED, *CANNOT_DIFFER]) == sorted(names - {"-h", "--help"})


@pytest.mark.parametrize("flag", COMPARED)
def test_a_flag_that_differs_from_the_observed_load_adds_one_warning(flag, monkeypatch):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing import choices
    from dkv_harness.load.roles.observing import asked_of

    def warnings(*words):
        options = parser_of_all_flags().parse_args(words)
        runner = SimpleNamespace(target_user_count=options.num_users)
        environment = SimpleNamespace(runner=runner, shape_class=None, user_classes=[], web_ui=None)
        choices.follow_ramp(environment, options)
        asked = asked_of(environment, options, flags.plan_of(options))
        return {difference.text for difference in compare(LoadRecord(asked, Observed(**USUAL | observed)))}

    value, observed = COMPARED[flag]
    assert len(warnings(flag, value) - warnings()) == 1


def test_every_view_shows_both_the_requested_and_the_observed_load(tmp_path, monkeypatch):
    monkeypatch.setattr(plots, "svg", lambda chart: "<svg></svg>")
    observed = UNFILLED | {"keys": 9, "was_spawning": True, "ending": Ending.EVENTS, "measured_s": 12}
    load = record_of({"users": 500, "run_time_s": 60, "keys": 1_000}, observed)
    kept = outcome(2)
    verdict = verdict_of(flags.Plan(), kept.verdict.window, code_on_error=0, load=load)
    results.write(tmp_path, replace(kept, verdict=verdict))
    headline = (tmp_path / results.SUMMARY).read_text().split("\n\n")[1]
    report = (tmp_path / results.PAGE).read_text().partition("</header>")[0]
    for view in (verdict.figures("dkv", ())[0], headline, report, page.verdict_banner(verdict)):
        for values in ("6 of 500 users", "12.0 s of 60 s", "9 of 1,000 keys"):
            assert values in view

    run = recording.read(tmp_path)
    assert run.results[0].load == load
    assert {sample.cell.connections for sample in run.samples} == {kept.cell.connections}
    compared = comparison.compare(run, run, Random(0))
    assert (compared.exit_code, verdict.exit_code, len(verdict.warnings)) == (0, 0, 3)
    for warning in verdict.warnings:
        assert f"WARNING in A and B: {warning}" in compared.warnings
