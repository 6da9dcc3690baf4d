"""``FaultLog`` writes the episodes' faults to faults.jsonl, in the form of planned faults, and counts them."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Collection

from dkv_harness.faults.fault import Injection
from dkv_harness.faults.life_cycle import LifeCycle
from dkv_harness.history.records import FaultRecord


class FaultLog:
    """``fired`` counts, by kind, the faults that have ended and had an effect."""

    def __init__(self, clock: Callable[[], float], record: Callable[[FaultRecord], None]) -> None:
        self._clock = clock
        self._record = record
        self._numbers = itertools.count(1)
        self._active: dict[int, LifeCycle] = {}
        self.fired = Counter[str]()

    def begin(self, kind: str, nodes: Collection[str], detail: str) -> int:
        """Record that a fault is injected now, and return its number."""
        life = LifeCycle(next(self._numbers), kind, self._clock, self._record)
        life.note_injected(Injection(tuple(nodes), detail=detail))
        self._active[life.number] = life
        return life.number

    def end(self, number: int, *, fired: bool = True) -> None:
        life = self._active.pop(number)
        life.note_probed(fired)
        life.note_healed()
        self.fired[life.kind] += fired
