"""Determines from the nodes' own request counters whether any client is using a cluster. No I/O."""

import re
from collections.abc import Mapping

METRIC = "dkv_http_requests_total"
_COUNTER = re.compile(rb"^dkv_http_requests_total\{(.*)\} (\S+)$", re.MULTILINE)
_FOR_DATA = re.compile(rb'route="(/|/v1/(?!shards|tokens)[^"]*)"')


def served_in(metrics: bytes) -> int | None:
    """Return how many data requests a node has answered, from its ``/metrics`` text. None if the counter is missing."""
    if b"dkv_http_requests" not in metrics:
        return None
    return round(sum(float(count) for labels, count in _COUNTER.findall(metrics) if _FOR_DATA.search(labels)))


class Traffic:
    """Tracks the nodes' counts of served requests (from ``served_in``) to detect whether the cluster gets any traffic.

    ``is_absent`` stays true as long as no node has served a request.
    """

    def __init__(self, served: Mapping[str, int]) -> None:
        self._served = {**served}
        self.is_absent = bool(served)

    def note(self, served: Mapping[str, int]) -> None:
        """Record the latest number of served requests for each node. A node that has restarted counts from 0 again."""
        if any(count not in (0, self._served.get(node)) for node, count in served.items()):
            self.is_absent = False
        self._served |= served
