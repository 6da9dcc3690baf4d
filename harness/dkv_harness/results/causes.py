"""Where a load test's time went: the measured ``Profile``, and the rule that names a cause from it. Pure.

The rule compares means. It does not break single requests down, so "unclear" is a normal answer.

A process that waits for a core also measures longer fsyncs and round trips: beside six busy loops, an fsync of 0.6 ms
took 8 ms. So the CPU is judged before the disk and the network.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from statistics import median_high

import msgspec

from dkv_harness.results import wording

GENERATOR_SHARE_MAX = 0.8
"""The share of a core that a generator may use. Above it, requests wait in the generator and distort the results."""
MACHINE_SHARE_MAX = 0.85
CORE_WAIT_SHARE_MIN = 0.1
"""A machine is full if its cores are busier than MACHINE_SHARE_MAX, and a process of the test waits for one for
CORE_WAIT_SHARE_MIN of the time. The first share stays below 1, since processes that wait for each other leave gaps.
"""
OTHERS_SHARE_MIN = 0.25
"""The share of all cores from which other programs can distort a test. The counters are exact to about 0.05."""
SATURATED_SHARE_MIN = 0.85
"""A node is saturated if it uses this share of its CPU limit, or of the one core that its event loop can use."""
THROTTLED_SHARE_MIN = 1 / 3
"""A node that is throttled for this share of the time is short of CPU too. Its mean use can be well below its limit,
as when it leads for only a part of the test.
"""
BLOCKED_SHARE_MAX = 0.1
"""The share of the time by which the timers of Locust's event loop may be late. An idle one has about 0.01."""
LATENCY_SHARE_MIN = 1 / 3
DELAY_MS_MIN = 1.0
"""A delay is the cause from this share of the latency, and from this length. The share is below a half because a write
often waits twice: for the running fsync and its own, or for the way to the leader and for the replication.
"""
LONG_DELAY_MS = 50.0
LONG_DELAY_LAGS = 10
"""Waiting for a core cannot explain a delay that is this long, and so many times the lag of the event loops."""


class Limiter(StrEnum):
    """The values of ``cause`` in a manifest."""

    DISK = "disk"
    NETWORK = "network"
    NODE_CPU = "node-cpu"
    LOAD_GENERATOR = "load-generator"
    OTHER_PROGRAMS = "other-programs"
    UNCLEAR = "unclear"


class Diagnosis(msgspec.Struct, frozen=True):
    """A cause, and a sentence with the measurements that point to it."""

    cause: Limiter = Limiter.UNCLEAR
    sentence: str = "no measured quantity stands out"


