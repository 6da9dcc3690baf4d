"""Clients that write and read for as long as a sweep lasts.

Each crash has keys of its own: a key has a short history, is quickly judged, and tells by its name whose it is.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from dkv_harness.plan.plan import Operation
from dkv_harness.system import Client
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Recorder

WORKLOAD = "register"
CLIENTS, KEYS = 6, 4
PAUSE_S = 0.012
"""Between two operations of a client: some hundred a second in all, which leave a processor to the nodes that start."""
PATIENCE_S = (0.4, 1.0, 2.0)
"""Of the clients in turn: some give up long before an election is over, some outlive it."""
SHARES = {"write": 0.55, "read": 0.3, "cas": 0.15}


def keys_of(crash: int) -> list[str]:
    """The keys in use around the crash of this number."""
    return [f"crash{crash}.{place}" for place in range(KEYS)]


def crash_of(key: str) -> int | None:
    """Whose key it is; None for one that belongs to no crash."""
    number = key.removeprefix("crash").partition(".")[0]
    return int(number) if key.startswith("crash") and number.isdecimal() else None


@dataclass
class Traffic:
    """``client``: makes one of this patience, which talks to all nodes. ``crash``: around which they work now."""

    recorder: Recorder
    client: Callable[[float], Client]
    known: Known
    crash: int = 0
    _values: itertools.count[int] = field(default_factory=itertools.count)
    _over: bool = False

    async def run(self) -> None:
        """Until ``stop``, and each client's last operation."""
        async with asyncio.TaskGroup() as group:
            for number in range(CLIENTS):
                group.create_task(self._work(number))

    def stop(self) -> None:
        """Begin nothing more."""
        self._over = True

    async def _work(self, number: int) -> None:
        client, actor = self.client(PATIENCE_S[number % len(PATIENCE_S)]), self.recorder.actor()
        rng = random.Random(f"dkv-sweep {number}")
        try:
            while not self._over:
                (f,) = rng.choices([*SHARES], [*SHARES.values()])
                value = None if f == "read" else f"v{next(self._values)}"
                operation = Operation(0.0, number, f, rng.choice(keys_of(self.crash)), value)
                await perform(operation, WORKLOAD, client, actor, self.known)
                await asyncio.sleep(PAUSE_S)
        finally:
            await client.close()
