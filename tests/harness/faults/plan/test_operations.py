"""What clients do: the rate that was asked for, few operations and few clients a key, unique values."""

import random
from collections import Counter, defaultdict

import pytest
from dkv_harness.errors import UsageError
from dkv_harness.faults.plan import operations as workloads
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.faults.plan.workloads import KEY_OPERATIONS_MAX, WORKLOADS


def drawn(workload: str, clients: int, rate: float, duration_s: float, seed: int = 1) -> list[PlannedOperation]:
    rng = random.Random(seed)
    return workloads.operations(rng, workloads.draw_mix(rng, workload), clients, rate, duration_s)


@pytest.mark.slow
@pytest.mark.parametrize("workload", list(WORKLOADS))
@pytest.mark.parametrize("clients", [1, 25])
def test_operations_follow_the_requested_rate_and_stay_within_the_per_key_limits(workload: str, clients: int) -> None:
    operations = drawn(workload, clients, 1000.0, 20.0)
    assert len(operations) == 20_000
    assert [operation.time_s for operation in operations] == sorted(operation.time_s for operation in operations)
    assert {operation.client for operation in operations} == set(range(clients))
    counts = Counter(operation.key for operation in operations)
    assert max(counts.values()) <= KEY_OPERATIONS_MAX
    users = defaultdict(set)
    for operation in operations:
        users[operation.key].add(operation.client)
    assert max(map(len, users.values())) <= workloads.KEY_CLIENTS_MAX


@pytest.mark.parametrize("workload", ["register", "append", "set"])
def test_all_written_values_of_a_workload_are_unique(workload: str) -> None:
    values = [operation.value for operation in drawn(workload, 5, 500.0, 10.0) if operation.value is not None]
    assert len(values) == len(set(values)) > 1000


@pytest.mark.slow
def test_every_operation_type_of_a_workload_is_drawn() -> None:
    for name, workload in WORKLOADS.items():
        assert {operation.f for seed in range(5) for operation in drawn(name, 3, 100.0, 10.0, seed)} == set(
            workload.ranges.weights
        )


def test_the_keys_of_a_workload_are_listed_once_each_in_order_of_first_use() -> None:
    operations = drawn("register", 3, 100.0, 10.0)
    keys = workloads.keys_of(operations)
    assert keys[0] == operations[0].key
    assert len(keys) == len(set(keys))


def test_an_unknown_workload_is_refused() -> None:
    with pytest.raises(UsageError, match="no workload"):
        workloads.draw_mix(random.Random(1), "casino")


@pytest.mark.parametrize(("rate", "clients"), [(1.0, 10), (300.0, 10), (1500.0, 50), (100_000.0, 200)])
def test_a_higher_rate_uses_more_clients(rate: float, clients: int) -> None:
    assert workloads.clients_for(rate) == clients
