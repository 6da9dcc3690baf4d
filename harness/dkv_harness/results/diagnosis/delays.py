"""The rules that blame the disk or the network. Each returns a ``Diagnosis``, or None if it does not apply. Pure.

A *delay* is the mean time of an fsync, or of a round trip between nodes. A rule's thresholds stand above it.
"""

from collections.abc import Iterable, Iterator, Sequence
from statistics import median_high

from dkv_harness.results import wording
from dkv_harness.results.causes import (
    Diagnosis,
    Limiter,
    NodeProfile,
    Nodes,
    Profile,
    SlowRequests,
)

LATENCY_SHARE_MIN = 1 / 3
DELAY_MS_MIN = 1.0
"""Thresholds for blaming the latency on the disk or the network.

The mean fsync or round trip time must be at least DELAY_MS_MIN. It must also be at least the fraction LATENCY_SHARE_MIN
of the latency.

That fraction is below a half because a write often waits twice. On the disk, it waits for the fsync in progress and
then for its own. On the network, it travels to the leader and is then replicated.
"""
DELAY_LAGS_MIN = 2
"""A mean fsync or round trip time is blamed only if it is at least this many times the lag of the nodes' event loops.

Otherwise the real cause may be a lack of CPU, which increases both measurements alike.
"""
LATENCY_FACTOR_MAX = 1.5
"""Requests cannot have waited for a delay that is so many times their latency."""


def delay(profile: Profile, slow: SlowRequests, least_ms: float = DELAY_MS_MIN) -> Diagnosis | None:
    """Return a diagnosis that blames the disk or the network, whichever has the longer mean delay, or None.

    The delay must be at least ``least_ms``, and a large part of the slow requests' latency.
    """
    nodes = _nodes_of(profile, slow)
    lag_ms = _typical_ms(each.loop_lag_ms for each in nodes)
    least_ms = max(least_ms, DELAY_LAGS_MIN * lag_ms, LATENCY_SHARE_MIN * slow.latency_ms)
    for delay_ms, cause in sorted(_delays(nodes), reverse=True):
        if cause in slow.waits_for and least_ms <= delay_ms < LATENCY_FACTOR_MAX * slow.latency_ms:
            part = "most" if delay_ms > slow.latency_ms / 2 else "much"
            times = f"{_mean(cause, delay_ms)}, {slow.statistic} {wording.duration(slow.latency_ms)}"
            return Diagnosis(cause, f"{slow.subject} spend {part} of their time on the {cause}: {times}")
    return None


LONG_DELAY_MS = 50.0
LONG_DELAY_LAGS = 10
"""Thresholds for a disk or network delay that is too long to be explained by waiting for a CPU core.

It must be at least LONG_DELAY_MS, and at least LONG_DELAY_LAGS times the lag of the nodes' event loops.
"""


def long_delay(profile: Profile, slow: SlowRequests) -> Diagnosis | None:
    """Name the disk or the network if its delay is too long to come from a shortage of CPU."""
    lag_ms = max((node.loop_lag_ms or 0 for node in profile.nodes.values()), default=0)
    return delay(profile, slow, max(LONG_DELAY_MS, LONG_DELAY_LAGS * lag_ms))


FAULT_DELAY_FACTOR = 10
"""An upper bound for blaming the latency on a known fault that slows the disk or the network.

The mean fsync or round trip time must be less than this many times the latency. It may well exceed the latency: at 20 %
packet loss, it is about 3 times as long.
"""


def active_fault(profile: Profile, slow: SlowRequests) -> Diagnosis | None:
    """Return a diagnosis that blames a known fault of the disk or the network, or None.

    The mean fsync or round trip time must confirm that the fault has an effect. That mean need not be close to the
    requests' latency, because packet loss delays some round trips far more than others.
    """
    slowed = slow.waits_for & {fault.slows for fault in profile.faults}
    nodes = _nodes_of(profile, slow)
    lag_ms = _typical_ms(each.loop_lag_ms for each in nodes)
    least_ms = max(DELAY_MS_MIN, DELAY_LAGS_MIN * lag_ms, min(LONG_DELAY_MS, LATENCY_SHARE_MIN * slow.latency_ms))
    for delay_ms, cause in sorted(_delays(nodes), reverse=True):
        if cause in slowed and least_ms <= delay_ms < FAULT_DELAY_FACTOR * slow.latency_ms:
            return Diagnosis(cause, f"a fault slows the {cause}: {_mean(cause, delay_ms)}, and {slow.took}")
    return None


SLOWER_NODE_FACTOR = 2.5
"""One node's disk or network counts as slow if its delay is at least this many times that of the other nodes."""


def is_slower_than_others(nodes: Nodes, name: str) -> bool:
    """Whether this node's disk or links are far slower than those of the other nodes."""
    node = nodes.get(name, NodeProfile())
    others = [each for other, each in nodes.items() if other != name]
    fsync_ms = _typical_ms(each.fsync_ms for each in others)
    round_trip_ms = _typical_ms(each.round_trip_ms for each in others)
    has_slower_disk = 0 < SLOWER_NODE_FACTOR * fsync_ms < (node.fsync_ms or 0)
    has_slower_links = 0 < SLOWER_NODE_FACTOR * round_trip_ms < (node.round_trip_ms or 0)
    return has_slower_disk or has_slower_links


def _mean(cause: Limiter, delay_ms: float) -> str:
    return f"mean {'fsync' if cause is Limiter.DISK else 'peer round trip'} {wording.duration(delay_ms)}"


def _nodes_of(profile: Profile, slow: SlowRequests) -> list[NodeProfile]:
    node = profile.nodes.get(slow.node.name) if slow.node else None
    return [node] if node else [*profile.nodes.values()]


def _delays(nodes: Sequence[NodeProfile]) -> Iterator[tuple[float, Limiter]]:
    leaders = [node for node in nodes if node.commit_ms is not None]
    if not leaders:
        yield _typical_ms(node.round_trip_ms for node in nodes), Limiter.NETWORK
        return
    yield _common_ms(node.round_trip_ms for node in leaders), Limiter.NETWORK
    yield _common_ms(node.fsync_ms for node in leaders), Limiter.DISK
    yield _typical_ms(node.fsync_ms for node in nodes), Limiter.DISK


def _typical_ms(times_ms: Iterable[float | None]) -> float:
    """Return the upper median of the nodes' times, or 0 if no time is known.

    That is the time within which a majority of the nodes has finished.
    """
    return median_high([time_ms for time_ms in times_ms if time_ms is not None] or [0.0])


def _common_ms(times_ms: Iterable[float | None]) -> float:
    """Return the minimum of the leaders' round trip or fsync times, or 0 if no time is known.

    The minimum is used because a former leader may have been paused. Its measurements would then include the pause.
    """
    return min((time_ms for time_ms in times_ms if time_ms is not None), default=0.0)
