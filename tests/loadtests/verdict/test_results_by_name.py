"""The verdict and the tables of a fleet and of a locustfile's own requests, also when workers have counted them."""

from argparse import Namespace
from dataclasses import replace

import msgspec
import pytest
from dkv_harness.load.clients import replies
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.counters.requirement import check_names, parse_requirement
from dkv_harness.load.counters.timeline import Usage
from dkv_harness.load.counters.window import MESSAGES_MAX
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import limit
from dkv_harness.load.pages import chart, page
from dkv_harness.load.verdict import blind_spots, failures, profile_text
from dkv_harness.load.verdict.judging import judge
from dkv_harness.load.verdict.verdict import Cause
from dkv_harness.results.causes import NodeProfile, Profile
from dkv_harness.results.event_result import EventWindow

from tests.loadtests.verdict.plans import RESTART, plan_of

END_S = 12
FLEET = (("FLEET", "flag"), ("FLEET", "write"))


def ledger_of(*more, routes=FLEET, required="", change=lambda worker: None):
    """A master's ledger of steady requests of 10 ms, and of ``more``: an end, a time, a method, a name and a code."""
    worker, master = Ledger(0), Ledger(0)
    for ledger in (worker, master):
        ledger.require(plan_of(required).terms)
        ledger.keeps_requests = ledger.keeps_seconds = True
    steady = [(tenth / 10, 0.01, *route, "") for tenth in range(1, 10 * END_S) for route in routes]
    for request in sorted([*steady, *more]):
        worker.note(*request)
    change(worker)
    for _ in range(2):  # A second report must not repeat the first.
        master.add(msgspec.msgpack.decode(msgspec.msgpack.encode(worker.take())))
    master.advance(END_S)
    for at_s in range(END_S + 1):
        master.timeline.note_poll(at_s, (), 1)
        master.used(at_s, {"n1": Usage(0.3 * at_s, 50 << 20), "n2": Usage(0.1 * at_s, (90 - abs(at_s - 6)) << 20)}, ())
    return master


def verdict_of(*more, required="", code_on_error=1, **options):
    return judge(ledger_of(*more, required=required, **options), RESTART, plan_of(required, "listed"), code_on_error)


@pytest.mark.parametrize(
    "failure",
    [
        ("FLEET", "flag", "EVENT_MISSED"),
        ("FLEET", "deploy", "EVENT_REPEATED"),
        ("WATCH", "kv:event", "EVENT_MISSED"),
        ("WATCH", "kv:event", "EVENT_REPEATED"),
        ("FLEET", "lock", "TWO_LEADERS"),
        ("FLEET", "expiry", "EXPIRED_EARLY"),
    ],
)
def test_a_broken_guarantee_fails_the_test_even_if_failures_are_allowed(failure):
    verdict = verdict_of((5.5, 0, *failure), required="failures<50%", code_on_error=0)
    assert (verdict.causes, verdict.exit_code) == ({Cause.GUARANTEE}, 1)
    assert f"failed 1 time with {failure[2]}, first in event 1" in verdict.missed[0]


def test_a_broken_guarantee_still_fails_the_test_after_a_statistics_reset():
    ledger = ledger_of((0.5, 0, "FLEET", "lock", "TWO_LEADERS"))
    ledger.cut()
    assert Cause.GUARANTEE in judge(ledger, RESTART, plan_of()).causes


@pytest.mark.parametrize("failure", [("FLEET", "flag", "EVENT_TIMEOUT"), ("GET", "own", "EVENT_MISSED")])
def test_ordinary_failures_during_an_event_do_not_fail_the_test(failure):
    assert verdict_of((5.5, 0, *failure)).held


@pytest.mark.parametrize(
    ("required", "causes"),
    [
        ("", {Cause.GUARANTEE}),
        ("write.failures<5", {Cause.GUARANTEE}),
        ("lock.failures<=1", set()),
        ("failures<5", set()),
        ("1.failures<5", set()),
        ("lock.failures=0", {Cause.TERM}),
    ],
)
def test_a_lost_lock_fails_the_test_unless_a_requirement_allows_it(required, causes):
    lost = [(5.5, 0, "FLEET", "lock", "LOCK_LOST"), (6, 0.5, "FLEET", "lock", "")]
    assert verdict_of(*lost, required=required).causes == causes


@pytest.mark.parametrize("has_fleet", [True, False])
@pytest.mark.parametrize("required", ["lock.failures=0", "FLEET registration.failures<1%", "lock.stall<1s"])
def test_lock_and_registration_requirements_pass_without_samples_only_in_a_fleet_test(required, has_fleet):
    plan = replace(plan_of(required, "listed"), has_fleet=has_fleet)
    verdict = judge(ledger_of(required=required), RESTART, plan)
    assert verdict.held is has_fleet
    assert not any("was not tested" in text for text in verdict.warnings)