class NodeProfile(msgspec.Struct, frozen=True, kw_only=True):
    """One node's means. CPU is in cores, waits are shares of the time, and None is a quantity that was not seen."""

    cpu: float | None = None
    cpu_limit: float | None = None
    core_wait: float | None = None
    throttled: float | None = None
    fsync_ms: float | None = None
    commit_ms: float | None = None
    """Only a leader has commits."""
    round_trip_ms: float | None = None
    """To the farthest of the peers that a majority needs."""
    loop_lag_ms: float | None = None

    @property
    def cpu_available(self) -> float:
        return min(self.cpu_limit or 1, 1)

    @property
    def utilization(self) -> float:
        return (self.cpu or 0) / self.cpu_available


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The means of the nodes, of Locust's busiest process and of Locust's machine, over one period of a test."""

    nodes: dict[str, NodeProfile] = {}
    locust_cpu: float = 0.0
    locust_core_wait: float = 0.0
    locust_blocked: float = 0.0
    locust_late_ms: float | None = None
    """How long after its scheduled time a request was sent. A closed loop has no schedule."""
    machine_busy: float = 0.0
    other_programs: float | None = None
    stolen: float | None = None
    """The last three are shares of all cores. ``stolen`` is what a hypervisor gave to other virtual machines."""
    unseen: tuple[str, ...] = ()
    """What could not be measured, and why."""

    @property
    def core_wait(self) -> float:
        """The greatest share of the time that a process waited for a core. Some kernels count throttling as that."""
        waits = [(node.core_wait or 0) - (node.throttled or 0) for node in self.nodes.values()]
        return max([self.locust_core_wait, *waits])

    @property
    def has_waited(self) -> bool:
        """Under a light load, processes seldom want a core. Their wait is then short, but long for their CPU time."""
        return self.core_wait >= CORE_WAIT_SHARE_MIN or self.locust_core_wait > self.locust_cpu / 2

    @property
    def machine_used(self) -> float:
        return self.machine_busy - (self.stolen or 0)


def distortion(profile: Profile) -> str:
    """Return a sentence if other programs took enough CPU to distort the test, or else ""."""
    others = profile.other_programs or 0
    if others >= OTHERS_SHARE_MIN and profile.has_waited:
        waited = f"the test waited for a core {profile.core_wait:.0%} of the time"
        return f"other programs took {others:.0%} of the machine's CPU, and {waited}"
    return ""


def contention(profile: Profile) -> str:
    """Return a sentence if Locust's machine was full, and it is not known whether other programs filled it."""
    is_full = profile.machine_used > MACHINE_SHARE_MAX
    if profile.other_programs is None and is_full and profile.has_waited:
        waited = f"the test waited for a core {profile.core_wait:.0%} of the time"
        return f"the test or other programs kept the machine {profile.machine_used:.0%} busy, and {waited}"
    return ""


def steal(profile: Profile) -> str:
    """Return a sentence if a hypervisor withheld enough CPU to distort the test, or else ""."""
    if (profile.stolen or 0) >= OTHERS_SHARE_MIN:
        return f"the hypervisor withheld {profile.stolen:.0%} of this virtual machine's CPU time (steal)"
    return ""


def diagnose(profile: Profile, *, read_ms: float | None, write_ms: float | None, mean_ms: float | None) -> Diagnosis:
    """Name the cause. ``read_ms`` and ``write_ms`` are median latencies, and ``mean_ms`` is that of all requests."""
    lag_ms = max((node.loop_lag_ms or 0 for node in profile.nodes.values()), default=0)
    long_ms = max(LONG_DELAY_MS, LONG_DELAY_LAGS * lag_ms)
    return (
        _delay(profile, read_ms, write_ms, long_ms)
        or _other_programs(profile)
        or _load_generator(profile, mean_ms)
        or _saturated_node(profile)
        or _throttled_node(profile)
        or _full_machine(profile)
        or _delay(profile, read_ms, write_ms, DELAY_MS_MIN)
        or _hypervisor(profile)
        or Diagnosis()
    )


def _other_programs(profile: Profile) -> Diagnosis | None:
    """They are not the cause if a node still got all the CPU that it can use."""
    if (sentence := distortion(profile)) and not _saturated_node(profile):
        return Diagnosis(Limiter.OTHER_PROGRAMS, sentence)
    return None


def _hypervisor(profile: Profile) -> Diagnosis | None:
    """It is judged last, because steal also counts the time that an idle core takes to wake up."""
    sentence = steal(profile)
    return Diagnosis(Limiter.OTHER_PROGRAMS, sentence) if sentence else None


def _load_generator(profile: Profile, mean_ms: float | None) -> Diagnosis | None:
    """Lateness alone proves nothing: requests are also late while a stalled cluster holds all users."""
    late_ms = profile.locust_late_ms
    is_blocked = profile.locust_blocked > BLOCKED_SHARE_MAX
    if profile.locust_cpu > GENERATOR_SHARE_MAX:
        sentence = f"Locust used {profile.locust_cpu:.0%} of the one core that a process can use"
    elif is_blocked and late_ms and mean_ms and late_ms >= max(DELAY_MS_MIN, LATENCY_SHARE_MIN * mean_ms):
        sentence = f"Locust sent requests late: {wording.duration(late_ms)} of {wording.duration(mean_ms)} on average"
    elif is_blocked and late_ms is None:
        sentence = f"Locust's event loop was blocked {profile.locust_blocked:.0%} of the time"
    else:
        return None
    return Diagnosis(Limiter.LOAD_GENERATOR, sentence)


