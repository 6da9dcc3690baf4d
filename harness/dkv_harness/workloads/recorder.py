"""The ``Recorder`` stamps the events of an experiment's history with times and process numbers, and passes them on.

Invariant: an invoke is recorded before anything is sent, and an end after the answer came. A process does one thing at
a time, and nothing after an ``info``.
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
    """``clock``: seconds since the run's start. ``listeners`` get every event, in order."""

    clock: Callable[[], float]
    listeners: Sequence[Record]
    counts: Counter[EventType] = field(default_factory=Counter)
    latencies_s: dict[str, list[float]] = field(default_factory=dict)
    processes: itertools.count[int] = field(default_factory=itertools.count)

    def actor(self) -> Actor:
        """A client of the history, under a number that nobody had."""
        return Actor(self, next(self.processes))

    def tell(self, event: Event) -> None:
        self.counts[event.type] += 1
        for listener in self.listeners:
            listener(event)


class Actor:
    """Who acts, under a process number; after an unknown outcome under a new one."""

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
        """What became of it; returns ``type``."""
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


# Real time and revisions: a write that begins after another one was acknowledged gets a higher number. Pure.
#
# A system that numbers its writes (dkv by their place in the log, etcd by its revision) tells by that what no value
# can: an acknowledged write that was lost, and written over before anybody had read the key again. The next write
# that is acknowledged takes a number that was given already.


ORDER = "revision order"


class Numbered:
    """A write that was acknowledged. ``node``: by whom."""

    def __init__(self, revision: Token, key: str, node: str, time_s: float) -> None:
        self.revision, self.key, self.node, self.time_s = revision, key, node, time_s

    def told(self) -> str:
        return f"{self.key} at revision {self.revision} ({self.node or 'a node'}, {self.time_s:.3f} s)"


NOTHING: Final = Numbered(0, "", "", 0.0)


class Order:
    """``newest``: the highest that was acknowledged. ``violation``: the first. ``clock``: the run's.

    ``is_promised`` is false for a system whose tokens have no order. With ``by_key`` only the revisions of one key
    are compared, as in a sharded cluster.
    """

    def __init__(
        self, clock: Callable[[], float] = lambda: 0.0, is_promised: bool = True, by_key: bool = False
    ) -> None:
        self.clock, self.is_promised, self.by_key = clock, is_promised, by_key
        self.newest = NOTHING
        self.floor = NOTHING
        """Below every write from now on, whatever its key: the newest of a cluster that this one took over from."""
        self.violation: Check | None = None
        self.writes = 0
        self._newest_of: dict[str, Numbered] = {}

    def before(self, key: str) -> Numbered:
        """What a write of this key that begins now has to exceed."""
        newest = self._newest_of.get(key, NOTHING) if self.by_key else self.newest
        return self.floor if self.floor.revision > newest.revision else newest

    def acknowledged(self, before: Numbered, key: str, revision: Token, node: str | None) -> None:
        """``before``: what ``before`` gave when this write began."""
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
        """Of all writes so far."""
        return self.violation or Check(name=ORDER, validity=Validity.VALID, detail={"writes": self.writes})
