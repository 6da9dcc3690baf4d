"""``FoldedTable`` builds the table of events incrementally, so that a long test need not keep its requests. Pure.

It has the same rows as ``event_costs.costs`` and ``with_outside`` compute from a complete log, with the same counts and
stalls. Its percentiles are rounded. Its recovery times may differ slightly, because they are computed over different
time slices.

A request cannot be taken out of a row again. So a row is marked as incomplete if its window's bounds change later, or
if a request arrives after the row was finished.
"""

import math
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from operator import attrgetter

from dkv_harness.results import event_costs
from dkv_harness.results.event_result import REST, WARM_UP, EventResult, EventWindow
from dkv_harness.results.late_failures import is_during_repair
from dkv_harness.results.request_log import Alike, Request, Route
from dkv_harness.results.stalls import Outages
from dkv_harness.results.window_counts import LongestStalls, WindowCounts


@dataclass(eq=False, slots=True)
class _Row:
    """One row of a ``FoldedTable`` while it is being built.

    ``state`` holds the running counts until the window has ended, and then the finished row. At that point the
    latencies move from ``times`` to the more compact ``packed``.
    """

    state: WindowCounts | EventResult
    is_outside: bool = False
    is_incomplete: bool = False
    stalls: LongestStalls = field(default_factory=LongestStalls)
    times: defaultdict[Route, Counter[float]] = field(default_factory=lambda: defaultdict(Counter))
    packed: dict[Route, array[float]] = field(default_factory=dict)
    """For each route, a flat array of pairs: a latency, and the number of requests with that latency."""


