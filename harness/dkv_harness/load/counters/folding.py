"""``Folded`` saves memory in a long test by replacing old logged requests with summaries ("folding"). Pure.

It keeps only the data that the verdict and the result files need. A request cannot be summarised at once: requests are
logged in the order in which they end, and an event such as a fault becomes known only some time after it began. So
requests first wait in buckets, grouped by their scheduled start time. A bucket is summarised once it is SETTLE_S old.

The work is done in steps of about a millisecond, so that the caller can let the load continue between steps.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter

from dkv_harness.load.clients.replies import is_write
from dkv_harness.load.counters import timeline
from dkv_harness.load.counters.latency import rounded
from dkv_harness.load.counters.requirement import EVENT_TIMES, Term, is_about
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.folded_table import FoldedTable
from dkv_harness.results.request_log import Request, RequestLog, Route

SETTLE_S = 120.0
"""The age at which logged requests are replaced by summaries ("folded") to save memory.

By then, all worker reports and all events from that time are known. The value exceeds both the maximum delay of a
worker's report and the longest wait between two actions of one testbed command.
"""
OPEN_S_MAX = 900.0
"""The maximum time for which an unanswered request delays the summarising ("folding") of later requests.

Without it, a request that hangs for ever would let the request log fill the memory.
"""
BUCKET_S = 0.125
STEP_REQUESTS = 500
"""The number of requests that one step of ``Folded.fold`` moves from the log into time buckets.

A step either does that or summarises one bucket.
"""
BITS = 8
"""The number of leading bits of a latency that are kept in the table of events. The error is at most 0.4 %."""
PERIODS_MAX = 64
"""The maximum number of time periods for which ``SuccessesByPeriod`` keeps latency histograms.

When there are more, neighbouring periods are merged in pairs. That leaves half as many, which is still three periods
for each tenth of a test.
"""
GAPS_MAX = 10_000
"""The maximum number of gaps (times with no request in flight) that are stored for one ``--dkv-require`` limit.

