"""Figures, as tables."""

import pytest
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import MISMATCH, Operation
from dkv_harness.history.records import NodeSample
from dkv_harness.report import statistics
from dkv_harness.report.statistics import Band, Gap, Recovery
from hypothesis import given
from hypothesis import strategies as st


def operation(
    invoke_s: float,
    return_s: float | None,
    type: EventType = EventType.OK,
    f: str = "read",
    error: str | None = None,
    process: int = 0,
) -> Operation:
    return Operation(process, f, "k", None, 0, invoke_s, type, return_s=return_s, error=error)


@pytest.mark.parametrize(
    ("values", "share", "expected"),
    [
        ([7.0], 0.5, 7.0),
        ([7.0], 0.99, 7.0),
        ([1.0, 2.0], 0.5, 1.0),
        ([1.0, 2.0, 3.0], 0.5, 2.0),
        ([float(n) for n in range(1, 101)], 0.99, 99.0),
        ([float(n) for n in range(1, 101)], 1.0, 100.0),
    ],
)
def test_percentiles_use_the_nearest_rank_method(values: list[float], share: float, expected: float) -> None:
    assert statistics.percentile(values, share) == expected


@given(st.lists(st.floats(0, 1e3), min_size=1), st.floats(0.01, 1))
def test_a_percentile_is_an_input_value_with_at_least_the_given_fraction_at_or_below_it(
    values: list[float], share: float
) -> None:
    ordered = sorted(values)
    found = statistics.percentile(ordered, share)
    assert found in ordered
    assert sum(value <= found for value in ordered) >= share * len(ordered) - 1e-9


def test_latency_counts_only_successful_operations() -> None:
    told = [
        operation(0, 0.25),
        operation(0, 0.5, f="write"),
        operation(0, 9, EventType.INFO),
        operation(0, 9, EventType.FAIL),
    ]
    assert statistics.latency(told) == statistics.Latency(2, 0.25, 0.5, 0.5)
    assert list(statistics.latency_by_f(told)) == ["read", "write"]
    assert statistics.latency([told[2]]) is None


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        ([], None),
        ([operation(0, 1)], 1.0),
        ([operation(0, 1), operation(0, 1, EventType.INFO)], 0.5),
        ([operation(0, 1, EventType.FAIL, error=MISMATCH)], 1.0),
        ([operation(0, 1, EventType.FAIL, error="NO_LEADER")], 0.0),
    ],
)
def test_availability_is_the_share_of_operations_that_were_answered(
    told: list[Operation], expected: float | None
) -> None:
    assert statistics.availability(told) == expected


@pytest.mark.parametrize(
    ("told", "gap"),
    [
        ([], Gap(0, 0)),
        ([operation(0, 1), operation(1, 1.5)], Gap(0, 1)),
        ([operation(0, 0.5), operation(20, 20.25)], Gap(0, 0.5)),
        ([operation(0, 1), operation(2, 4, EventType.INFO)], Gap(2, 4)),
        ([operation(0, 1), operation(0.5, 9)], Gap(1, 9)),
        ([operation(0, 1), operation(2, None, EventType.INFO)], Gap(2, 30)),
        ([operation(1, 1.1, EventType.FAIL), operation(2, 2.1, EventType.FAIL), operation(3, 3.1)], Gap(1, 3.1)),
        ([operation(1, 2, EventType.FAIL), operation(20, 20.1)], Gap(1, 2)),
    ],
    ids=["none", "idle end", "final reads", "timeout", "overlap", "open", "refusals", "refusal before a pause"],
)
def test_a_silence_lasts_only_while_clients_ask(told: list[Operation], gap: Gap) -> None:
    assert statistics.longest_silence(told, 30) == gap


def look(time_s: float, *claims: tuple[str, str, int]) -> list[NodeSample]:
    return [
        NodeSample(time_s=time_s, node=node, process="running", role=role, term=term) for node, role, term in claims
    ]


def test_periods_without_a_leader_are_derived_from_the_node_status_samples() -> None:
    samples = [
        *look(0.0, ("n1", "leader", 1), ("n2", "follower", 1)),
        *look(0.1, ("n1", "", 0), ("n2", "follower", 1)),
        *look(0.2, ("n1", "", 0), ("n2", "candidate", 2)),
        *look(0.3, ("n1", "", 0), ("n2", "leader", 2)),
        *look(0.4, ("n2", "follower", 2)),
    ]
    assert statistics.leaderless(samples, 0.9) == (Gap(0.1, 0.3), Gap(0.4, 0.9))
    assert statistics.leaderless([], 0.9) == ()


def test_the_removal_time_of_a_node_is_the_first_poll_after_its_last_appearance() -> None:
    looks = {0.1: "n1 n2 n3", 0.2: "n1 n3", 0.3: "n1 n2 n3 n4", 0.4: "n1 n2 n4", 0.5: "n1 n2"}
    samples = [
        NodeSample(time_s=at, node=node, process="dead") for at, names in looks.items() for node in names.split()
    ]
    assert statistics.removals(samples) == {"n3": 0.4, "n4": 0.5}
    assert statistics.removals([]) == {}


def test_samples_with_slightly_different_times_are_grouped_into_one_polling_round() -> None:
    samples = [*look(0.0, ("n1", "follower", 2)), *look(0.003, ("n2", "leader", 2)), *look(0.1, ("n1", "follower", 2))]
    assert [len(one) for one in statistics.rounds(samples)] == [2, 1]


def band(set_s: float, healed_s: float | None) -> Band:
    return Band(0, "kill", set_s - 0.01, set_s, healed_s)


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (band(1.0, 2.0), Recovery(0, 0.75, 0.5)),
        (band(1.0, None), Recovery(0, 0.75, None)),
        (band(9.0, 9.5), Recovery(0, None, None)),
    ],
)
def test_recovery_time_counts_only_operations_that_began_after_the_fault(fault: Band, expected: Recovery) -> None:
    told = [
        operation(0.5, 1.25),  # was on its way when the fault was set: proves nothing
        operation(1.0, 3.0, process=1),
        operation(1.5, 1.75, process=2),
        operation(2.0, 2.1, EventType.FAIL, process=3),
        operation(2.25, 2.5, process=4),
    ]
    assert statistics.recoveries([fault], told) == (expected,)


@pytest.mark.parametrize(
    ("last_of_load", "expected"),
    [
        (operation(1.5, 1.75), Recovery(0, 0.75, statistics.NO_LOAD)),
        (operation(0.5, 2.5, EventType.FAIL), Recovery(0, statistics.NO_LOAD, statistics.NO_LOAD)),
        (operation(0.5, 59.0, EventType.FAIL), Recovery(0, 59.5, 58.5)),
    ],
)
def test_the_wait_for_the_final_reads_is_no_recovery_time(last_of_load: Operation, expected: Recovery) -> None:
    assert statistics.recoveries([band(1.0, 2.0)], [last_of_load, operation(60.0, 60.5)]) == (expected,)
