"""``LongestByName`` keeps the longest latency of each request name in each second, for the chart. Pure."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.results import stalls_by_name
from dkv_harness.results.request_log import Route, title_of


class LongestByName:
    """The maximum latency of each route (a request's name and method) in each second of a test.

    A route takes 29 KB per hour. Unlike a percentile, the maximum can be merged across workers without a histogram.
    """

    def __init__(self) -> None:
        self._longest_ms: defaultdict[Route, BySecond] = defaultdict(BySecond)
        self._seconds: Counter[Route] = Counter()
        """The number of seconds in which each route had a success."""
        self._at_s = 0
        self._latest_ms: dict[Route, float] = {}
        """Each route's maximum latency in the current second (``_at_s``), which is not yet in ``_longest_ms``.

        It is kept apart because a plain dict is faster to update for each request.
        """

    def succeeded(self, now_s: float, route: Route, took_ms: float) -> None:
        if int(now_s) != self._at_s:
            self._flush()
            self._at_s = int(now_s)
        if took_ms > self._latest_ms.get(route, -1):
            self._latest_ms[route] = took_ms

    def take(self) -> list[Sequence[Any]]:
        """Remove the latencies, and return them as plain values for the master's ``add``."""
        self._flush()
        rows: list[Sequence[Any]] = []
        for route, seconds in self._longest_ms.items():
            rows += [(*route, at_s, took_ms) for at_s, took_ms in seconds.items()]
        self._longest_ms.clear()
        return rows

    def add(self, rows: Iterable[Sequence[Any]]) -> None:
        for name, method, at_s, took_ms in rows:
            seconds = self._longest_ms[name, method]
            self._seconds[name, method] += at_s not in seconds
            seconds[at_s] = max(took_ms, seconds.get(at_s, 0))

    def shown(self) -> dict[str, BySecond]:
        """Return the latency series that the chart shows, by request name.

        The names that had a successful request in the most seconds are chosen. The result is empty if a chart by name
        is not worth showing.
        """
        self._flush()
        routes = self._longest_ms.keys()
        if not stalls_by_name.are_worth_showing([title_of(route, routes) for route in routes]):
            return {}
        steadiest = sorted(route for route, _ in self._seconds.most_common(stalls_by_name.NAMES_MAX))
        return {title_of(route, routes): self._longest_ms[route] for route in steadiest}

    def _flush(self) -> None:
        self.add((*route, self._at_s, took_ms) for route, took_ms in self._latest_ms.items())
        self._latest_ms.clear()
