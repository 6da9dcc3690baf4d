"""Counts latencies in microseconds and failures by error code, in addition to Locust's own statistics. Pure.

Locust rounds latencies below 100 ms to whole milliseconds, which is too coarse for dkv; these keep three significant
digits. Every request is counted, as in Locust's table, but the figures are about the measured interval.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, MutableMapping
from enum import StrEnum
from typing import Any

from dkv.notation import counted
from dkv_harness.load.clients.replies import is_write
from dkv_harness.results import percentiles, statistics, wording
from dkv_harness.results.fleet_rows import NO_WAIT
from dkv_harness.results.record import Requests, Result, latency_table
from dkv_harness.results.request_log import Route, title_of
from dkv_harness.runtime.terminal import table

BITS = 11
"""The number of leading bits to which a latency is rounded, as in an HDR histogram with three significant digits.

The rounded values are counted in a dict, which is ten times as fast as recording them in such a histogram.
"""
UNTIMED = -1
"""The placeholder latency for a successful request that was reported without a latency.

Such a request still counts towards the throughput and the percentage of failures.
"""


def rounded(micros: int, bits: int = BITS) -> int:
    """Round a latency so that few distinct values remain.

    All values with the same leading ``bits`` bits form a range, and the result is the midpoint of that range.
    """
    shift = micros.bit_length() - bits
    return micros if shift <= 0 else (micros >> shift << shift) + (1 << shift - 1)


def coarser(micros: Mapping[int, int], bits: int, into: MutableMapping[int, int]) -> None:
    """Round the latencies of a histogram, and add its counts to ``into``, whose missing counts must read as 0."""
    for latency, count in micros.items():
        into[rounded(latency, bits)] += count


def spellings(name: str, method: str) -> tuple[str, ...]:
    """Return the ways to name a request: ``kv:get`` is also ``get``, and with its method ``POST kv:get``."""
    return name, name.removeprefix("kv:"), f"{method} {name}"


class Part(StrEnum):
    """The categories in which requests are counted, by their outcome and by when they ended.

    Each value is also the name of a field in a worker's report.
    """

    ANSWERED = "counts"
    """Successes within the measured interval, counted by latency. Only these count towards the throughput."""
    ANSWERED_LATER = "later"
    """Successes that were due within the interval and ended after it, by latency."""
    ANSWERED_OUTSIDE = "outside"
    """Successful requests that a locustfile sent before or after the measured interval, counted by latency."""
    FAILED = "failures"
    FAILED_OUTSIDE = "failures outside"
    """FAILED (within the measured interval) and FAILED_OUTSIDE (before or after it) count failures by error code."""
    WAITED = "waited"
    """The same requests as in FAILED, but counted by the time that they took to fail."""
    OPEN = "open"
    """Requests that are still unanswered, counted by how long they have waited."""


SUCCESSES = (Part.ANSWERED, Part.ANSWERED_LATER, Part.ANSWERED_OUTSIDE)
FAILURES = (Part.FAILED, Part.FAILED_OUTSIDE)
OUTSIDE = (Part.ANSWERED_OUTSIDE, Part.FAILED_OUTSIDE)
Which = str | Collection[Route] | None
"""A selection of requests: a name (any of its ``spellings``), a collection of routes, or None for all requests."""


class Latencies:
    """Latencies and failures for each route (a request's name and method), and the statistics computed from them.

    Each worker serialises its counts with ``encode``, and the master sums them with ``add``.
    """

    def __init__(self) -> None:
        self._parts = {part: defaultdict[Route, Counter[Any]](Counter) for part in Part}

    def succeeded(self, name: str, seconds: float | None, method: str = "", part: Part = Part.ANSWERED) -> None:
        """Count a successful request and its latency."""
        self._parts[part][name, method][UNTIMED if seconds is None else rounded(round(seconds * 1e6))] += 1

    def add_successes(self, route: Route, micros: Mapping[int, int], part: Part) -> None:
        """Count successful requests by their latencies, which are ``rounded`` already."""
        self._parts[part][route].update(micros)

    def failed(self, name: str, code: str, method: str = "", seconds: float = 0, *, is_outside: bool = False) -> None:
        """Count a failed request by its code, and the time until it failed."""
        self._parts[Part.FAILED_OUTSIDE if is_outside else Part.FAILED][name, method][code] += 1
        if seconds and not is_outside:
            self._parts[Part.WAITED][name, method][rounded(round(seconds * 1e6))] += 1

    def waiting(self, name: str, seconds: float, method: str = "") -> None:
        """Record how long a request that is still unanswered has waited. It does not count as a success."""
        self._parts[Part.OPEN][name, method][rounded(round(seconds * 1e6))] += 1

    def put_outside(self) -> None:
        """Reclassify all requests counted so far as lying outside the measured interval, which begins only now."""
        for inside, outside in ((Part.ANSWERED, Part.ANSWERED_OUTSIDE), (Part.FAILED, Part.FAILED_OUTSIDE)):
            for route, counts in self._parts[inside].items():
                self._parts[outside][route].update(counts)
            self._parts[inside].clear()
        self._parts[Part.WAITED].clear()

    def encode(self) -> dict[str, Any]:
        """Return the requests as plain values, which a worker can send to the master."""
        return {
            part.value: [(*route, [*counts.items()]) for route, counts in rows.items()]
            for part, rows in self._parts.items()
        }

    def add(self, encoded: dict[str, Any], *, is_later: bool = False) -> None:
        """Add the counts that ``encode`` returned in another process.

        Set ``is_later`` if they arrive after the measured interval has ended.
        """
        for part in Part:
            rows = self._parts[Part.ANSWERED_LATER if is_later and part is Part.ANSWERED else part]
            for name, method, counts in encoded.get(part, ()):
                rows[name, method].update(dict(counts))

    def routes(self, name: Which = None) -> set[Route]:
        """Return the routes, as (request name, method) pairs, that ``name`` selects. None selects all routes."""
        if name is not None and not isinstance(name, str):
            return {*name}
        return {route for rows in self._parts.values() for route in rows if name in (None, *spellings(*route))}

    @property
    def writes(self) -> set[Route]:
        return {(name, method) for name, method in self.routes() if is_write(method, name)}

    @property
    def reads(self) -> set[Route]:
        return self.routes() - self.writes - NO_WAIT

    def _sum(self, name: Which, *parts: Part) -> Counter[Any]:
        together = Counter[Any]()
        for route in self.routes(name):
            for part in parts:
                together.update(self._parts[part].get(route, ()))
        return together

    def _timed(self, name: Which, *parts: Part) -> Counter[int]:
        counts = self._sum(name, *parts)
        del counts[UNTIMED]
        return counts

    @property
    def failures(self) -> Counter[tuple[str, str]]:
        """The number of failures by name and code."""
        found = Counter[tuple[str, str]]()
        for route in self.routes():
            found.update({(route[0], code): count for code, count in self._sum([route], *FAILURES).items()})
        return found

    def successes(self, name: Which = None) -> int:
        return self._sum(name, *SUCCESSES).total()

    def failure_count(self, name: Which = None) -> int:
        return self._sum(name, *FAILURES).total()

    def failed_with(self, code: str) -> int:
        return self._sum(None, *FAILURES)[code]

    def ended_inside(self) -> int:
        """Return the number of successes and failures within the interval."""
        return self._sum(None, Part.ANSWERED, Part.FAILED).total()

    def open_count(self) -> int:
        return self._sum(None, Part.OPEN).total()

    def failed_per_cent(self, name: Which = None) -> float | None:
        """Return the percentage of requests that failed, or None if no request ended.

        It is computed for the measured interval and for the whole test, and the greater value is returned.
        """
        failed = self.failure_count(name)
        ended = failed + self.successes(name)
        if not ended:
            return None
        ended_inside = self._sum(name, Part.FAILED, Part.ANSWERED, Part.ANSWERED_LATER).total()
        return max(100 * failed / ended, 100 * self._sum(name, Part.FAILED).total() / max(1, ended_inside))

    def rate_per_s(self, seconds: float, name: Which = None) -> float:
        """Return the successes that ended within the interval, divided by its length."""
        return self._sum(name, Part.ANSWERED).total() / seconds

    def _times(self, name: Which) -> tuple[Counter[int], Counter[int]]:
        """Return two histograms: the latencies of successes, and the waiting times of failed or unanswered requests.

        For a name that occurs only outside the measured interval, such as a logout, the successes outside it are used.
        """
        if name is None:
            name = self.routes() - NO_WAIT
        answers = self._timed(name, Part.ANSWERED, Part.ANSWERED_LATER)
        waits = self._sum(name, Part.WAITED, Part.OPEN)
        return (answers, waits) if answers or waits else (self._timed(name, Part.ANSWERED_OUTSIDE), waits)

    def percentile_ms(self, per_cent: float, name: Which = None) -> float | None:
        """Return a percentile of the latency; None if no request was answered."""
        micros = percentiles.percentile(per_cent, *self._times(name))
        return None if micros is None else micros / 1e3

    def mean_ms(self, name: Which = None) -> float | None:
        """Return the mean latency; None if no request was answered."""
        micros = percentiles.mean(*self._times(name))
        return None if micros is None else micros / 1e3

    def histogram(self, name: Which = None) -> Any:
        """Return an HDR histogram of the latencies, from which a script can compute its own statistics.

        It includes all successful requests, and the time that each unanswered request has waited so far.
        """
        return statistics.histogram(self._timed(name, *SUCCESSES, Part.OPEN))

    def slowest_s(self, name: Which = None) -> float:
        """Return the longest latency of a success; 0 if there was none."""
        return float(max(self._timed(name, *SUCCESSES), default=0)) / 1e6

    def requests(self, seconds: float, name: Which = None) -> Requests:
        """Return the statistics of the requests that ``name`` selects, in the format of the test's saved result.

        ``seconds`` is the length of the measured interval.
        """
        answers, waits = self._times(name)
        return Requests(
            succeeded=self.successes(name),
            failed=self.failure_count(name),
            rate_per_s=self.rate_per_s(seconds, name),
            answers_us=dict(sorted(answers.items())),
            waits_us=dict(sorted(waits.items())),
        )

    def requests_inside(self, seconds: float) -> Requests:
        """Return the statistics of all requests, without those from before and after the measured interval."""
        inside = Latencies()
        inside.add({part: rows for part, rows in self.encode().items() if part not in OUTSIDE})
        return inside.requests(seconds)

    def result(self, seconds: float) -> Result:
        """Return a result record that has only the requests."""
        routes = sorted(self.routes())
        return Result(
            duration_s=seconds,
            all=self.requests(seconds),
            reads=self.requests(seconds, self.reads),
            writes=self.requests(seconds, self.writes),
            names={title_of(route, routes): self.requests(seconds, [route]) for route in routes},
        )

    def lines(self, seconds: float) -> list[str]:
        """Format the whole table. ``seconds`` is the length of the interval."""
        return [*success_lines(self.result(seconds)), *self.remarks(), *self.failure_lines()]

    def remarks(self) -> list[str]:
        """Return the notes for the latency table: one on requests outside the measured interval, and one on unanswered
        requests.

        A note is omitted if there are no such requests.
        """
        lines = []
        if outside := self._sum(None, Part.ANSWERED_OUTSIDE, Part.ANSWERED_LATER).total():
            lines.append(
                f"the throughput excludes {counted(outside, 'successful request')} outside the measured period"
            )
        if ages := self._sum(None, Part.OPEN):
            oldest = wording.duration(max(ages) / 1e3)
            requests = counted(ages.total(), "request")
            lines.append(f"still unanswered: {requests}, after up to {oldest}; the latencies include these waits")
        return lines

    def failure_lines(self) -> list[str]:
        """Format the failures by route and code."""
        routes = sorted(self.routes())
        failed = [
            (title_of(route, routes), str(count), code)
            for route in routes
            for code, count in sorted(self._sum([route], *FAILURES).items())
        ]
        return table([("failed", "requests", "code"), *failed]) if failed else ["no failures"]


def success_lines(result: Result) -> list[str]:
    """Format a heading, a row for each name, and a row for all if there are several."""
    titled = [(title, requests) for title, requests in result.names.items() if requests.succeeded]
    if len(titled) > 1:
        titled.append(("all", result.all))
    return table(latency_table(titled, {}), 1)
