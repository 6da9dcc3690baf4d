"""Counts the latencies of dkv's users by the node that answered. Pure."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from dkv_harness.load.counters.latency import coarser, rounded
from dkv_harness.results.record import NodeRequests, Requests
from dkv_harness.results.request_log import Route
from dkv_harness.runtime.node_names import by_number

BITS = 8
"""The number of leading bits to which a latency is rounded.

The error is at most 0.4 %, and the rounding keeps the workers' reports small.
"""


class LatenciesByNode:
    """Latency histograms of successful requests, in µs: one for each pair of node address and route."""

    def __init__(self) -> None:
        self._micros: defaultdict[tuple[str, Route], Counter[int]] = defaultdict(Counter)

    def answered(self, address: str, route: Route, seconds: float) -> None:
        self._micros[address, route][rounded(round(seconds * 1e6), BITS)] += 1

    def add_successes(self, address: str, route: Route, micros: Mapping[int, int]) -> None:
        coarser(micros, BITS, self._micros[address, route])

    def encode(self) -> list[Any]:
        """Return the counts as plain values, for the master's ``add``."""
        return [(address, *route, [*counts.items()]) for (address, route), counts in self._micros.items()]

    def add(self, encoded: Iterable[Sequence[Any]]) -> None:
        for address, name, method, counts in encoded:
            self._micros[address, (name, method)].update(dict(counts))

    def times(self, routes: Collection[Route], names: Mapping[str, str]) -> dict[str, Counter[int]]:
        """Return a latency histogram for each node, over the requests of ``routes``.

        The keys are node names where ``names`` (address to name) has them, and otherwise addresses.
        """
        found: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for (address, route), counts in self._micros.items():
            if route in routes:
                found[names.get(address, address)].update(counts)
        return dict(found)

    def record(self, seconds: float, names: Mapping[str, str], reading: set[Route]) -> dict[str, NodeRequests]:
        """Return each node's read and write statistics in the format of the test's saved result.

        ``seconds`` is the length of the measured interval, and ``reading`` has the routes of the reads.
        """
        reads = self.times(reading, names)
        writes = self.times({route for _, route in self._micros} - reading, names)

        def requests(times: Mapping[int, int]) -> Requests:
            count = sum(times.values())
            return Requests(succeeded=count, rate_per_s=count / seconds, answers_us=dict(sorted(times.items())))

        nodes = sorted({*reads, *writes}, key=by_number)
        return {node: NodeRequests(requests(reads.get(node, {})), requests(writes.get(node, {}))) for node in nodes}
