"""Tells from the nodes' own counters whether any client uses a cluster. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping

METRIC = "dkv_http_requests_total"
_COUNTER = re.compile(rb"^dkv_http_requests_total\{(.*)\} (\S+)$", re.MULTILINE)
_FOR_DATA = re.compile(rb'route="(/|/v1/(?!shards|tokens)[^"]*)"')


def served_in(metrics: bytes) -> int | None:
    """Return how many requests for data a node has answered, by its ``/metrics``; None if these do not tell."""
    if b"dkv_http_requests" not in metrics:
        return None
    return round(sum(float(count) for labels, count in _COUNTER.findall(metrics) if _FOR_DATA.search(labels)))


class Traffic:
    """Follows ``served_in`` of each node that tells it. ``is_absent`` stays true while none has served a request."""

    def __init__(self, served: Mapping[str, int]) -> None:
        self._served = {**served}
        self.is_absent = bool(served)

    def note(self, served: Mapping[str, int]) -> None:
        """Note newer counts. A node that has restarted counts from 0 again."""
        if any(count not in (0, self._served.get(node)) for node, count in served.items()):
            self.is_absent = False
        self._served |= served
