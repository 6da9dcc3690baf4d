"""``RunningTable`` builds the table of events of a test that still runs, for Locust's page. Pure.

The process that renders the page also generates load, so no refresh may go through all requests. A row that is not
finished therefore has only its stalls and failures, to which each refresh adds the latest requests. A finished row is
computed once.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter

from dkv_harness.experiment.event_driver import TAIL_S
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.verdict import table
from dkv_harness.results import late_failures, stalls
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import REST, EventResult, EventWindow
from dkv_harness.results.request_log import Request, Route
from dkv_harness.results.window_counts import LongestStalls

MARGIN_S = 5.0
"""A finished row is computed from the requests that ended in its window or its stalls, or within this time of them."""
_opened_s = attrgetter("from_s")


@dataclass(slots=True)
class _Progress:
    """What is known of the requests that were due in one window."""

    failures: Counter[str] = field(default_factory=Counter)
    """Those that ended before the table's ``_counted_s``."""
    recent_failures: Counter[str] = field(default_factory=Counter)
    stalls: LongestStalls = field(default_factory=LongestStalls)
    stalled_until_s: float = 0.0
    """The end of the last stall. It is the time of the latest refresh if a stall goes on."""


class RunningTable:
    """The table of one test."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._finished: dict[tuple[float, float | None], EventResult] = {}
        """By the bounds of the window."""
        self._progress = defaultdict[float, _Progress](_Progress)
        """The rows of the table, keyed by the time at which their window opens."""
        self._counted_s = -math.inf
        """Requests that ended before this time are not read again."""
        self._unserved: list[Request] = []
        """Of those, the first failure of each window and route that no success has followed yet."""
        self._late = Counter[Request]()
        """Of those too, the failures that may belong to another row than the one in which they were due."""
        self._recently_late = Counter[Request]()

    def rows(self, windows: Sequence[EventWindow], now_s: float) -> list[EventResult]:
        """Return a row for each window. The row REST has all failures that are in no other."""
        if not windows:
            return []
        unfinished = [window for window in windows if window.from_s and self._known_row(window) is None]
        if unfinished:
            events = sorted((window for window in windows[1:] if window.from_s), key=_opened_s)
            self._follow(sorted(unfinished, key=_opened_s), events, now_s)
        quiet = self._row(windows[0], None, now_s)
        rows = [quiet, *(self._row(window, quiet, now_s) for window in windows[1:])]
        others = self._all_failures()
        for row in rows:
            others -= row.failures
        if others:
            rows[0] = replace(quiet, outside={REST: EventResult(EventWindow(REST), failures=others)})
        rows = _with_late_failures(rows, self._late + self._recently_late, now_s)
        return table.with_unrecovered(rows, is_running=True)

    def finished_row(
        self, window: EventWindow, quiet: EventResult | None = None, stalled_until_s: float = 0.0
    ) -> EventResult:
        """Return the row of a window that has ended. The quiet window needs no ``quiet`` row."""
        if known := self._known_row(window):
            return known
        until_s = max(window.to_s or 0, stalled_until_s)
        requests = self._ledger.requests_around(window.from_s - MARGIN_S, until_s + MARGIN_S)
        (row,) = costs(requests, [window], quiet)
        self._finished[window.from_s, window.to_s] = row
        return row

    def _known_row(self, window: EventWindow) -> EventResult | None:
        if row := self._finished.get((window.from_s, window.to_s)):
            return replace(row, window=window)
        folded = self._ledger.folded.table
        if window.to_s is not None and window.to_s <= folded.until_s:
            return folded.cost(window)
        return None

    def _row(self, window: EventWindow, quiet: EventResult | None, now_s: float) -> EventResult:
        if not window.from_s:
            return EventResult(window)
        progress = self._progress[window.from_s]
        has_ended = window.to_s is not None and max(window.to_s, progress.stalled_until_s) <= now_s - TAIL_S
        if has_ended and window.from_s >= self._ledger.folded.table.until_s:
            return self.finished_row(window, quiet, progress.stalled_until_s)
        return self._known_row(window) or _unfinished_row(window, progress)

    def _follow(self, windows: Sequence[EventWindow], events: Sequence[EventWindow], now_s: float) -> None:
        """Add the latest requests to the progress of these windows, which are in the order of time.

        ``events`` has the windows of all events that have begun, in the same order.
        """
        from_s = max(self._counted_s, windows[0].from_s)
        self._counted_s = max(from_s, now_s - TAIL_S)  # A worker's report comes a little late.
        read = self._ledger.requests_since(from_s - TAIL_S)
        latest = [each for each in read if each.is_open or each.ended_s >= from_s]
        failed = (each for each in latest if each.code)
        late = [each for each in failed if _may_move(each, events)]
        self._late.update(each for each in late if each.ended_s < self._counted_s)
        self._recently_late = Counter(each for each in late if each.ended_s >= self._counted_s)
        ordered = sorted([*self._unserved, *latest])
        for window in windows:
            self._progress[window.from_s].recent_failures.clear()
        opened_s = [window.from_s for window in windows]
        unserved: dict[tuple[float, Route], Request] = {}
        for request, stall_s in zip(ordered, stalls.stalls_s(ordered), strict=True):
            window = windows[bisect_right(opened_s, request.began_s) - 1]
            if not window.from_s <= request.began_s < (window.to_s or math.inf):
                continue
            progress = self._progress[window.from_s]
            is_counted = request.ended_s < self._counted_s
            if request.code and request.ended_s >= from_s:
                (progress.failures if is_counted else progress.recent_failures)[request.code] += 1
            if stall_s == math.inf and is_counted:
                unserved.setdefault((window.from_s, request.route), request)
            so_far_s = min(stall_s, now_s - request.began_s)
            progress.stalls.note(request, so_far_s)
            progress.stalled_until_s = max(progress.stalled_until_s, request.began_s + so_far_s)
        self._unserved = [*unserved.values()]

    def _all_failures(self) -> Counter[str]:
        by_code = Counter[str]()
        for (_, code), count in self._ledger.window.latencies.failures.items():
            by_code[code] += count
        return by_code


def _may_move(failure: Request, events: Sequence[EventWindow]) -> bool:
    before = bisect_right(events, failure.began_s, key=_opened_s)
    if before and late_failures.is_during_repair(events[before - 1], failure.began_s):
        return True
    return before < bisect_right(events, failure.ended_s, key=_opened_s)


def _with_late_failures(rows: list[EventResult], failures: Counter[Request], now_s: float) -> list[EventResult]:
    """Move the failures as the final table will. For that, a window that is still open ends now."""
    if not failures:
        return rows
    ended = [replace(row, window=replace(row.window, to_s=now_s)) if _is_open(row.window) else row for row in rows]
    moved = late_failures.moved(ended, failures)
    return [replace(row, window=before.window) for row, before in zip(moved, rows, strict=True)]


def _is_open(window: EventWindow) -> bool:
    return bool(window.from_s) and window.to_s is None


def _unfinished_row(window: EventWindow, progress: _Progress) -> EventResult:
    failures = progress.failures + progress.recent_failures
    row = EventResult(window, failures=failures, has_answers_at_end=not failures, is_unfinished=True)
    return row.with_stalls(progress.stalls.net_s)
