"""Determines from the nodes' own request counters whether any client is using a cluster."""

import re
from collections.abc import Mapping

from dkv_harness.cluster.access import observe, security
from dkv_harness.cluster.access.exchange import get_all
from dkv_harness.cluster.configuration.rundir import RunDir

METRIC = "dkv_http_requests_total"
_COUNTER = re.compile(rb"^dkv_http_requests_total\{(.*)\} (\S+)$", re.MULTILINE)
_WATCHERS = re.compile(rb"^dkv_http_watchers [1-9]", re.MULTILINE)
_FOR_DATA = re.compile(rb'route="(/|/v1/(?!shards|tokens)[^"]*)"')


def served_in(metrics: bytes) -> int | None:
    """Return how many data requests a node has answered, from its ``/metrics`` text. None if the counter is missing."""
    if b"dkv_http_requests" not in metrics:
        return None
    return round(sum(float(count) for labels, count in _COUNTER.findall(metrics) if _FOR_DATA.search(labels)))


def served_by_nodes(run_dir: RunDir) -> dict[str, int]:
    """Ask the running nodes of a testbed how many data requests each has answered. Raises HarnessError."""
    counts = {name: served_in(metrics) for name, metrics in _read(run_dir, METRIC).items()}
    return {name: count for name, count in counts.items() if count is not None}


def is_watched(run_dir: RunDir) -> bool:
    """Whether a watch is open at a node. It counts as a request only when it begins or ends. Raises HarnessError."""
    return any(_WATCHERS.search(metrics) for metrics in _read(run_dir, "dkv_http_watchers").values())


def _read(run_dir: RunDir, metric: str) -> dict[str, bytes]:
    processes = observe.processes(run_dir)
    requests = [(processes.member(name).rest, f"/metrics?name%5B%5D={metric}") for name in processes.running]
    replies = get_all(requests, observe.STATUS_S, security.credentials(run_dir))
    return {name: reply.raw for name, reply in zip(processes.running, replies, strict=True) if reply}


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