def test_the_time_without_a_lock_holder_is_reported_as_the_stall_of_the_lock():
    lost = [(5.5, 0, "FLEET", "lock", "LOCK_LOST"), (7.5, 2, "FLEET", "lock", "")]
    plan = replace(plan_of("lock.stall<1s,lock.failures<2", "listed"), has_fleet=True)
    verdict = judge(ledger_of(*lost), RESTART, plan)
    assert [finding.value for finding in verdict.findings] == [2, 1]


def test_an_expiry_delay_counts_neither_as_a_stall_nor_in_the_overall_latency():
    verdict = verdict_of((9, 3, "FLEET", "expiry", ""), required="stall<1s,max<1s,expiry.max<1s")
    assert [finding.held for finding in verdict.findings] == [True, True, False]


def test_stalls_and_latencies_are_shown_for_each_request_name():
    ledger = ledger_of((7, 1.5, "FLEET", "flag", ""))
    verdict = judge(ledger, RESTART, plan_of("", "listed"))
    assert [line.split() for line in verdict.table(0)[-3::2]] == [
        ["stall", "by", "name", "flag", "write"],
        ["1", "restart", "n1", "1.50", "s", "10.0", "ms"],
    ]
    assert verdict.result.events[0].stalls_by_name_ms == pytest.approx({"flag": 1500, "write": 10})
    assert ledger.timeline.by_name.shown()["flag"][7] == 1500
    assert "<title>flag</title>" in chart.svg(ledger.timeline)


def test_key_value_users_get_no_breakdown_by_request_name():
    ledger = ledger_of(routes=[("POST", "kv:get"), ("POST", "kv:set")])
    verdict = judge(ledger, RESTART, plan_of("", "listed"))
    assert "by name" not in page.section(ledger.timeline, verdict.costs) + "".join(verdict.table(0))


@pytest.mark.parametrize(("routes", "is_shown"), [(FLEET, True), ([("POST", "kv:get"), ("POST", "kv:set")], False)])
def test_the_terminal_shows_node_memory_for_a_fleet_but_not_for_key_value_users(routes, is_shown):
    profile = Profile(nodes={"n1": NodeProfile(cpu=0.3, memory_bytes=50 << 20)})
    result = msgspec.structs.replace(verdict_of(routes=routes).result, profile=profile)
    assert ("memory 50 MiB" in profile_text.terminal_lines(result)[-1].text) is is_shown


def test_at_most_six_request_names_are_shown_and_their_markup_is_escaped():
    ledger = ledger_of(routes=[("GET", f"<b>{number}") for number in range(9)])
    markup = page.section(ledger.timeline, judge(ledger, RESTART, plan_of("", "listed")).costs)
    assert (markup.count("<title>&lt;b&gt;"), markup.count("<th>&lt;b&gt;"), markup.count("<b>")) == (6, 6, 0)


@pytest.mark.parametrize(
    ("required", "told", "held"),
    [
        ("cpu<20%", "was 30.0% at n1", False),
        ("cpu<40%", "was 30.0% at n1", True),
        ("memory<200MiB", "was 90.0MiB at n2", True),
        ("memory<90MB", "was 94.4MB at n2", False),
    ],
)
def test_cpu_and_memory_requirements_apply_to_the_node_with_the_highest_usage(required, told, held):
    verdict = verdict_of(required=required)
    assert ([*map(str, verdict.findings)], verdict.held) == ([f"{required} ({told})"], held)
    window, _ = failures.with_open(ledger_of(), failures.Disturbances(), plan_of())
    assert bool(limit.judged(1, window, parse_requirement(required)).missed) is not held


def test_a_cpu_requirement_is_missed_if_no_node_was_measured():
    assert "no node was seen" in judge(Ledger(0), RESTART, plan_of("cpu<20%")).missed[0]


@pytest.mark.parametrize("text", ["cpu<20", "cpu>20%", "memory<200", "memory<2%", "memory<2s", "1.cpu<5%", "a.cpu<5%"])
def test_an_invalid_cpu_or_memory_requirement_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=r"cpu<20%|memory<200MiB"):
        parse_requirement(text)


def test_a_stall_requirement_on_key_expiries_is_refused():
    with pytest.raises(ValueError, match=r"use expiry\.max"):
        check_names(parse_requirement("expiry.stall<1s"), ["expiry"])


