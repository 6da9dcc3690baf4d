"""Reads the resource usage of nodes and other programs from the operating system and the nodes' ``/metrics``."""

import math
import os
import re
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any
from urllib.parse import urlencode

import psutil

from dkv.protocol.addresses import host_in, is_loopback
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes import control_groups
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.errors import HarnessError
from dkv_harness.load.cluster.service_usage import ServiceUsage
from dkv_harness.load.counters.resources import Quantity, Reading
from dkv_harness.load.counters.timeline import Usage
from dkv_harness.runtime import linux

HISTOGRAMS = {
    "dkv_disk_fsync_duration_seconds": Quantity.FSYNC,
    "dkv_raft_commit_duration_seconds": Quantity.COMMIT,
    "dkv_network_peer_round_trip_time_seconds": Quantity.ROUND_TRIP,
    "dkv_eventloop_lag_seconds": Quantity.LOOP_LAG,
}
PROCESS_METRICS = ("process_cpu_seconds_total", "process_resident_memory_bytes")
WATCHERS = "dkv_http_watchers"
_WATCHERS = re.compile(rf"^{WATCHERS} (\d+)".encode(), re.MULTILINE)
_SAMPLE = re.compile(
    rf"\n(process_\w+|(?:{'|'.join(HISTOGRAMS)})_(?:sum|count))(\{{.*\}})? (\d+(?:\.\d+)?(?:e[+-]\d\d)?)(?=\n)"
)
"""Matches only the needed lines of a ``/metrics`` response.

A full parser would block Locust's users for several milliseconds.
"""
PROCESSES_MAX = 256
"""An upper bound on the number of nodes, Locust workers and helper processes that a test runs on one machine."""


@dataclass(slots=True)
class Used:
    """One reading of resource usage: the CPU time and memory of some nodes, and other counters."""

    nodes: dict[str, Usage] = field(default_factory=dict)
    readings: list[Reading] = field(default_factory=list)


def metrics_path(*names: str) -> str:
    """Return the URL path that requests only these metrics. Nodes of dkv 0.13 or older return all metrics anyway."""
    return "/metrics?" + urlencode([("name[]", name) for name in names])


def in_metrics(node: str, body: bytes) -> Used:
    """Parse a node's resource usage from the body of its ``/metrics``. Any other body gives an empty result. Pure."""
    text = body.decode(errors="replace")
    samples = {(name, labels): float(value) for name, labels, value in _SAMPLE.findall(f"\n{text}\n")}
    used = Used()
    with suppress(KeyError):
        memory_bytes = int(samples["process_resident_memory_bytes", ""])
        used.nodes[node] = Usage(samples["process_cpu_seconds_total", ""], memory_bytes)
    for (name, labels), total_s in samples.items():
        histogram = name.removesuffix("_sum")
        if histogram in HISTOGRAMS:
            count = samples.get((f"{histogram}_count", labels), 0)
            used.readings.append(Reading(HISTOGRAMS[histogram], total_s, count, node, labels))
    return used


def watchers_in(metrics: bytes) -> int | None:
    """Return the number of open watches in a node's ``/metrics`` response, or None if it is missing. Pure."""
    found = _WATCHERS.search(metrics)
    return int(found[1]) if found else None


def is_on_this_machine(address: str) -> bool:
    """Whether a node's ``address`` refers to this machine. No DNS lookup is made, so an alias may be missed."""
    host = host_in(address)
    own = {each.address for interface in psutil.net_if_addrs().values() for each in interface}
    return is_loopback(host) or host in own or host == socket.gethostname()


def cpu_limiter(run_dir: RunDir) -> str:
    """Return the mechanism by which the testbed limits a node's CPU, or "" if its supervisor does not report one."""
    try:
        return str(ask(run_dir, "state").get("cpu_limiter", ""))
    except HarnessError:
        return ""


