"""Runs the events of one load test, and builds the table of their effects on the requests.

An event is a command such as ``kill leader``, from ``--dkv-events`` or given by hand. With ``--dkv-events``, a few
extra clients record their operations for a linearizability check (``recorded_clients``).
"""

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
"""While a test runs, a row is computed from the requests that ended in its window or within this time of it."""


class EventRun:
    """The events of one test. Every test has one, since events may be made by hand; ``start`` adds listed events.

    A Locust worker uses only ``log``. The rest runs at the master, or in the only process.
    """

    def __init__(self, timeline: Timeline, window_s: float, requests_max: int) -> None:
        self.log = RequestLog()
        self.driver: EventDriver | None = None
        self.history: Check | None = None
        """The linearizability verdict on the recorded clients; final after ``finish``."""
        self._timeline, self._window_s, self._requests_max = timeline, window_s, requests_max
        self._began_s, self._ended_s = time.time(), 0.0
        self._restore: Callable[[], None] = lambda: None
        self._recorded: RecordedClients | None = None
        self._rows_so_far: dict[tuple[float, float], Cost] = {}
        self._rows: tuple[int, list[Cost]] = (-1, [])
        """The log's length when the table was computed, and the table. A worker's last requests may arrive later."""
        self.is_finished = False

    def start(self, events: Sequence[Event], cluster: UnderLoad, system: str, say: Callable[[str], None]) -> None:
        """Create ``driver`` for the listed events, and start the recorded clients. ``finish`` must be called later."""
        run_dir, operator = cluster.owned(), cluster.operator()
        self.driver = EventDriver(events, operator, say, self._window_s)
        # The nodes of another system exit with Locust, so they need no ``Restorer`` process to heal them afterwards.
        self._restore = operator.restore if cluster.foreign else Restorer(run_dir.path).restore
        self._recorded = RecordedClients(run_dir, system, cluster.foreign.nodes if cluster.foreign else ())
        self.history = Check(name=NAME, validity=Validity.UNKNOWN, sentence="Locust ended before they were judged")

    def note(self, name: str, took_s: float, code: str) -> None:
        """Log a request that has just ended, if its Locust ``name`` is in WRITES or READS."""
        if (name in WRITES or name in READS) and self.has_room():
            self.log.note(time.time() - took_s, took_s, name in WRITES, code)

    def has_room(self) -> bool:
        """Return whether more requests may be logged. Once the log is full, later events by hand get no rows.

        A test with listed events always has room, because ``flags`` refuses one that would exceed the limit.
        """
        if self.driver is None and len(self.log) >= self._requests_max:
            self.stop_clock()
            return False
        return True

    def stop_clock(self) -> None:
        """Mark the end of the measurement: no window extends past the first call."""
        self._ended_s = self._ended_s or time.time()

    def finish(self) -> None:
        """Undo all pauses, cuts and slowdowns, and check the recorded clients' history. Safe to call again."""
        self._restore()
        recorded, self._recorded = self._recorded, None
        if recorded is not None:
            self.history = recorded.verdict()
        self.is_finished = True

    def rows(self) -> list[Cost]:
        """Return the table of a finished test; empty if it had no event."""
        if self._rows[0] != len(self.log):
            windows = self._windows(self._ended_s or time.time())
            self._rows = len(self.log), costs(self.log.requests(), windows) if windows else []
        return self._rows[1]

    def listed(self, title: str, cluster: UnderLoad) -> EventList | None:
        """Describe the events of ``rows``, including those by hand, for the saved run; None if there were none."""
        commands = tuple(row.command for row in self.rows()[1:])
        has_kernel, has_fuse = cluster.foreign.means if cluster.foreign else (False, False)
        return EventList(title, commands, self._window_s, has_kernel, has_fuse) if commands else None

    def rows_so_far(self) -> list[Cost]:
        """Return the table of a running test. Finished rows are cached, since computing them delays the load."""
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