def busiest_node(profile: Profile) -> tuple[str, NodeProfile]:
    """Return the name and the profile of the node with the least CPU to spare."""
    return max(profile.nodes.items(), key=lambda item: item[1].utilization, default=("", NodeProfile()))


def _saturated_node(profile: Profile) -> Diagnosis | None:
    name, node = busiest_node(profile)
    if node.utilization < SATURATED_SHARE_MIN:
        return None
    return Diagnosis(Limiter.NODE_CPU, f"{name} used {node.cpu:.0%} of a core, and can use {node.cpu_available:.0%}")


def _throttled_node(profile: Profile) -> Diagnosis | None:
    share, name = max(((node.throttled or 0, name) for name, node in profile.nodes.items()), default=(0, ""))
    if share < THROTTLED_SHARE_MIN:
        return None
    return Diagnosis(Limiter.NODE_CPU, f"{name} was throttled by its CPU limit {share:.0%} of the time")


def _full_machine(profile: Profile) -> Diagnosis | None:
    if sentence := contention(profile):
        return Diagnosis(Limiter.UNCLEAR, sentence)
    name, node = busiest_node(profile)
    busy = profile.machine_used
    if busy <= MACHINE_SHARE_MAX or (node.core_wait or 0) < CORE_WAIT_SHARE_MIN:
        return None
    shared = f"the nodes and Locust share cores that were {busy:.0%} busy"
    return Diagnosis(Limiter.NODE_CPU, f"{name} waited for a core {node.core_wait:.0%} of the time: {shared}")


def _delay(profile: Profile, read_ms: float | None, write_ms: float | None, least_ms: float) -> Diagnosis | None:
    """Name the disk or the network, whichever takes longer, if that is ``least_ms`` and much of the latency."""
    nodes = profile.nodes.values()
    leaders = [node for node in nodes if node.commit_ms is not None]
    if leaders:
        round_trip_ms = _common_ms(node.round_trip_ms for node in leaders)
    else:
        round_trip_ms = _typical_ms(node.round_trip_ms for node in nodes)
    delays = [(round_trip_ms, Limiter.NETWORK, "peer round trip")]
    kind = "reads"
    latency_ms = read_ms or 0
    if write_ms and leaders:
        kind = "writes"
        latency_ms = write_ms
        delays.append((_typical_ms(node.fsync_ms for node in nodes), Limiter.DISK, "fsync"))
        delays.append((_common_ms(node.fsync_ms for node in leaders), Limiter.DISK, "fsync"))
    for delay_ms, cause, quantity in sorted(delays, reverse=True):
        is_waited_for = delay_ms < 1.5 * latency_ms  # A stale read, for one, needs no round trip.
        if is_waited_for and delay_ms >= max(least_ms, LATENCY_SHARE_MIN * latency_ms):
            part = "most" if delay_ms > latency_ms / 2 else "much"
            times = f"{wording.duration(delay_ms)} of {wording.duration(latency_ms)}"
            return Diagnosis(cause, f"{kind} spend {part} of their time on the {cause}: {quantity} {times}")
    return None


def _typical_ms(times_ms: Iterable[float | None]) -> float:
    """Return the time within which a majority is done, or 0 if no time is known."""
    return median_high([time_ms for time_ms in times_ms if time_ms is not None] or [0.0])


def _common_ms(times_ms: Iterable[float | None]) -> float:
    """Return the time that all leaders take at least, or 0 if no time is known.

    One that was paused, and so replaced, has counted the pause into its round trips and perhaps into an fsync.
    """
    return min((time_ms for time_ms in times_ms if time_ms is not None), default=0.0)
