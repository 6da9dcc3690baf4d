"""Builds the profile of one window of a test from its counters, and has its cause named. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dkv_harness.load.counters.bottleneck import Cores
from dkv_harness.load.counters.resources import Quantity, Reading, Resources
from dkv_harness.load.counters.window import Window
from dkv_harness.results import causes
from dkv_harness.results.causes import Diagnosis, NodeProfile, Profile
from dkv_harness.runtime.node_names import listed


def of_locust(window: Window) -> Iterator[Reading]:
    """Yield Locust's own counters, for the report's charts. The CPU is the mean of its processes."""
    yield Reading(Quantity.LOCUST_CPU, sum(window.cpu_s.values()), sum(window.observed_s.values()))
    yield Reading(Quantity.LOCUST_LATE, window.late_s, window.late_micros.total())


def profile_of(window: Window, resources: Resources, *, has_cluster: bool = True) -> Profile:
    period_s = window.began_s, window.ended_s
    nodes = {name: resources.of_node(name, *period_s) for name in resources.nodes}
    nodes = {name: node for name, node in nodes.items() if node != NodeProfile()}
    other_programs = resources.mean(Quantity.OTHER_PROGRAMS, *period_s)
    cores = Cores.of(window)
    sent = window.late_micros.total()
    return Profile(
        nodes=nodes,
        locust_cpu=cores.running,
        locust_core_wait=cores.waiting,
        locust_blocked=min(1.0, max(window.blocked_s.values(), default=0) / window.seconds),
        locust_late_ms=1e3 * window.late_s / sent if sent else None,
        machine_busy=cores.machine,
        other_programs=other_programs,
        stolen=resources.mean(Quantity.STOLEN, *period_s),
        unseen=tuple(_unseen(nodes, other_programs)) if has_cluster else (),
    )


def _unseen(nodes: Mapping[str, NodeProfile], other_programs: float | None) -> Iterator[str]:
    need = "which need two readings of dkv's /metrics"
    if not nodes:
        yield f"the nodes' CPU, disks and network, {need}"
    elif unread := [name for name, node in nodes.items() if node.loop_lag_ms is None]:
        yield f"the disk and network of {listed(unread)}, {need}"
    if all(node.core_wait is None for node in nodes.values()):
        yield "core wait, CPU limits and other programs on the nodes' hosts"
    if other_programs is None:
        yield "other programs beside Locust"


def diagnosis_of(window: Window, profile: Profile) -> Diagnosis:
    latencies = window.latencies
    return causes.diagnose(
        profile,
        read_ms=latencies.percentile_ms(50, latencies.reads),
        write_ms=latencies.percentile_ms(50, latencies.writes),
        mean_ms=latencies.mean_ms(),
    )