The gaps serve to warn that requests were too sparse to test the limit, and one gap is enough for that warning.
"""

Pauses = dict[tuple[str, str, float], float]
"""The type of ``Window.pauses_s``: maps a stream's name, method and start of a wait to the wait's length."""


class Folded:
    """A summary of the requests that were removed ("folded") from the request log of a long test to save memory.

    ``is_used`` is false as long as the log still has all requests.
    """

    def __init__(self) -> None:
        self.is_used = False
        self.table = FoldedTable(_rounded_s)
        self.successes = SuccessesByPeriod()
        self._buckets: defaultdict[int, RequestLog] = defaultdict(RequestLog)
        self._slower_than_earlier: list[Request] = []
        self._slower_than_later: list[Request] = []
        self._observed: dict[Term, _Observed] = {}
        self._observed_by_streams: dict[Term, _Observed] = {}

    def require(self, terms: Iterable[Term]) -> None:
        """Set the limits of ``--dkv-require`` (``terms``) that the summary must support.

        For each limit on stall or recovery time, it records the gaps in which none of the relevant requests was in
        flight.
        """
        of_times = [term for term in terms if term.measure in EVENT_TIMES]
        self._observed = {term: _Observed(term, self.table) for term in of_times}
        self._observed_by_streams = {term: _Observed(term, self.table) for term in of_times}

    def fold(self, log: RequestLog, pauses_s: Pauses, windows: Sequence[EventWindow], until_s: float) -> Iterator[None]:
        """Move all requests from ``log`` into time buckets, and summarise the buckets that end by ``until_s``.

        This generator yields after each short step, and the caller may stop it at any yield.
        """
        self.is_used = True
        self.table.set_windows(windows)
        yield from self._take(log)
        for number in sorted(self._buckets):
            if (number + 1) * BUCKET_S <= until_s:
                self._fold_bucket(number)
                yield
        self._thin_out(pauses_s, until_s)

    def finish(self, log: RequestLog, waiting: Iterable[Request], windows: Sequence[EventWindow]) -> list[EventResult]:
        """Summarise all remaining requests, and return the table of events with one row for each window.

        ``waiting`` has the requests that are still unanswered, which are included too.
        """
        self.table.set_windows(windows)
        for _ in self._take(log):
            pass
        open_requests = defaultdict[int, list[Request]](list)
        for request in waiting:
            open_requests[math.floor(request.began_s / BUCKET_S)].append(request)
        for number in sorted({*self._buckets, *open_requests}):
            self._fold_bucket(number, open_requests[number])
        return self.table.finish(windows)

    def unfolded(self, from_s: float = -math.inf, to_s: float = math.inf) -> Iterator[Request]:
        """Yield the requests that are not summarised yet, from the time buckets that start between ``from_s`` and
        ``to_s``.
        """
        for number, bucket in self._buckets.items():
            if from_s <= number * BUCKET_S < to_s:
                yield from bucket.requests()

    def slowest(self) -> Iterator[Request]:
        """Yield the few requests that are needed to find the slowest request before or after a given time.

        For every time bucket, they include the slowest request before that bucket and the slowest request after it.
        """
        yield from (*self._slower_than_earlier, *self._slower_than_later)
        yield from self.unfolded()

    def observed(self, term: Term) -> list[Request]:
        """Return stand-ins for the summarised ("folded") requests to which the requirement ``term`` applies.

        Each stand-in is one long artificial request that spans a period in which real requests were in flight. So the
        gaps between the stand-ins are those between the real requests. Gaps that cannot matter to ``term`` are omitted.
        """
        if not self.is_used:
            return []
        return [*self._observed[term].requests(), *self._observed_by_streams[term].requests()]

    def _take(self, log: RequestLog) -> Iterator[None]:
        """Move the requests from ``log`` into time buckets, and yield after each STEP_REQUESTS of them.

        The log grows between two steps, so the last step must leave it empty.
        """
        while True:
            for began_s, took_s, writes, code, held_s, _, route in log.pop(STEP_REQUESTS):
                self._buckets[math.floor(began_s / BUCKET_S)].note(began_s, took_s, writes, code, held_s, route)
            if not log:
                return
            yield

    def _fold_bucket(self, number: int, waiting: Sequence[Request] = ()) -> None:
        ended = self._buckets.pop(number, RequestLog()).requests()
        ordered = sorted([*ended, *waiting])
        self.table.add(ordered, (number + 1) * BUCKET_S)
        self.successes.add(number * BUCKET_S, ended)
        for observed in self._observed.values():
            observed.add(ordered)
        if ended:
            self._note_slowest(max(ended, key=attrgetter("took_s")))

    def _note_slowest(self, request: Request) -> None:
        if not self._slower_than_earlier or request.took_s > self._slower_than_earlier[-1].took_s:
            self._slower_than_earlier.append(request)
        while self._slower_than_later and self._slower_than_later[-1].took_s <= request.took_s:
            self._slower_than_later.pop()
        self._slower_than_later.append(request)

    def _thin_out(self, pauses_s: Pauses, until_s: float) -> None:
        """Drop old stream pauses from ``pauses_s``, keeping only each stream's longest pause in each period.

        A period is one event's window, or the time between two windows. A pause that outlasts its period is always
        kept.
        """
        old = sorted(pause for pause in as_requests(pauses_s) if pause.ended_s < until_s)
        for observed in self._observed_by_streams.values():
            observed.add(old)
        kept: set[tuple[Route, float]] = set()
        for pause in sorted(old, key=attrgetter("took_s"), reverse=True):
            _, period_end_s = self.table.period_at(pause.began_s)
            if pause.ended_s <= period_end_s and (pause.route, period_end_s) in kept:
                del pauses_s[*pause.route, pause.began_s]
            kept.add((pause.route, period_end_s))


def as_requests(pauses_s: Pauses) -> list[Request]:
    """Convert each recorded pause of a streamed response to a ``Request`` whose latency is the length of the pause."""
    return [
        Request(at_s, age_s, is_write(method, name), "", route=(name, method))
        for (name, method, at_s), age_s in pauses_s.items()
    ]


def settled_until_s(now_s: float, open_since_s: Iterable[float]) -> float:
    """Return the time up to which all requests and events should be known, so that they can be summarised.

    ``open_since_s`` has the scheduled start times of the requests that are still unanswered.
    """
    return min([now_s - SETTLE_S, *(at_s for at_s in open_since_s if at_s > now_s - OPEN_S_MAX)])


def _rounded_s(seconds: float) -> float:
    return rounded(round(seconds * 1e6), BITS) / 1e6


class SuccessesByPeriod:
    """Latency histograms (in µs) of successful requests, for each route (name and method) and each time period.

    When there are too many periods, their length is doubled.
    """

    def __init__(self) -> None:
        self._period_s = 1
        self._periods: dict[int, defaultdict[Route, Counter[int]]] = {}

    def add(self, at_s: float, requests: Iterable[Request]) -> None:
        histograms = self._period_at(at_s)
        for request in requests:
            if not request.code:
                histograms[request.route][rounded(round(request.took_s * 1e6), timeline.BITS)] += 1
        if len(self._periods) > PERIODS_MAX:
            self._period_s *= 2
            for from_s in [each for each in self._periods if each % self._period_s]:
                for route, histogram in self._periods.pop(from_s).items():
                    self._period_at(from_s)[route].update(histogram)

    def during(self, seconds: range, route: Route) -> Counter[int]:
        """Return the histogram of the periods that begin in these seconds."""
        return sum((each[route] for from_s, each in self._periods.items() if from_s in seconds), Counter[int]())

    def _period_at(self, at_s: float) -> defaultdict[Route, Counter[int]]:
        return self._periods.setdefault(int(at_s // self._period_s) * self._period_s, defaultdict(Counter))


class _Observed:
    """The periods in which requests were in flight, counting only the requests that one ``--dkv-require`` limit covers.

    Two periods are merged if the gap between them cannot matter: it does not exceed the limit, or it lies outside all
    event windows.
    """

    def __init__(self, term: Term, table: FoldedTable) -> None:
        self._is_about = lru_cache(None)(lambda route, writes: is_about(term, route, writes))
        self._limit_s = (term.limit_ms or 0) / 1e3
        self._table = table
        self._begins_s: list[float] = []
        self._ends_s: list[float] = []

    def add(self, ordered: Iterable[Request]) -> None:
        ends_s = self._ends_s
        for request in ordered:
            if not self._is_about(request.route, request.is_write):
                continue
            if not ends_s or (request.began_s - ends_s[-1] > self._limit_s and self._keeps_gap(request.began_s)):
                self._begins_s.append(request.began_s)
                ends_s.append(request.ended_s)
            else:
                ends_s[-1] = max(ends_s[-1], request.ended_s)

    def _keeps_gap(self, until_s: float) -> bool:
        window, period_end_s = self._table.period_at(self._ends_s[-1])
        return len(self._ends_s) < GAPS_MAX and (window is not None or period_end_s < until_s)

    def requests(self) -> Iterator[Request]:
        for began_s, ended_s in zip(self._begins_s, self._ends_s, strict=True):
            yield Request(began_s, ended_s - began_s, False, "")
