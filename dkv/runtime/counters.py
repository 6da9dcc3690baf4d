"""The counters and histograms that each request updates, as plain numbers. ``metrics`` shows them to Prometheus."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from typing import Final

_LEAST_S: Final = 0.0005
BUCKETS_S: Final = tuple(_LEAST_S * 2**i for i in range(14))
"""0.5 ms … 4.1 s: the library's own begin at 5 ms, where a local write has long ended."""

METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"})
OTHER_METHOD: Final = "OTHER"
"""For methods that strangers invent: a label's values must be few."""


class Distribution:
    """One histogram: durations in seconds."""

    __slots__ = ("_counts", "_sum_s")

    def __init__(self) -> None:
        self._counts = [0] * (len(BUCKETS_S) + 1)
        self._sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        """One more."""
        self._counts[0 if duration_s <= _LEAST_S else bisect_left(BUCKETS_S, duration_s)] += 1
        self._sum_s += duration_s

    def buckets(self) -> list[tuple[str, float]]:
        """Upper bound → how many were at or below it, as Prometheus wants them."""
        bounds = [*map(repr, BUCKETS_S), "+Inf"]
        return list(zip(bounds, accumulate(self._counts), strict=True))

    @property
    def sum_s(self) -> float:
        """Of all that was observed."""
        return self._sum_s


class RouteMeter:
    """One route's requests. ``template`` is the route's pattern (``/v1/kv/{key}``): keys must not become labels."""

    __slots__ = ("counts", "durations", "template")

    def __init__(self, template: str) -> None:
        self.template = template
        self.counts: dict[tuple[str, int], int] = {}
        self.durations = Distribution()

    def observe(self, method: str, status: int, duration_s: float) -> None:
        """One request answered."""
        key = (method if method in METHODS else OTHER_METHOD, status)
        self.counts[key] = self.counts.get(key, 0) + 1
        self.durations.observe(duration_s)
