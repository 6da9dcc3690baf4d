"""``compare`` of two load tests: what a disturbance, a broken guarantee and a longer row do to the verdict."""

from dataclasses import replace
from random import Random

import msgspec
import pytest
from dkv_harness.compare.comparison import compare
from dkv_harness.compare.formatting import text
from dkv_harness.results import disturbances
from dkv_harness.results.causes import Diagnosis, Limiter, Profile
from dkv_harness.results.changes import Change
from dkv_harness.results.load_record import LoadRecord, Observed
from dkv_harness.results.record import Affects, Caveat, Limit, Requests

from tests.harness.compare.load_tests import BROKEN, BUSY_GENERATOR, BUSY_MACHINE, FAILED, kill, load_test, outage

LOCUST_WAS_BUSY = Diagnosis(Limiter.LOAD_GENERATOR, "Locust used 95%")


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({}, ""),
        (BUSY_MACHINE, "other programs took 70% of the machine's CPU, and the test waited for a core 40% of the time"),
        ({"profile": Profile(other_programs=0.7, locust_cpu=0.2)}, ""),
        ({"profile": Profile(stolen=0.3)}, "the hypervisor withheld 30% of this virtual machine's CPU time (steal)"),
        (BUSY_GENERATOR, "the load generator was too busy"),
        ({"warnings": (Caveat("no more users could be added", (Affects.LATENCY,)),)}, ""),
        ({"diagnosis": LOCUST_WAS_BUSY}, "Locust used 95%"),
        ({"diagnosis": LOCUST_WAS_BUSY, "limit": Limit(100, "", "")}, ""),
    ],
)
def test_a_load_test_counts_as_disturbed_only_by_cpu_competition_or_an_overloaded_generator(fields, sentence):
    assert disturbances.of_test(load_test(**fields).results[0]) == sentence


@pytest.mark.parametrize(
    ("a", "b", "code", "reason"),
    [
        (load_test(), load_test(30), 1, ""),
        (load_test(), load_test(30, **BUSY_MACHINE), 2, "slower run B was disturbed: other programs took 70%"),
        (load_test(), load_test(30, **BUSY_GENERATOR), 2, "slower run B was disturbed: the load generator"),
        (load_test(), load_test(rate_per_s=80, **BUSY_MACHINE), 2, "slower run B"),
        (load_test(stall_s=0.1), load_test(stall_s=1, **BUSY_MACHINE), 2, "slower run B"),
        (load_test(**BUSY_MACHINE), load_test(13, **BUSY_MACHINE), 2, "slower run B"),
        (load_test(30, **BUSY_MACHINE), load_test(), 2, "slower run A"),
        (load_test(**BUSY_MACHINE), load_test(30), 1, ""),
        (load_test(30), load_test(**BUSY_MACHINE), 0, ""),
        (load_test(), load_test(10.2, **BUSY_MACHINE), 0, ""),
        (load_test(), load_test(failed=50, **BUSY_MACHINE), 1, ""),
        (load_test(), load_test(**FAILED), 2, "B is a load test that failed"),
        (load_test(), load_test(**BROKEN, **BUSY_MACHINE), 1, ""),
        (load_test(**BROKEN), load_test(**BROKEN), 1, ""),
        (load_test(users=1), load_test(**BROKEN), 1, ""),
        (load_test(**BROKEN), load_test(), 0, ""),
    ],
)
def test_a_slowdown_on_a_busy_machine_is_undecided_but_failed_requests_still_count(a, b, code, reason):
    found = compare(a, b, Random(0))
    assert found.exit_code == code, text(found)
    assert reason in found.undecided


def test_only_the_stall_is_judged_against_a_run_whose_rows_ended_earlier():
    older = kill(0.1)
    for row in older:
        del row.cost.definitions["to_s"]
    found = compare(replace(load_test(), events=older), replace(load_test(), events=kill(2, failed=300)), Random(0))
    judged = {row.column: row.verdict for row in found.rows if row.column and row.verdict is not Change.REDEFINED}
    assert judged == {"stall_ms": Change.SLOWER}


@pytest.mark.parametrize(
    ("a", "b", "verdicts", "code"),
    [
        (outage(330, 270, "0.18"), outage(600, 0), [Change.REDEFINED, Change.REDEFINED], 0),
        (outage(600, 0), outage(330, 270, "0.18"), [Change.REDEFINED, Change.REDEFINED], 0),
        (outage(600, 0, "0.17"), outage(330, 270, "0.18"), [Change.REDEFINED, Change.REDEFINED], 0),
        (outage(600, 0, "0.18"), outage(330, 270, "0.18"), [Change.FASTER, Change.SLOWER], 1),
        (outage(600, 0), outage(330, 270), [Change.FASTER, Change.SLOWER], 1),
    ],
)
def test_the_failures_of_events_are_judged_only_between_versions_that_count_them_alike(a, b, verdicts, code):
    found = compare(a, b, Random(0))
    assert ([row.verdict for row in found.rows if row.column == "failed"], found.exit_code) == (verdicts, code)
    assert ("Shown but not judged: failures of event 1, kill all; failures of" in text(found)) == (code == 0)


def test_a_result_that_an_old_run_lacks_is_not_judged_but_the_others_are():
    found = compare(outage(0, 0, lacks="slow_per_cent"), outage(600, 0), Random(0))
    verdicts = {row.column: row.verdict for row in found.rows if row.what == "event 1, kill all"}
    assert verdicts == {"stall_ms": Change.SAME, "slow_per_cent": Change.REDEFINED, "failed": Change.SLOWER}


@pytest.mark.parametrize(("instances", "code"), [(0, 2), (2, 2), (200, 0)])
def test_a_latency_spike_at_the_start_leaves_the_result_undecided_unless_many_clients_start(instances, code):
    load = LoadRecord(observed=Observed(instances=instances))
    a, b = (load_test(stretches_ms=[start_ms] + [10] * 9, load=load) for start_ms in (300, 500))
    assert compare(a, b, Random(0)).exit_code == code


@pytest.mark.parametrize(("bursts", "verdict"), [(3, Change.FEW), (5, Change.SLOWER)])
def test_a_request_name_is_judged_only_if_it_occurs_in_enough_time_intervals(bursts, verdict):
    def with_deploys(micros):
        run = load_test(stretches_ms=[10] * 10)
        deploys = Requests(succeeded=100 * bursts, answers_us={micros: 100 * bursts})
        names = {"deploy": deploys, "flag": Requests()}
        stretches_us = {"deploy": [{micros: 100}] * bursts}
        return replace(run, results=(msgspec.structs.replace(run.results[0], names=names, stretches_us=stretches_us),))

    found = compare(with_deploys(16_000), with_deploys(35_000), Random(0))
    assert [row.verdict for row in found.rows if row.name == "deploy"] == [verdict]
