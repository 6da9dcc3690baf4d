"""``Resources`` keeps readings of the counters of nodes, Locust and the machine, and gives means for any period. Pure.

Each counter is a sum with a weight: the seconds of all fsyncs and their number, or CPU seconds and elapsed seconds. The
mean of a period is the growth of the sum divided by that of the weight, as in a Prometheus query.
"""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto
from statistics import median_low
from typing import NamedTuple

from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.results.causes import NodeProfile, ServiceProfile
from dkv_harness.runtime.node_names import by_number

POINTS_MAX = 10_000
"""The maximum number of readings that a counter keeps, which covers three hours and takes 240 KB.

When it is reached, every second reading is dropped.
"""


class Quantity(Enum):
    CPU = auto()
    CPU_LIMIT = auto()
    CORE_WAIT = auto()
    THROTTLED = auto()
    QUOTA = auto()
    QUOTA_THROTTLED = auto()
    FSYNC = auto()
    COMMIT = auto()
    ROUND_TRIP = auto()
    LOOP_LAG = auto()
    LOCUST_CPU = auto()
    LOCUST_LATE = auto()
    OTHER_PROGRAMS = auto()
    STOLEN = auto()
    NODE_CORES = auto()
    NODE_CORES_BUSY = auto()
    SERVICE_CPU = auto()
    SERVICE_PROCESS_CPU = auto()
    LINKS_CPU = auto()
    DKV_REQUESTS = auto()


class Reading(NamedTuple):
    """The current value of one resource counter.

    ``node`` is "" for the counters of Locust, of services and of the machine. ``peer`` is the other node of a round
    trip, or the name of a service.
    """

    quantity: Quantity
    total_s: float
    weight: float
    node: str = ""
    peer: str = ""


class _Counter:
    """The growth of one counter since its first reading. An interval in which it was reset adds nothing."""

    def __init__(self) -> None:
        self._times_s = array("d")
        self._totals_s = array("d")
        self._weights = array("d")
        self._last: Reading | None = None
        self._total_s = self._weight = 0.0

    def note(self, now_s: float, reading: Reading) -> None:
        last = self._last
        self._last = reading
        if last and reading.total_s >= last.total_s and reading.weight >= last.weight:
            self._total_s += reading.total_s - last.total_s
            self._weight += reading.weight - last.weight
        for points, value in ((self._times_s, now_s), (self._totals_s, self._total_s), (self._weights, self._weight)):
            points.append(value)
            if len(points) > POINTS_MAX:
                del points[1:-1:2]

    def mean(self, from_s: float, to_s: float) -> float | None:
        weight = self._at(self._weights, to_s) - self._at(self._weights, from_s)
        if weight <= 0:
            return None
        return (self._at(self._totals_s, to_s) - self._at(self._totals_s, from_s)) / weight

    def weight_per_s(self, from_s: float, to_s: float) -> float | None:
        """Return how fast the weight grew while there were readings. For fsyncs, that is their number per second."""
        from_s = max(from_s, self._times_s[0])
        to_s = min(to_s, self._times_s[-1])
        if to_s <= from_s:
            return None
        return round((self._at(self._weights, to_s) - self._at(self._weights, from_s)) / (to_s - from_s), 3)

    def _at(self, points: array[float], time_s: float) -> float:
        """Interpolate between the two readings around a time."""
        times_s = self._times_s
        after = bisect_left(times_s, time_s)
        if after == 0:
            return points[0]
        if after == len(points):
            return points[-1]
        before = after - 1
        share = (time_s - times_s[before]) / (times_s[after] - times_s[before])
        return points[before] + share * (points[after] - points[before])


class Resources:
    """All counters of one test. Times are those of ``shared_clock``."""

    def __init__(self) -> None:
        self._counters: dict[tuple[Quantity, str], defaultdict[str, _Counter]] = {}
        self._memory_bytes: defaultdict[str, BySecond] = defaultdict(BySecond)

    def note(self, now_s: float, readings: Iterable[Reading]) -> None:
        for reading in readings:
            by_peer = self._counters.setdefault((reading.quantity, reading.node), defaultdict(_Counter))
            by_peer[reading.peer].note(now_s, reading)

    def note_memory(self, now_s: float, node: str, resident_bytes: int) -> None:
        self._memory_bytes[node][int(now_s)] = resident_bytes

    @property
    def nodes(self) -> list[str]:
        return sorted({node for _, node in self._counters if node}, key=by_number)

    def mean(self, quantity: Quantity, from_s: float, to_s: float, node: str = "") -> float | None:
        """Return the mean of a quantity over a period, or None if nothing was counted.

        For round trip times, a node has one mean for each peer. The result is then the mean of the slowest peer among
        the fastest peers that complete a majority.
        """
        if (quantity, node) not in self._counters:
            return None
        means = [counter.mean(from_s, to_s) for counter in self._counters[quantity, node].values()]
        known = [mean for mean in means if mean is not None]
        return median_low(known) if known else None

    def of_nodes(self, from_s: float, to_s: float) -> dict[str, NodeProfile]:
        """Return the profile of each node that was seen in a period."""
        nodes = {name: self.of_node(name, from_s, to_s) for name in self.nodes}
        return {name: node for name, node in nodes.items() if node != NodeProfile()}

    def of_services(self, from_s: float, to_s: float) -> dict[str, ServiceProfile]:
        """Return the profile of each service that was seen in a period."""
        profiles = {}
        for name, counter in self._counters.get((Quantity.SERVICE_CPU, ""), {}).items():
            if (cpu := counter.mean(from_s, to_s)) is not None:
                process_cpu = self._counters[Quantity.SERVICE_PROCESS_CPU, ""][name].mean(from_s, to_s) or 0
                profiles[name] = ServiceProfile(round(cpu, 3), round(process_cpu, 3))
        return profiles

    def of_node(self, node: str, from_s: float, to_s: float) -> NodeProfile:
        def mean(quantity: Quantity, factor: float = 1) -> float | None:
            value = self.mean(quantity, from_s, to_s, node)
            return None if value is None else round(factor * value, 3)

        memory_bytes = self._memory_bytes[node].during(range(int(from_s), int(to_s) + 1))
        fsyncs = self._counters.get((Quantity.FSYNC, node))
        return NodeProfile(
            memory_bytes=int(max(memory_bytes)) if memory_bytes else None,
            cpu=mean(Quantity.CPU),
            cpu_limit=mean(Quantity.CPU_LIMIT),
            core_wait=mean(Quantity.CORE_WAIT),
            throttled=at_most_all(mean(Quantity.THROTTLED)),
            quota=mean(Quantity.QUOTA),
            quota_throttled=at_most_all(mean(Quantity.QUOTA_THROTTLED)),
            fsync_ms=mean(Quantity.FSYNC, 1e3),
            fsyncs_per_s=None if fsyncs is None else fsyncs[""].weight_per_s(from_s, to_s),
            commit_ms=mean(Quantity.COMMIT, 1e3),
            round_trip_ms=mean(Quantity.ROUND_TRIP, 1e3),
            loop_lag_ms=mean(Quantity.LOOP_LAG, 1e3),
        )


def at_most_all(share: float | None) -> float | None:
    """Cap the fraction of time for which a process was throttled at 1.

    It can exceed 1 because the kernel sums the throttled time of all cores.
    """
    return share and min(1.0, share)
