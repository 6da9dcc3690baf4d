"""``Recorder`` records the events of an experiment's history.

As in Jepsen, an operation has an ``invoke`` event and an end event, and belongs to a "process", which is a numbered
sequential client.

Invariant: an invoke is recorded before anything is sent, and an end after the reply has arrived. A process runs one
operation at a time, and none after an ``info`` (an unknown outcome).
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from dkv_harness.history.events import Event, EventType
from dkv_harness.interfaces import Record, acting_process


@dataclass
class Recorder:
    """Hands out process numbers, counts the history's events, and passes each to all ``listeners`` in order.

    ``clock`` gives the seconds since the run's start.
    """

    clock: Callable[[], float]
    listeners: Sequence[Record]
    counts: Counter[EventType] = field(default_factory=Counter)
    latencies_s: dict[str, list[float]] = field(default_factory=dict)
    processes: Iterator[int] = field(default_factory=itertools.count)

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
        self._recorder = recorder
        self.process = process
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
