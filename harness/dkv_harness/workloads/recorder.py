"""``Recorder`` records the events of an experiment's history, and ``Order`` checks the revisions of its writes.

Invariant: an invoke is recorded before anything is sent, and an end after the answer came. A process runs one operation
at a time, and none after an ``info`` (an unknown outcome).
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, Validity
from dkv_harness.system import Record, Token, acting_process


@dataclass
class Recorder:
    """Hands out process numbers, counts the history's events, and passes each to all ``listeners`` in order.

    ``clock`` gives the seconds since the run's start.
    """

    clock: Callable[[], float]
    listeners: Sequence[Record]
    counts: Counter[EventType] = field(default_factory=Counter)
    latencies_s: dict[str, list[float]] = field(default_factory=dict)
    processes: itertools.count[int] = field(default_factory=itertools.count)

    def actor(self) -> Actor:
        """Make an ``Actor`` with an unused process number."""
        return Actor(self, next(self.processes))

    def tell(self, event: Event) -> None:
        self.counts[event.type] += 1
        for listener in self.listeners:
            listener(event)


class Actor:
    """Records one client's operations under a process number, and takes a new number after an unknown outcome."""

    def __init__(self, recorder: Recorder, process: int) -> None:
        self._recorder, self.process = recorder, process
        self._began_s = 0.0

    def invoke(self, f: str, key: str, value: Any) -> None:
        self._began_s = self._recorder.clock()
        acting_process.set(self.process)
        self._recorder.tell(
            Event(process=self.process, type=EventType.INVOKE, f=f, key=key, value=value, time_s=self._began_s)
        )

    def end(
        self, type: EventType, f: str, key: str, value: Any, node: str | None, error: str | None = None
    ) -> EventType:
        """Record how the current operation ended, and return ``type``."""
        now = self._recorder.clock()
        acting_process.set(None)
        self._recorder.tell(
            Event(process=self.process, type=type, f=f, key=key, value=value, time_s=now, node=node, error=error)
        )
        if type is EventType.OK:
            self._recorder.latencies_s.setdefault(f, []).append(now - self._began_s)
        elif type is EventType.INFO:
            self.process = next(self._recorder.processes)
        return type


# The check of revisions against real time. ``Order`` explains it.


ORDER = "revision order"


class Numbered:
    """An acknowledged write with its revision. ``node`` is the node that acknowledged it."""

    def __init__(self, revision: Token, key: str, node: str, time_s: float) -> None:
        self.revision, self.key, self.node, self.time_s = revision, key, node, time_s

    def told(self) -> str:
        return f"{self.key} at revision {self.revision} ({self.node or 'a node'}, {self.time_s:.3f} s)"


NOTHING: Final = Numbered(0, "", "", 0.0)


class Order:
    """Checks that a write which begins after another one was acknowledged gets a higher revision. No I/O.

    In a system that numbers its writes (dkv by log position, etcd by revision), this finds what values cannot show: an
    acknowledged write that was lost, and overwritten before the key was read again. The next acknowledged write then
    reuses a number.

    ``newest`` is the acknowledged write with the highest revision, ``violation`` the first one found, and ``clock`` the
    run's clock. ``is_promised`` is false for a system whose tokens have no order. With ``by_key`` only the revisions of
    one key are compared, as in a sharded cluster.
    """

    def __init__(
        self, clock: Callable[[], float] = lambda: 0.0, is_promised: bool = True, by_key: bool = False
    ) -> None:
        self.clock, self.is_promised, self.by_key = clock, is_promised, by_key
        self.newest = NOTHING
        self.floor = NOTHING
        """A write that all later writes to any key must exceed: the newest of a cluster that this one replaced."""
        self.violation: Check | None = None
        self.writes = 0
        self._newest_of: dict[str, Numbered] = {}

    def before(self, key: str) -> Numbered:
        """Return the write whose revision a write of this key must exceed if it begins now."""
        newest = self._newest_of.get(key, NOTHING) if self.by_key else self.newest
        return self.floor if self.floor.revision > newest.revision else newest

    def acknowledged(self, before: Numbered, key: str, revision: Token, node: str | None) -> None:
        """Record and check an acknowledged write. ``before`` is what the method ``before`` returned when it began."""
        self.writes += 1
        write = Numbered(revision, key, node or "", self.clock())
        if self.is_promised and self.violation is None and revision <= before.revision:
            self.violation = Check(
                name=ORDER,
                validity=Validity.INVALID,
                sentence=f"a write of {write.told()} began after one of {before.told()} had been acknowledged: "
                "revisions went back, so what was acknowledged is gone",
                key=key,
                time_s=write.time_s,
            )
        if revision > self.newest.revision:
            self.newest = write
        if self.by_key and revision > self.before(key).revision:
            self._newest_of[key] = write

    def check(self) -> Check:
        """Return the check for all writes so far."""
        return self.violation or Check(name=ORDER, validity=Validity.VALID, detail={"writes": self.writes})