def test_the_rate_flag_sets_the_fleets_change_rate_unless_a_key_value_user_runs_too():
    options = flags.completed(Namespace(dkv_rate="7", dkv_events="kill leader"))
    alone, mixed = (flags.plan_of(options, can_pace=can_pace, has_fleet=True) for can_pace in (False, True))
    assert [(plan.rate_per_s, plan.changes_per_s) for plan in (alone, mixed)] == [(None, 7), (7, None)]
    with pytest.raises(ValueError, match="no ramp"):
        flags.plan_of(flags.completed(Namespace(dkv_rate="5s:9")), can_pace=False, has_fleet=True)


def test_failure_messages_have_secrets_masked_and_are_limited_in_number_and_length():
    error = RuntimeError("https://ann:hunter2@db\n" + "x" * 999)

    def fail(worker):
        for number in range(2 * MESSAGES_MAX):
            worker.note_message(
                "GET", f"own{number}", "RuntimeError", lambda: replies.message_of(error, "RuntimeError")
            )

    verdict = verdict_of(change=fail)
    messages = verdict.result.failure_messages
    assert (len(messages), len(messages[0].text)) == (MESSAGES_MAX, replies.MESSAGE_CHARACTERS_MAX)
    assert r"own0 first failed with RuntimeError: https://ann:***@db\nxxx" in "".join(verdict.figures("", ()))


@pytest.mark.parametrize("kind", [Exception, RuntimeError])
def test_a_password_in_an_exception_is_masked_in_the_failure_code_and_message(kind):
    error = kind("no login with password=hunter2 " + "x" * replies.CODE_CHARACTERS_MAX)
    code = replies.code_of(error, None)
    text = replies.message_of(error, code)
    assert "password=*** " in text
    assert "hunter2" not in code + text


@pytest.mark.parametrize(("silent_s", "is_warned"), [(0.5, False), (9, True)])
def test_a_user_class_that_sends_no_requests_causes_a_warning_with_advice(silent_s, is_warned):
    verdict = verdict_of(change=lambda worker: worker.users.update(w=Users(silent_classes=[("Ear", silent_s)])))
    assert any("Ear" in text and "is_listener = True" in text for text in verdict.warnings) is is_warned


@pytest.mark.parametrize(
    ("command", "nodes", "is_warned"),
    [
        ("pause follower", ("n2",), True),
        ("isolate n2", ("n2",), True),
        ("pause all", ("n1", "n2"), False),
        ("kill n2", ("n2",), False),
        ("pause n3", ("n3",), False),
    ],
)
def test_pausing_or_isolating_only_nodes_without_watchers_causes_a_warning(command, nodes, is_warned):
    windows = [EventWindow("quiet"), EventWindow(command, 9, 10.5, 14, nodes=nodes)]
    watchers = {"n1": {9: 40}, "n2": {7: 40, 9: 0}, "n3": {2: 0}}
    assert bool([*blind_spots.of_watchers(windows, watchers)]) is is_warned


def test_too_many_fleet_instances_per_process_cause_a_warning():
    assert [*blind_spots.of_instances(200, 1), *blind_spots.of_instances(1000, 4)] == []
    assert "use --processes 4" in next(blind_spots.of_instances(1000, 2)).text


def test_with_tls_the_warning_about_too_many_instances_begins_above_fifty():
    assert [*blind_spots.of_instances(200, 4, has_tls=True)] == []
    (warning,) = blind_spots.of_instances(200, 1, has_tls=True)
    assert "TLS handshakes" in warning.text
    assert "use --processes 4" in warning.text


def test_keys_that_still_exist_long_after_their_ttl_cause_a_warning():
    delays = [Wait(0, age_s, "FLEET", "expiry") for age_s in (0.5, 4, 12)]
    assert not [*blind_spots.of_delays(delays[:1])]
    (caveat,) = blind_spots.of_delays(delays)
    assert "2 keys had not expired" in caveat.text
    assert "up to 12.0 s" in caveat.text


def test_the_warning_about_unexpired_keys_is_about_the_end_of_the_measurement_although_the_load_continues():
    ledger = ledger_of()
    ledger.users["writers"] = Users(delays=[Wait(END_S - 4, 4, "FLEET", "expiry")])
    ledger.freeze()
    ledger.users["writers"] = Users()
    (warning,) = judge(ledger, RESTART, plan_of("", "listed")).result.warnings
    assert warning.text.startswith("1 key had not expired at the test's end, up to 4.0 s")


def test_a_skipped_event_is_recorded_as_a_warning_in_the_result():
    happened = replace(RESTART, windows=[*RESTART.windows, EventWindow("add", left_out="no joins")])
    (warning,) = judge(ledger_of(), happened, plan_of("", "listed")).result.warnings
    assert warning.text.endswith("1 event that this system lacks: 2 (add)")
