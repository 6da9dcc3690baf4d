"""The counters and histograms that each request updates, as plain numbers. ``metrics`` shows them to Prometheus."""

from bisect import bisect_left
from itertools import accumulate
from typing import Final

_LEAST_S: Final = 0.0005
BUCKETS_S: Final = tuple(_LEAST_S * 2**i for i in range(14))
"""The histogram buckets' upper bounds, from 0.5 ms to 4.1 s. The defaults of prometheus_client begin at 5 ms, far above
the time of a local write.
"""
_BOUNDS: Final = (*map(repr, BUCKETS_S), "+Inf")

METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"})
OTHER_METHOD: Final = "OTHER"
"""The label for all unknown methods, which keeps the number of label values small."""


class Distribution:
    """A histogram of durations in seconds."""

    __slots__ = ("_counts", "_sum_s")

    def __init__(self) -> None:
        self._counts = [0] * (len(BUCKETS_S) + 1)
        self._sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        """Count one duration."""
        self._counts[0 if duration_s <= _LEAST_S else bisect_left(BUCKETS_S, duration_s)] += 1
        self._sum_s += duration_s

    def buckets(self) -> list[tuple[str, float]]:
        """Return each bucket's upper bound and cumulative count, as Prometheus expects them."""
        return list(zip(_BOUNDS, accumulate(self._counts), strict=True))

    @property
    def sum_s(self) -> float:
        """The sum of all observed durations."""
        return self._sum_s


class RouteMeter:
    """Counts and times the requests of one HTTP route.

    ``template`` is the route's pattern (``/v1/kv/{key}``). It labels the metrics, since keys must not become labels.
    """

    __slots__ = ("counts", "durations", "template")

    def __init__(self, template: str) -> None:
        self.template = template
        self.counts: dict[tuple[str, int], int] = {}
        self.durations = Distribution()

    def observe(self, method: str, status: int, duration_s: float) -> None:
        """Count one answered request."""
        key = (method if method in METHODS else OTHER_METHOD, status)
        self.counts[key] = self.counts.get(key, 0) + 1
        self.durations.observe(duration_s)


class CommandMeter:
    """Counts and times the requests of one command, such as ``get``. ``counts`` is by HTTP status."""

    __slots__ = ("counts", "durations")

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}
        self.durations = Distribution()

    def observe(self, status: int, duration_s: float) -> None:
        """Count one answered request."""
        self.counts[status] = self.counts.get(status, 0) + 1
        self.durations.observe(duration_s)


class QueueMeter:
    """The metrics of the queues in which large requests wait.

    ``overloaded_until`` is the time, on the node's clock, until which the node counts as overloaded.
    """

    def __init__(self) -> None:
        self.waiting = self.refused = 0
        self.waits = Distribution()
        self.overloaded_until = float("-inf")
        self.heaviest_caller = ""