class FoldedTable:
    """A table of events that is built incrementally, without keeping the individual requests.

    Call ``set_windows`` whenever the event windows may have changed, ``add`` for each period in order, and finally
    ``finish``.
    """

    def __init__(self, rounded_s: Callable[[float], float]) -> None:
        self._rounded_s = rounded_s
        self.until_s = -math.inf
        """The requests that were due before this time have been added."""
        self._quiet_from_s = math.inf
        self._windows: list[EventWindow] = []
        """The event windows that can receive requests, in order of time."""
        self._rows: dict[float, _Row] = {}
        """The rows of the table, keyed by the time at which their window opens."""
        self._outside: dict[str, _Row] = {}
        self._reset_s = -math.inf
        self._outages = Outages(self._prolong)
        self._succeeded: Counter[float] = Counter()
        """The successes that ended in each window."""
        self._ends_s: list[float] = []
        """The end times of the successful requests that are not yet counted in ``_succeeded``."""
        self.late_failures: Counter[Request] = Counter()
        """The failures that ``late_failures.moved`` may have to move. One request stands for all that are alike."""
        self._alike: dict[tuple[object, ...], Request] = {}

    def set_windows(self, windows: Sequence[EventWindow]) -> None:
        """Set the windows: first the quiet (baseline) window, and then those of the events. They must not overlap."""
        self._quiet_from_s = windows[0].from_s if windows else math.inf
        self._windows = sorted(filter(_gets_requests, windows), key=attrgetter("from_s"))
        for window in self._windows:
            if window.from_s < self.until_s:
                self._check_bounds(window)

    def reset(self, at_s: float) -> None:
        """Restart the rows WARM_UP and REST, so that they count only the requests that end after ``at_s``."""
        self._reset_s = at_s
        self._outside.clear()

    def add(self, ordered: Sequence[Request], until_s: float) -> None:
        """Add all remaining requests that were due before ``until_s``."""
        first = bisect_left(ordered, self.until_s, key=attrgetter("began_s"))
        for request in ordered[:first]:
            self._add_late(request)
        while self.until_s < until_s:
            window, to_s = self.period_at(self.until_s)
            row = self._row_at(self.until_s)
            self.until_s = min(to_s, until_s)
            end = bisect_left(ordered, self.until_s, key=attrgetter("began_s"))
            self._add_part(row, ordered[first:end], window)
            first = end
            if window and self.until_s == to_s:
                self._close(row, window)

    def finish(self, windows: Sequence[EventWindow]) -> list[EventResult]:
        """Return the table, after the last request. ``windows`` are those of the last ``set_windows``."""
        self.add([], math.inf)
        self._outages.finish()
        if not windows:
            return []
        outside = {}
        for name, row in self._outside.items():
            if isinstance(row.state, WindowCounts) and row.state.requests:
                cost = event_costs.row_of(EventWindow(name), row.state, None, is_quiet=False)
                outside[name] = event_costs.with_stalls(cost, row.stalls)
        quiet, *others = map(self.cost, windows)
        if self._has_lost_a_window():
            outside[REST] = replace(outside.get(REST, EventResult(EventWindow(REST))), is_incomplete=True)
        return [replace(quiet, outside=outside), *others]

    def cost(self, window: EventWindow) -> EventResult:
        """Return a window's row. It has no results until all its requests have been added."""
        if not _gets_requests(window):
            return event_costs.costs([], [window])[0]
        row = self._rows.get(window.from_s)
        if row is None or not isinstance(row.state, EventResult):
            return EventResult(window)
        cost = replace(row.state, window=window, error=window.flood_trouble, is_incomplete=row.is_incomplete)
        return event_costs.with_stalls(cost, row.stalls)

    def latencies(self) -> Iterator[Alike]:
        """Yield the latencies of all requests in a finished table, grouped by window, route and latency.

        The real start times are no longer known. So each group gets the start time of its window, or minus infinity if
        it lies in no window.
        """
        for from_s, row in self._rows.items():
            for route, pairs in row.packed.items():
                for took_s, count in zip(pairs[::2], pairs[1::2], strict=True):
                    yield Alike(from_s, route, took_s, int(count))
        for row in self._outside.values():
            for route, times in row.times.items():
                yield from (Alike(-math.inf, route, took_s, count) for took_s, count in times.items())

    def period_at(self, at_s: float) -> tuple[EventWindow | None, float]:
        """Return (the event window that contains ``at_s``, the end of that window).

        If ``at_s`` lies in no window, return (None, the start of the next window).
        """
        following = bisect_right(self._windows, at_s, key=attrgetter("from_s"))
        if following and at_s < (to_s := self._windows[following - 1].to_s or 0):
            return self._windows[following - 1], to_s
        return None, self._windows[following].from_s if following < len(self._windows) else math.inf

    def _row_at(self, at_s: float) -> _Row:
        window, _ = self.period_at(at_s)
        if window:
            return self._row_of(window)
        name = WARM_UP if at_s < self._quiet_from_s else REST
        if name not in self._outside:
            self._outside[name] = _Row(WindowCounts({}, self._rounded_s), is_outside=True)
        return self._outside[name]

    def _row_of(self, window: EventWindow) -> _Row:
        if window.from_s not in self._rows:
            quiet = self._rows.get(self._quiet_from_s)
            baseline = quiet.state if quiet and isinstance(quiet.state, EventResult) else None
            self._rows[window.from_s] = _Row(WindowCounts(event_costs.recoveries(baseline), self._rounded_s))
        return self._rows[window.from_s]

    def _check_bounds(self, window: EventWindow) -> None:
        """Mark the row of ``window`` as incomplete if it was built with other bounds than the window has now.

        That happens if the window became known, or its end changed, after requests from that time were already added.
        """
        is_new = window.from_s not in self._rows
        row = self._row_of(window)
        row.is_incomplete |= is_new
        if isinstance(row.state, EventResult):
            row.is_incomplete |= row.state.window.to_s != window.to_s
        elif (window.to_s or 0) <= self.until_s:
            row.is_incomplete = True
            self._close(row, window)

    def _has_lost_a_window(self) -> bool:
        """Whether requests were added to the row of an event window that no longer exists.

        Those requests are then missing from the row REST.
        """
        lost = self._rows.keys() - {window.from_s for window in self._windows}
        return any(from_s > self._quiet_from_s for from_s in lost)

    def _add_part(self, row: _Row, part: Sequence[Request], window: EventWindow | None) -> None:
        for request in part:
            self._outages.add(row, request)
            if request.code and not request.is_open:
                self._note_failure(request)
        self._count(row, part)
        ends_s = self._ends_s + [each.ended_s for each in part if each.has_succeeded]
        self._ends_s = [ended_s for ended_s in ends_s if ended_s >= self.until_s]
        if window:
            self._succeeded[window.from_s] += len(ends_s) - len(self._ends_s)

    def _note_failure(self, failure: Request) -> None:
        """Keep a failure that was due during a repair, or ended outside its period or before the first event's window.

        The last are told apart by the tenth of a second, since the verdict may blame them on that event.
        """
        own_end_s, last_end_s = (self.period_at(at_s)[1] for at_s in (failure.began_s, failure.ended_s))
        is_before_events = len(self._windows) > 1 and failure.ended_s < self._windows[1].from_s
        window, _ = self.period_at(failure.began_s)
        is_repairing = window is not None and is_during_repair(window, failure.began_s)
        if is_before_events or is_repairing or own_end_s != last_end_s:
            tenth_s = round(failure.ended_s, 1) if is_before_events else None
            key = own_end_s, last_end_s, tenth_s, is_repairing, failure.code, failure.is_write
            self.late_failures[self._alike.setdefault(key, failure)] += 1

    def _add_late(self, request: Request) -> None:
        """Count a request that arrives after its period was already added.

        It is too late to include the request in the calculation of a recovery or an outage.
        """
        row = self._row_at(request.began_s)
        if row.is_outside:
            row.is_incomplete |= bool(request.code)
            self._count(row, [request])
            if request.code and not request.is_open:
                self._note_failure(request)
        else:
            is_merely_cut_off = request.is_open and not request.code  # Locust has stopped its user.
            row.is_incomplete |= not is_merely_cut_off
            row.stalls.note(request, request.took_s)

    def _count(self, row: _Row, part: Sequence[Request]) -> None:
        if row.is_outside and part and part[0].began_s < self._reset_s:
            part = [each for each in part if each.ended_s >= self._reset_s]
        for request in part:
            row.stalls.note(request, request.took_s)
            row.times[request.route][self._rounded_s(request.took_s)] += 1
        if isinstance(row.state, WindowCounts):
            row.state.add(part)

    def _close(self, row: _Row, window: EventWindow) -> None:
        if isinstance(row.state, WindowCounts):
            rate_per_s = self._succeeded.pop(window.from_s, 0) / ((window.to_s or 0) - window.from_s)
            row.state = event_costs.row_of(window, row.state, rate_per_s, is_quiet=window.from_s == self._quiet_from_s)
            row.packed = {route: array("f", chain.from_iterable(times.items())) for route, times in row.times.items()}
        row.times.clear()

    def _prolong(self, row: _Row, failure: Request, until_s: float) -> None:
        from_s = failure.began_s
        if row.is_outside:
            until_s = min(until_s, self._outages.ended_s)
            from_s = self._reset_s if failure.ended_s < self._reset_s else from_s
        if until_s > from_s:
            row.stalls.note(failure, until_s - from_s)


def _gets_requests(window: EventWindow) -> bool:
    return not (window.left_out or window.error) and window.to_s is not None and window.from_s < window.to_s
