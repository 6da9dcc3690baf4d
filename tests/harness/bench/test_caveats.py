"""Caveats come from the data: none without a reason, and each with its own."""

from random import Random
from typing import Any

import pytest
from dkv_harness.bench import machine_speed
from dkv_harness.bench.caveats import caveats
from dkv_harness.results.measurements import Loop, Sample
from dkv_harness.results.recording import Recording

from tests.harness.bench import synthetic

CLOSED = "In a closed loop"


def told(*samples: Sample, **manifest: Any) -> list[str]:
    return list(caveats(Recording("run", synthetic.MANIFEST | manifest, samples, ())))


def rounds(count: int = 5, **changes: Any) -> list[Sample]:
    """Of one system, all alike."""
    fields = {"completed": 1_000, "generator_cores": 0.2} | changes
    return [synthetic.sample(Random(1), "dkv", synthetic.set_cell(), number, **fields) for number in range(count)]


def test_a_run_without_problems_gets_only_the_standard_caveat_about_closed_loop_load() -> None:
    (only,) = told(*rounds())
    assert only.startswith(CLOSED)
    open_cell = synthetic.set_cell(loop=Loop.OPEN, offered_per_s=500)
    assert told(*(synthetic.sample(Random(1), "dkv", open_cell, number) for number in range(5))) == []


@pytest.mark.parametrize(
    ("samples", "sentence"),
    [
        (rounds(generator_cores=0.81), "set at the leader, 64 in flight: dkv 0.810 cores"),
        (rounds(failed=2), "set at the leader, 64 in flight: dkv 10 of 5,010"),
        (rounds(2), "dkv 2 rounds. From least to greatest of 2 values covers the true median with 50%"),
        (rounds(1), "dkv 1 round. From least to greatest of 1 value covers the true median with none at all"),
        (
            [*rounds(4), *rounds(5, max_ms=2_600.0)[4:]],
            "set at the leader, 64 in flight: dkv 2.60 s, in 1 of 5 rounds",
        ),
        (rounds(load_average=6.5), "load average 6.50 in the median, 6.50 at most, on 2 CPUs"),
        ([*rounds(4), *rounds(5, completed=1_400)[4:]], "set at the leader, 64 in flight: dkv 40%"),
    ],
    ids=["generator", "failed", "two rounds", "one round", "hung", "load", "spread"],
)
def test_each_measurement_problem_adds_exactly_one_matching_caveat(samples: list[Sample], sentence: str) -> None:
    found = told(*samples)
    assert any(sentence in each for each in found), found
    assert len(found) == 2


def test_cpu_use_and_load_average_just_below_their_limits_add_no_caveat() -> None:
    assert len(told(*rounds(generator_cores=0.8, load_average=6.0))) == 1


def test_a_caveat_groups_systems_by_workload_and_abbreviates_a_long_list() -> None:
    samples = synthetic.samples(Random(1), 2, ("dkv", "etcd"), [synthetic.set_cell(number) for number in range(1, 9)])
    (few,) = (sentence for sentence in told(*samples) if "Too few rounds" in sentence)
    assert "set at the leader, 1 in flight: dkv 2 rounds, etcd (JSON) 2 rounds;" in few
    assert "; and 10 more." in few


def test_a_busy_machine_gets_a_caveat_even_in_a_run_without_load_samples() -> None:
    (busy,) = told(host={"processors": 2, "load_average_before": 10.1})
    assert "load average 10.1 in the median, 10.1 at most, on 2 CPUs" in busy
    assert told(host={"processors": 2, "load_average_before": 5.9}) == []


def test_all_machine_stalls_are_reported_in_one_caveat() -> None:
    found, _ = told(*rounds(), pauses_s=[6.7, 55.4])
    assert found.startswith("The machine stalled for up to 55.4 s, 2 times: ")


def test_the_reported_machine_speed_includes_measurements_from_all_parts_of_a_resumed_run() -> None:
    (_, found, _) = told(
        *rounds(), **{machine_speed.MANIFEST_KEY: [7_550]}, continued=[{machine_speed.MANIFEST_KEY: [15_100, 3_020]}]
    )
    assert found == "Machine baseline: a bare HTTP server answered 7,550/s (3,020–15,100)."


def test_an_interrupted_run_reports_the_interruption_as_its_first_caveat() -> None:
    found = told(*rounds(), ended="interrupted", remarks=["n1 of etcd was slow", "it said so."])
    assert found[0].startswith("**The run did not finish** (interrupted)")
    assert found[1:3] == ["N1 of etcd was slow.", "It said so."]


def test_no_hung_request_caveat_is_given_when_all_requests_are_slow() -> None:
    assert not any("hung" in sentence for sentence in told(*rounds(max_ms=2_600.0, p50_ms=1_500.0)))


def test_a_system_without_a_request_counter_gets_a_caveat() -> None:
    told = [caveats(Recording("run", {}, tuple(rounds(connections=4, served=served)), ())) for served in (None, 9)]
    assert ["could not be checked against server metrics" in " ".join(each) for each in told] == [True, False]
