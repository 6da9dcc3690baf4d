"""``Folded`` takes over the request log of a long test, and keeps only what the verdict and the files need. Pure.

Requests arrive in the order of their ends, and an event is known only some time after it began. So requests first wait
in buckets by the time at which they were due, and a bucket is *folded* into sums once it is SETTLE_S old. The work is
done in steps of about a millisecond, between which the caller lets the load go on.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter

from dkv_harness.load.clients.replies import is_write
from dkv_harness.load.counters import timeline
from dkv_harness.load.counters.latency import rounded
from dkv_harness.load.counters.requirement import EVENT_TIMES, Term, is_about
from dkv_harness.results.event_costs import Cost, EventWindow
from dkv_harness.results.folded_table import FoldedTable
from dkv_harness.results.request_log import Request, RequestLog, Route

SETTLE_S = 120.0
"""The age at which requests are summarised ("folded"), because all reports and events of their time are known.

It exceeds the maximum delay of a worker's report, and the longest wait between two actions of one testbed command.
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
"""The maximum number of time periods for which ``SuccessesByPeriod`` keeps a histogram of each route.

Beyond it, periods are merged in pairs. The remaining half still gives three periods to each tenth of a test.
"""
GAPS_MAX = 10_000
"""The maximum number of gaps between requests that are kept for one requirement term.

A single gap is enough to produce the warning that the term's requests were not being sent.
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
        """Set the requirement terms. For each term on a stall or recovery, the gaps between its requests are
        recorded.
        """
        of_times = [term for term in terms if term.measure in EVENT_TIMES]
        self._observed = {term: _Observed(term, self.table) for term in of_times}
        self._observed_by_streams = {term: _Observed(term, self.table) for term in of_times}

    def fold(self, log: RequestLog, pauses_s: Pauses, windows: Sequence[EventWindow], until_s: float) -> Iterator[None]:
        """Empty the log, and fold what was due before ``until_s``. The caller may stop after any step."""
        self.is_used = True
        self.table.set_windows(windows)
        yield from self._take(log)
        for number in sorted(self._buckets):
            if (number + 1) * BUCKET_S <= until_s:
                self._fold_bucket(number)
                yield
        self._thin_out(pauses_s, until_s)

    def finish(self, log: RequestLog, waiting: Iterable[Request], windows: Sequence[EventWindow]) -> list[Cost]:
        """Fold all that is left, with the open requests in ``waiting``, and return the table of events."""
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
        """Yield the requests of the buckets that begin between two times."""
        for number, bucket in self._buckets.items():
            if from_s <= number * BUCKET_S < to_s:
                yield from bucket.requests()

    def slowest(self) -> Iterator[Request]:
        """Yield a small set of requests that includes, for any time bucket, the slowest request before it and
        after it.
        """
        yield from (*self._slower_than_earlier, *self._slower_than_later)
        yield from self.unfolded()

    def observed(self, term: Term) -> list[Request]:
        """Return a few long artificial requests that cover the periods in which the term's folded requests were
        running.

        They leave the same gaps as the real requests, except for gaps that do not matter to the term.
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
    """Return the waits for the data of streams as requests."""
    return [
        Request(at_s, age_s, is_write(method, name), "", route=(name, method))
        for (name, method, at_s), age_s in pauses_s.items()
    ]


def settled_until_s(now_s: float, open_since_s: Iterable[float]) -> float:
    """Return the time before which all requests and events should be known, given when the open requests were due."""
    return min([now_s - SETTLE_S, *(at_s for at_s in open_since_s if at_s > now_s - OPEN_S_MAX)])


def _rounded_s(seconds: float) -> float:
    return rounded(round(seconds * 1e6), BITS) / 1e6


class SuccessesByPeriod:
    """Each route's successes by their latency in µs, in periods whose length doubles whenever there are too many."""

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
    """The periods in which at least one request covered by a requirement term was in flight.

    Two periods are merged if the gap between them is within the term's limit, or lies outside all event windows.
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