class Machine:
    """Reads resource usage from the operating system. This costs the nodes nothing, and works while a node is paused.

    It also measures the CPU time of *other programs*, meaning all processes except Locust, the cluster and its
    services. That time is computed as the machine's total minus the test's own, so it includes processes that are
    invisible inside a container.

    Pass ``knows_all=False`` if the test has more processes on this machine that this class cannot identify. Other
    programs are then not measured. ``answered`` returns how many of the test's requests have succeeded so far.
    """

    def __init__(self, run_dir: RunDir | None, *, knows_all: bool, answered: Callable[[], int] = int) -> None:
        self._services = ServiceUsage(run_dir, answered) if run_dir else None
        self._run_dir = run_dir
        self._knows_all = knows_all
        self._has_quota = lru_cache(PROCESSES_MAX)(lambda pid: control_groups.quota_of(pid) is not None)
        self._parents: dict[int, int] = {}
        self._process = lru_cache(PROCESSES_MAX)(psutil.Process)  # Creating one costs as much as reading it.
        self._cores: set[int] = set()
        self._roots: set[int] = set()
        self._counted_from_s = 0.0
        self._others_s = -math.inf

    def read(self) -> Used:
        """Return the resource counters that can be read now, and skip the others.

        A read can fail because the supervisor has exited, or because Locust's users have used up all file descriptors.
        """
        used = Used()
        roots = {os.getpid()}
        with suppress(HarnessError, OSError):
            if self._run_dir and self._services:
                state = ask(self._run_dir, "state")
                roots.add(state["pid"])
                running = [node for node in state["nodes"] if node["running"]]
                for node in running:
                    self._read_node(node, used)
                used.readings += _read_node_cores([node["pid"] for node in running])
                used.readings += self._services.read(state, lambda pid: self._with_descendants({pid}))
            if self._knows_all:
                used.readings += self._read_others(roots)
            used.readings += self._read_quota(os.getpid(), "")
        return used

    def _read_quota(self, pid: int, node: str) -> Iterator[Reading]:
        if self._has_quota(pid) and (quota := control_groups.quota_of(pid)):
            now_s = time.monotonic()
            yield Reading(Quantity.QUOTA, quota.share * now_s, now_s, node)
            yield Reading(Quantity.QUOTA_THROTTLED, quota.throttled_s, now_s, node)

    def _read_others(self, roots: set[int]) -> Iterator[Reading]:
        """Reset the counter under a new supervisor. The CPU time of the old one's nodes would else count as others'."""
        if not self._cores:
            self._cores = set().union(*map(linux.allowed_processors, roots))
        own_s = sum(map(self._cpu_with_ended_children_s, self._with_descendants(roots)))
        cores = _times_of(self._cores)
        others_s = _busy_s(cores) - own_s
        now_s = time.monotonic()
        if self._roots and roots != self._roots:
            self._counted_from_s = now_s
            self._others_s = -math.inf
        self._roots = roots
        # The kernel samples the machine's time by ticks, so the difference can fall a little, which is no reset.
        self._others_s = max(self._others_s, others_s)
        yield Reading(Quantity.OTHER_PROGRAMS, self._others_s, len(cores) * (now_s - self._counted_from_s))
        yield Reading(Quantity.STOLEN, sum(getattr(times, "steal", 0) for times in cores), len(cores) * now_s)

    def _with_descendants(self, roots: set[int]) -> set[int]:
        """Return the process ids in ``roots`` and those of all their descendants.

        Parents are cached, so only new processes are read. psutil's ``children`` would read every process on each call.
        """
        known = self._parents
        self._parents = {}
        for pid in psutil.pids():
            with suppress(psutil.Error):
                self._parents[pid] = known[pid] if pid in known else psutil.Process(pid).ppid()
        found = set(roots)
        while children := {pid for pid, parent in self._parents.items() if parent in found} - found:
            found |= children
        return found

    def _cpu_with_ended_children_s(self, pid: int) -> float:
        try:
            times = self._process(pid).cpu_times()
        except psutil.Error:
            return 0.0
        return times.user + times.system + times.children_user + times.children_system

    def _read_node(self, node: Mapping[str, Any], used: Used) -> None:
        """Add one node's CPU time, memory and CPU throttling to ``used``. ``node`` is the supervisor's record of it.

        Two things can throttle a node: the supervisor's CPU limit, and the quota of a cgroup, as in a container.
        """
        name = node["name"]
        pid = node["pid"]
        try:
            process = self._process(pid)
            times = process.cpu_times()
            resident_bytes = process.memory_info().rss
        except psutil.Error:
            return
        if not resident_bytes:  # It is exiting.
            return
        now_s = time.monotonic()
        used.nodes[name] = Usage(times.user + times.system, resident_bytes)
        if wait_s := linux.processor_wait_s(pid):
            used.readings.append(Reading(Quantity.CORE_WAIT, wait_s, now_s, name))
        if limit := node.get("cpu_limit"):
            used.readings.append(Reading(Quantity.CPU_LIMIT, limit * now_s, now_s, name))
        throttled_s = node.get("throttled_s", 0)
        if limit or throttled_s:
            used.readings.append(Reading(Quantity.THROTTLED, throttled_s, now_s, name))
        used.readings += self._read_quota(pid, name)


def _read_node_cores(pids: Iterable[int]) -> Iterator[Reading]:
    """Yield readings of the number of CPU cores on which the nodes may run, and of how busy those cores are."""
    allowed: set[int] = set()
    for pid in pids:
        with suppress(OSError):  # It has ended.
            allowed |= linux.allowed_processors(pid)
    if cores := _times_of(allowed):
        now_s = time.monotonic()
        yield Reading(Quantity.NODE_CORES, len(cores) * now_s, now_s)
        interrupts_s = sum(getattr(times, "softirq", 0) for times in cores)  # Loopback traffic is handled there.
        yield Reading(Quantity.NODE_CORES_BUSY, (_busy_s(cores) + interrupts_s) / len(cores), now_s)


def _times_of(cores: Collection[int]) -> list[Any]:
    return [times for number, times in enumerate(psutil.cpu_times(percpu=True)) if number in cores]


def _busy_s(cores: Iterable[Any]) -> float:
    return float(sum(times.user + times.nice + times.system for times in cores))
