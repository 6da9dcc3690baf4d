"""Workers of any speed make exactly the requests that a test asks for."""

from random import Random

import pytest
from dkv_harness.load.counters.allowance import RequestsMade, WorkerLimits

ROUNDS_MAX = 300


@pytest.mark.parametrize("seed", range(60))
def test_the_workers_make_the_total_and_never_more(seed):
    rng = Random(seed)
    total = rng.choice([1, 2, 7, 100, 1_001])
    speeds = {f"w{number}": rng.choice([0, 1, 20, 5_000]) for number in range(rng.randrange(4))} | {"steady": 10}
    joins_at = {worker: rng.choice([0, 0, 3]) for worker in speeds}
    dies_at = {worker: rng.choice([5, ROUNDS_MAX]) for worker in speeds} | {"steady": ROUNDS_MAX}
    made, allowed = dict.fromkeys(speeds, 0), dict.fromkeys(speeds, 0)
    limits = WorkerLimits(total)

    def work(workers):
        for worker in workers:
            made[worker] += max(0, min(rng.randint(0, speeds[worker]), allowed[worker] - made[worker]))

    for number in range(ROUNDS_MAX):
        active = [worker for worker in speeds if joins_at[worker] <= number < dies_at[worker]]
        orders = limits.next_round(active, active)
        work(active)  # The orders are still on their way.
        allowed |= orders
        work(active)
        limits.reported |= {worker: RequestsMade(made[worker], made[worker]) for worker in active}
        assert sum(made.values()) <= total
    assert limits.made.ended == total


def test_a_worker_without_users_gets_nothing():
    limits = WorkerLimits(10)
    limits.reported = {"a": RequestsMade(), "b": RequestsMade()}
    assert limits.next_round(["a", "b"], ["b"]) == {"a": 0, "b": 10}


def test_the_open_requests_of_a_lost_worker_go_to_the_others():
    limits = WorkerLimits(10)
    limits.reported = {"a": RequestsMade(5, 3), "b": RequestsMade(5, 5)}
    assert limits.next_round(["b"], ["b"]) == {"b": 7}
