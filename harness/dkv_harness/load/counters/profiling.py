"""Builds the resource profile of one measurement window from its counters, and diagnoses its slow requests. Pure."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from dkv_harness.cluster.verbs import repairs
from dkv_harness.load.counters import slow_requests
from dkv_harness.load.counters.bottleneck import Cores
from dkv_harness.load.counters.requirement import Term
from dkv_harness.load.counters.resources import Quantity, Reading, Resources, at_most_all
from dkv_harness.load.counters.window import Window
from dkv_harness.results.causes import Concentration, Diagnosis, Limiter, NodeProfile, Profile
from dkv_harness.results.diagnosis.order import diagnose
from dkv_harness.results.event_result import STALL_MARGIN_MS, EventResult
from dkv_harness.results.request_log import Alike
from dkv_harness.runtime.node_names import listed

RATIO_REQUESTS_MIN = 10
"""With fewer requests in a window, those in flight at its ends would distort the services' requests for each."""


def of_locust(window: Window) -> Iterator[Reading]:
    """Yield the readings of Locust's own resource counters, for the report's charts.

    The CPU time is the mean over all Locust processes.
    """
    yield Reading(Quantity.LOCUST_CPU, sum(window.cpu_s.values()), sum(window.observed_s.values()))
    yield Reading(Quantity.LOCUST_LATE, window.late_s, window.late_micros.total())


def profile_of(window: Window, resources: Resources, *, has_cluster: bool = True) -> Profile:
    period_s = window.began_s, window.ended_s
    nodes = resources.of_nodes(*period_s)
    quota = resources.mean(Quantity.QUOTA, *period_s)
    node_cores = resources.mean(Quantity.NODE_CORES, *period_s)
    other_programs = resources.mean(Quantity.OTHER_PROGRAMS, *period_s)
    cores = Cores.of(window)
    sent = window.late_micros.total()
    return Profile(
        nodes=nodes,
        services=resources.of_services(*period_s),
        links_cpu=resources.mean(Quantity.LINKS_CPU, *period_s),
        locust_cpu=cores.running,
        locust_core_wait=cores.waiting,
        locust_quota=quota and round(quota, 3),
        locust_quota_throttled=at_most_all(resources.mean(Quantity.QUOTA_THROTTLED, *period_s)),
        locust_blocked=min(1.0, max(window.blocked_s.values(), default=0) / window.seconds),
        locust_late_ms=1e3 * window.late_s / sent if sent else None,
        machine_busy=cores.machine,
        other_programs=other_programs,
        stolen=resources.mean(Quantity.STOLEN, *period_s),
        node_cores=round(node_cores) if node_cores else None,
        node_cores_busy=resources.mean(Quantity.NODE_CORES_BUSY, *period_s),
        unseen=tuple(_unseen(nodes, other_programs)) if has_cluster else (),
    )


def dkv_requests_of(window: Window, resources: Resources) -> float | None:
    """Return how many requests the services sent to dkv for each successful request of a window."""
    if window.latencies.successes() < RATIO_REQUESTS_MIN:
        return None
    ratio = resources.mean(Quantity.DKV_REQUESTS, window.began_s, window.ended_s)
    return None if ratio is None else round(ratio, 3)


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


@dataclass(frozen=True, slots=True)
class Evidence:
    """Extra data for diagnosing why requests were slow, in addition to the measurement window and its
    resource profile.
    """

    names: Mapping[str, str] = field(default_factory=dict)
    """The nodes' names by their addresses."""
    rows: Sequence[EventResult] = ()
    """The table of events. Its first row is the quiet window."""
    requests: Callable[[], Iterable[Alike]] = tuple
    resources: Resources = field(default_factory=Resources)
    is_of_service: bool = False


def diagnosis_of(window: Window, profile: Profile, terms: Sequence[Term], level: str, evidence: Evidence) -> Diagnosis:
    """Diagnose the cause of a measurement window's slow requests. ``level`` is the consistency level of the reads.

    If events are to blame, the diagnosis is about the one in which the slow requests are concentrated, so that a short
    failover does not hide a slow disk. If that is a repair, or there is none, it is about the longest stall.
    """
    focus = slow_requests.focus_of(window, terms)
    if focus is None:
        return diagnose(profile, None, mean_ms=None)
    slow = slow_requests.describe(focus, window, level, evidence.names)
    events = [row.window for row in evidence.rows[1:]]
    shares, concentrated = slow_requests.by_event(focus, evidence.requests(), events)

    def diagnosis_in(index: int | None) -> Diagnosis:
        located = slow
        if index is not None:
            event = events[index]
            during = Profile(nodes=evidence.resources.of_nodes(event.from_s, event.to_s or window.ended_s))
            located = replace(slow, node=None, event=Concentration(event.title, shares[index], event.nodes, during))
        return diagnose(profile, located, mean_ms=window.latencies.mean_ms(), rate_per_s=window.rate_per_s)

    found = diagnosis_in(concentrated)
    if concentrated is None:  # Requests that fail at once are an outage, but are not slow.
        is_due_to_stall = found.cause is Limiter.UNCLEAR and not focus.measure and _has_unusual_stall(evidence.rows)
    else:  # A repair's slow requests are mostly the end of its fault's outage.
        is_due_to_stall = repairs.is_repair(events[concentrated].command)
    if not (is_due_to_stall or found.event):
        return found
    longest = _longest_stall(evidence.rows[1:])
    if is_due_to_stall or longest == concentrated:
        return msgspec.structs.replace(diagnosis_in(longest), has_longest_stall=True)
    return found


def _longest_stall(rows: Sequence[EventResult]) -> int:
    """Return the index of the row with the longest stall. Of several endless ones, the earliest is the longest."""
    return max(range(len(rows)), key=lambda index: (rows[index].stall_ms or 0, -rows[index].window.at_s))


def _has_unusual_stall(rows: Sequence[EventResult]) -> bool:
    """Whether an event's stall was clearly longer than that of the quiet window."""
    usual_ms = rows[0].stall_ms if rows else None
    if usual_ms is None:
        return False
    least_ms = max(slow_requests.CONCENTRATION_MIN * usual_ms, usual_ms + STALL_MARGIN_MS)
    return any((row.stall_ms or 0) > least_ms for row in rows[1:])
