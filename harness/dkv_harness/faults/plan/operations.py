"""Draws the clients' operations and their times from a seed.

The load is an open loop: a slow cluster gets no less work. Written values are unique. Each key is used for a while and
then replaced, so that it has at most KEY_OPERATIONS_MAX operations and KEY_CLIENTS_MAX clients. That keeps the history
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

if TYPE_CHECKING:
    import random

KEY_OPERATIONS_MAX = 1000
KEY_CLIENTS_MAX = 10
CLIENTS = (10, 200)
CLIENT_RATE = 30.0
"""CLIENTS bounds the default number of clients, which is chosen so that each does CLIENT_RATE operations per second.

An operation takes 10 to 50 ms on a busy machine.
"""
LIST_OPERATIONS_MAX = 160
"""The most operations on a key that holds a list. It is lower because each operation transfers the whole list."""
STORE_OPERATIONS_MAX = 200
"""The most operations on a plan's key that stands for several keys of the store. It is lower because these keys are
checked together, and again after each change.
"""


@dataclass(frozen=True, slots=True)
class Workload:
    """The ranges from which a seed draws a workload's mix.

    ``weights`` has the range of each operation's share. ``keys`` is the range of how many keys a group of clients uses
    at a time, and ``operations`` that of how many operations a key gets before it is replaced.
    """

    weights: dict[str, tuple[float, float]]
    keys: tuple[int, int]
    operations: tuple[int, int]


WORKLOADS: dict[str, Workload] = {
    "register": Workload(
        {"read": (0.3, 0.6), "write": (0.2, 0.5), "cas": (0.1, 0.4), "delete": (0.02, 0.1)},
        keys=(2, 8),
        operations=(100, KEY_OPERATIONS_MAX),
    ),
    "write": Workload({"write": (0.9, 1.0), "read": (0.02, 0.05)}, keys=(8, 16), operations=(100, 400)),
    "txn": Workload(
        {"read": (0.3, 0.6), "write": (0.2, 0.5), "cas": (0.1, 0.4), "delete": (0.02, 0.1)},
        keys=(2, 4),
        operations=(100, KEY_OPERATIONS_MAX),
    ),
    "store": Workload(
        {
            "txn": (0.4, 0.7),
            "write": (0.05, 0.2),
            "read": (0.1, 0.3),
            "scan": (0.1, 0.2),
            "delete-prefix": (0.02, 0.08),
            "batch": (0.15, 0.3),
        },
        keys=(3, 6),
        operations=(60, STORE_OPERATIONS_MAX),
    ),
    "bank": Workload({"transfer": (0.4, 0.7), "read": (0.3, 0.5)}, keys=(3, 6), operations=(60, STORE_OPERATIONS_MAX)),
    # The keys of list-append are replaced often, since the first insert of a key has bugs of its own.
    "list-append": Workload({"txn": (0.8, 1.0), "read": (0.05, 0.15)}, keys=(1, 2), operations=(8, 24)),
    "lock": Workload(
        {"read": (0.3, 0.5), "write": (0.1, 0.3), "cas": (0.3, 0.5), "delete": (0.02, 0.1)},
        keys=(2, 4),
        operations=(100, KEY_OPERATIONS_MAX),
    ),
    "append": Workload({"append": (0.3, 0.7), "read": (0.3, 0.6)}, keys=(2, 6), operations=(40, LIST_OPERATIONS_MAX)),
    "set": Workload({"add": (0.5, 0.8), "read": (0.1, 0.3)}, keys=(2, 6), operations=(40, LIST_OPERATIONS_MAX)),
    "counter": Workload({"increment": (0.4, 0.7), "read": (0.3, 0.5)}, keys=(2, 6), operations=(40, 400)),
}
WORKLOADS["incr"] = WORKLOADS["counter"]
"""The counter workload, by dkv's own command instead of cas."""
WORKLOADS["watch"] = WORKLOADS["register"]
"""The register workload, to which the run adds watchers."""
WORKLOADS["count"] = WORKLOADS["register"]
"""The register workload, to which the run adds clients that count, list and wait."""
WORKLOADS["pipeline"] = WORKLOADS["register"]
"""The register workload, beside clients that send requests ahead of their replies."""
WORKLOADS["client"] = WORKLOADS["register"]
"""The register workload, sent by dkv's Python clients with their default settings."""


@dataclass(frozen=True, slots=True)
class Mix:
    """The mix of operations that a seed drew from the ranges of a ``Workload``."""

    shares: dict[str, float]
    keys: int
    operations: int

    def described(self) -> dict[str, Any]:
        return {"shares": self.shares, "keys_at_a_time": self.keys, "operations_a_key": self.operations}


def draw_mix(rng: random.Random, workload: str, without: Collection[str] = ()) -> Mix:
    """Draw the mix of a workload, leaving out the operations in ``without``. Raises UsageError for an unknown name."""
    if workload not in WORKLOADS:
        raise UsageError(f"no workload is called {workload!r}: there are {', '.join(WORKLOADS)}")
    kind = WORKLOADS[workload]
    shares = {f: milli(rng.uniform(*bounds)) for f, bounds in kind.weights.items() if f not in without}
    return Mix(shares, rng.randint(*kind.keys), rng.randint(*kind.operations))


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
