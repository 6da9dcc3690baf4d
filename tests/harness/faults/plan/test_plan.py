"""Smaller plans keep what they keep as it was."""

from dkv_harness.faults.catalog import chosen
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import Pair, clients_of, described, until, with_clients, with_durations, with_faults

PAIR: Pair = draw(
    seed=3,
    duration_s=40,
    nodes=5,
    kinds=chosen(["kill", "partition", "pause"]),
    workload="register",
    clients=6,
    rate=30,
)


def test_reducing_a_plan_to_chosen_faults_keeps_their_original_numbers() -> None:
    numbers = [fault.number for fault in PAIR[0].faults][1::2]
    plan, operations = with_faults(PAIR, numbers)
    assert [fault.number for fault in plan.faults] == numbers
    assert all(fault in PAIR[0].faults for fault in plan.faults)
    assert operations == PAIR[1]


def test_shortening_a_plan_drops_the_faults_and_operations_after_the_new_end() -> None:
    plan, operations = until(PAIR, 10.0)
    assert plan.duration_s == 10.0
    assert all(fault.end_s <= 10.0 for fault in plan.faults)
    assert operations == [operation for operation in PAIR[1] if operation.time_s < 10.0]
    assert plan.operations == described(operations)


def test_changing_the_duration_of_one_fault_leaves_the_other_faults_unchanged() -> None:
    first = PAIR[0].faults[0]
    plan, _ = with_durations(PAIR, {first.number: 0.25})
    assert plan.faults[0].duration_s == 0.25
    assert plan.faults[1:] == PAIR[0].faults[1:]


def test_reducing_a_plan_to_chosen_clients_scales_down_the_request_rate() -> None:
    plan, operations = with_clients(PAIR, [0, 2])
    assert clients_of(operations) == [0, 2]
    assert (plan.clients, plan.rate) == (2, 10.0)
    assert plan.operations == described(operations)
