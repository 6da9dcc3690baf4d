"""The events of one test, at the master or the only process: the list, the recorded clients, and the table's rows."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from dkv_harness.checker.checker import NAME
from dkv_harness.experiment.event_driver import TAIL_S, EventDriver
from dkv_harness.experiment.event_list import Event
from dkv_harness.history.records import Check, Validity
from dkv_harness.load import by_hand
from dkv_harness.load.recorded_clients import RecordedClients
from dkv_harness.load.restorer import Restorer
from dkv_harness.load.timeline import Timeline
from dkv_harness.load.under_load import UnderLoad
from dkv_harness.measures.event_costs import Cost, EventWindow, RequestLog, costs
from dkv_harness.measures.measurements import EventList

WRITES = frozenset(f"kv:{name}" for name in ("set", "delete", "txn", "rmw"))
READS = frozenset(("kv:get", "kv:scan"))
MARGIN_S = 5.0
"""A row of a running test is made of the requests that ended within so long of its window."""


class EventRun:
    """It exists for every test, since events may be made by hand; ``start`` adds a list. A worker uses only ``log``."""

    def __init__(self, timeline: Timeline, window_s: float, requests_max: int) -> None:
        self.log = RequestLog()
        self.driver: EventDriver | None = None
        self.history: Check | None = None
        """The verdict on the recorded clients, after ``finish``."""
        self._timeline, self._window_s, self._requests_max = timeline, window_s, requests_max
        self._began_s, self._ended_s = time.time(), 0.0
        self._restore: Callable[[], None] = lambda: None
        self._recorded: RecordedClients | None = None
        self._rows_so_far: dict[tuple[float, float], Cost] = {}
        self._rows: tuple[int, list[Cost]] = (-1, [])
        """The table, and how many requests the log had when it was computed: a worker's last ones may come late."""
        self.is_finished = False

    def start(self, events: Sequence[Event], cluster: UnderLoad, system: str, say: Callable[[str], None]) -> None:
        """Prepare ``driver``, and start the recorded clients. ``finish`` must be called in the end."""
        run_dir, operator = cluster.owned(), cluster.operator()
        self.driver = EventDriver(events, operator, say, self._window_s)
        # Another system's nodes end with Locust, so they need no process that outlives it.
        self._restore = operator.restore if cluster.foreign else Restorer(run_dir.path).restore
        self._recorded = RecordedClients(run_dir, system, cluster.foreign.nodes if cluster.foreign else ())
        self.history = Check(name=NAME, validity=Validity.UNKNOWN, sentence="Locust ended before they were judged")

    def note(self, name: str, took_s: float, code: str) -> None:
        """Keep a request of Locust's ``name`` that has just ended, if it is a read or a write of keys."""
        if (name in WRITES or name in READS) and self.has_room():
            self.log.note(time.time() - took_s, took_s, name in WRITES, code)

    def has_room(self) -> bool:
        """Whether more requests are kept. Once the log is full, events by hand get no rows; a list fits by design."""
        if self.driver is None and len(self.log) >= self._requests_max:
            self.stop_clock()
            return False
        return True

    def stop_clock(self) -> None:
        """No window reaches beyond this moment."""
        self._ended_s = self._ended_s or time.time()

    def finish(self) -> None:
        """Leave nothing paused, cut or slowed, and judge the recorded clients. It may be called again."""
        self._restore()
        recorded, self._recorded = self._recorded, None
        if recorded is not None:
            self.history = recorded.verdict()
        self.is_finished = True

    def rows(self) -> list[Cost]:
        """The table of a test that is over; empty if it had no event."""
        if self._rows[0] != len(self.log):
            windows = self._windows(self._ended_s or time.time())
            self._rows = len(self.log), costs(self.log.requests(), windows) if windows else []
        return self._rows[1]

    def listed(self, title: str, cluster: UnderLoad) -> EventList | None:
        """The events of ``rows``, those by hand included, and the conditions of their windows; None without events."""
        commands = tuple(row.command for row in self.rows()[1:])
        has_kernel, has_fuse = cluster.foreign.means if cluster.foreign else (False, False)
        return EventList(title, commands, self._window_s, has_kernel, has_fuse) if commands else None

    def rows_so_far(self) -> list[Cost]:
        """The table of a running test. Each row is computed once, since the time for that delays the load."""
        now_s, rows = time.time(), list[Cost]()
        for window in self._windows(self._ended_s or now_s):
            if window.to_s is None or window.to_s > now_s - TAIL_S:
                rows.append(Cost(window))
                continue
            if (times_s := (window.from_s, window.to_s)) not in self._rows_so_far:
                requests = self.log.ended_between(window.from_s - MARGIN_S, window.to_s + MARGIN_S)
                (self._rows_so_far[times_s],) = costs(requests, [window], rows[0] if rows else None)
            rows.append(self._rows_so_far[times_s])
        return rows

    def _windows(self, now_s: float) -> list[EventWindow]:
        listed = self.driver.windows if self.driver else []
        began_s = (listed[0].from_s or now_s) if listed else self._began_s
        return by_hand.windows(self._timeline.spans, listed, began_s, now_s, self._window_s)
