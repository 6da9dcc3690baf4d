"""Draws the clients' operations and their times from a seed.

The load is an open loop: a slow cluster gets no less work. Written values are unique. Each key is used for a while and
then replaced, so that it has few operations and at most KEY_CLIENTS_MAX clients. That keeps the history
of every key quick to check.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dkv_harness.errors import UsageError
from dkv_harness.faults.fault import milli
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.faults.plan.workloads import WORKLOADS

if TYPE_CHECKING:
    import random

KEY_CLIENTS_MAX = 10
CLIENTS = (10, 200)
CLIENT_RATE = 30.0
"""The operations per second that one client is expected to do. An operation takes 10 to 50 ms on a busy machine.

The default number of clients is the run's rate divided by this value, kept within the range CLIENTS.
"""
OPERATION_BYTES = 200
"""The memory that one operation takes while a plan is drawn and written."""


@dataclass(frozen=True, slots=True)
class Mix:
    """The mix of operations for one run, chosen at random from the ranges that a ``Workload`` allows."""

    shares: dict[str, float]
    keys: int
    operations: int

    def described(self) -> dict[str, Any]:
        return {"shares": self.shares, "keys_at_a_time": self.keys, "operations_a_key": self.operations}


def draw_mix(rng: random.Random, workload: str, without: Collection[str] = ()) -> Mix:
    """Draw the mix of a workload, leaving out the operations in ``without``. Raises UsageError for an unknown name."""
    if workload not in WORKLOADS:
        raise UsageError(f"no workload is called {workload!r}: there are {', '.join(WORKLOADS)}")
    ranges = WORKLOADS[workload].ranges
    shares = {f: milli(rng.uniform(*bounds)) for f, bounds in ranges.weights.items() if f not in without}
    return Mix(shares, rng.randint(*ranges.keys), rng.randint(*ranges.operations))


@dataclass
class _Slot:
    """A key that is in use, and how many operations are ``left`` before it is replaced."""

    key: str
    left: int


def operations(rng: random.Random, mix: Mix, clients: int, rate: float, duration_s: float) -> list[PlannedOperation]:
    """Draw the operations in the order of time: ``rate`` per second over all clients, evenly spaced with jitter."""
    count = int(rate * duration_s)
    fresh = _fresh_keys(mix)
    groups = [list(range(first, min(first + KEY_CLIENTS_MAX, clients))) for first in range(0, clients, KEY_CLIENTS_MAX)]
    slots = [[fresh() for _ in range(mix.keys)] for _ in groups]
    names = list(mix.shares)
    weights = list(mix.shares.values())
    order = list(range(clients))
    drawn = []
    for number in range(count):
        if number % clients == 0:
            rng.shuffle(order)
        client = order[number % clients]
        slot = _take(rng, slots[client // KEY_CLIENTS_MAX], fresh)
        (f,) = rng.choices(names, weights)
        time_s = milli((number + rng.random()) / rate)
        drawn.append(PlannedOperation(time_s, client, f, slot.key, _value(f, number)))
    return drawn


def check_memory(rate: float, duration_s: float, memory_bytes: int) -> None:
    """Raise UsageError if the operations of such a run alone would not fit into ``memory_bytes``."""
    count = int(rate * duration_s)
    if count * OPERATION_BYTES > memory_bytes:
        raise UsageError(
            f"the plan would have {count:,} operations, which need about {count * OPERATION_BYTES / 2**30:,.1f} GiB, "
            f"but the memory is {memory_bytes / 2**30:,.1f} GiB: lower --time or --rate, or use --budget for short runs"
        )


def _fresh_keys(mix: Mix) -> Callable[[], _Slot]:
    count = 0

    def fresh() -> _Slot:
        nonlocal count
        count += 1
        return _Slot(f"k{count}", mix.operations)

    return fresh


def _take(rng: random.Random, slots: list[_Slot], fresh: Callable[[], _Slot]) -> _Slot:
    place = rng.randrange(len(slots))
    if slots[place].left == 0:
        slots[place] = fresh()
    slots[place].left -= 1
    return slots[place]


def _value(f: str, number: int) -> str | int | None:
    if f == "increment":
        return 1 + number % 3
    return f"v{number}" if f in ("write", "cas", "append", "add", "txn", "batch", "transfer") else None


def clients_for(rate: float) -> int:
    """Return how many clients can keep up this rate, given that each does one operation at a time."""
    return min(CLIENTS[1], max(CLIENTS[0], math.ceil(rate / CLIENT_RATE)))


def keys_of(drawn: Sequence[PlannedOperation]) -> list[str]:
    """Return all keys, in the order of first use."""
    return list(dict.fromkeys(operation.key for operation in drawn))
