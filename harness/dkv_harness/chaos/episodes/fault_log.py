"""``FaultLog`` writes the episodes' faults to faults.jsonl, in the form of planned faults, and counts them."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Collection

from msgspec.structs import replace

from dkv_harness.history.records import FaultRecord, Phase


class FaultLog:
    """``fired`` counts, by kind, the faults that have ended and had an effect."""

    def __init__(self, clock: Callable[[], float], record: Callable[[FaultRecord], None]) -> None:
        self._clock = clock
        self._record = record
        self._numbers = itertools.count(1)
        self._active: dict[int, FaultRecord] = {}
        self.fired = Counter[str]()

    def begin(self, kind: str, nodes: Collection[str], detail: str) -> int:
        """Record that a fault is injected now, and return its number."""
        now = self._clock()
        number = next(self._numbers)
        self._active[number] = FaultRecord(
            fault=number, kind=kind, phase=Phase.INJECT, began_s=now, ended_s=now, nodes=tuple(nodes), detail=detail
        )
        self._record(self._active[number])
        return number

    def end(self, number: int, *, fired: bool = True) -> None:
        now = self._clock()
        record = replace(self._active.pop(number), began_s=now, ended_s=now)
        self._record(replace(record, phase=Phase.PROBE, fired=fired))
        self._record(replace(record, phase=Phase.HEAL))
        self.fired[record.kind] += fired
