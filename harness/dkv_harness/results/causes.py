"""Where a load test's time went: the measured ``Profile``, and the rule that names a cause from it. Pure.

The rule explains ``SlowRequests``: those that missed the requirement, or else those with most of the waiting time. It
compares their latency with means, and does not break single requests down, so "unclear" is a normal answer.

A process that waits for a core also measures longer fsyncs and round trips: beside six busy loops, an fsync of 0.6 ms
took 8 ms. So the CPU is judged before the disk and the network.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median_high

import msgspec

from dkv.notation import counted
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
TAIL_THROTTLED_SHARE_MIN = 0.02
TAIL_THROTTLED_MS_MAX = 300.0
"""Less throttling can explain a tail that is about as rare as it, and no longer than three periods of a quota."""
QUOTA_THROTTLED_SHARE_MIN = 0.1
QUOTA_USED_SHARE_MIN = 0.6
"""A container's quota is the cause if it stopped the test's processes for the first share of the time, and if they used
the second share of it. Otherwise other programs in the container may have used it up.
"""
REQUEST_CPU_MS_MIN = 5.0
WORKING_SHARE_MIN = 0.15
"""A node's CPU time per request counts from this length, and from this share of a core, far above an idle node's."""
BLOCKED_SHARE_MAX = 0.1
"""The share of the time by which the timers of Locust's event loop may be late. An idle one has about 0.01."""
LATENCY_SHARE_MIN = 1 / 3
DELAY_MS_MIN = 1.0
"""A delay is the cause from this share of the latency, and from this length. The share is below a half because a write
often waits twice: for the running fsync and its own, or for the way to the leader and for the replication.
"""
DELAY_LAGS_MIN = 2
"""A delay must also be so many times the lag of the event loops. A node that is short of CPU inflates both alike."""
SLOWER_NODE_FACTOR = 2.5
"""A node's disk or network is slow by itself if it takes so many times as long as those of the other nodes."""
FAULT_DELAY_FACTOR = 10
"""Under a fault, a mean delay explains a latency unless it is so many times as long. At 20 % loss it is about 3."""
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
    requests: str = ""
    """The requests that it is about: "reads", "writes", or a name of the requirement."""
    measure: str = ""
    """What they missed, such as "p99"; "" if they are those with most of the waiting time."""
    node: str = ""
    event: str = ""
    """The node and the event in which the slow requests are concentrated, if there is one."""


class NodeProfile(msgspec.Struct, frozen=True, kw_only=True):
    """One node's means. CPU is in cores, waits are shares of the time, and None is a quantity that was not seen."""

    cpu: float | None = None
    cpu_limit: float | None = None
    core_wait: float | None = None
    throttled: float | None = None
    """By ``--cpu`` or ``slow-cpu``."""
    quota: float | None = None
    quota_throttled: float | None = None
    """The CPU quota of the node's container, which other processes may share, and how often it was used up."""
    fsync_ms: float | None = None
    commit_ms: float | None = None
    """Only a leader has commits."""
    round_trip_ms: float | None = None
    """To the farthest of the peers that a majority needs."""
    loop_lag_ms: float | None = None
    memory_bytes: int | None = None
    """The peak of its resident memory, which is read about once per second."""

    @property
    def cpu_available(self) -> float:
        return min(self.cpu_limit or 1, 1)

    @property
    def utilization(self) -> float:
        return (self.cpu or 0) / self.cpu_available


Nodes = Mapping[str, NodeProfile]


class Fault(msgspec.Struct, frozen=True):
    """A fault that was active before the test began. ``slows`` is the disk or the network, if it slows one of them."""

    sentence: str
    slows: Limiter | None = None


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The means of the nodes, of Locust's busiest process and of Locust's machine, over one period of a test."""

    nodes: dict[str, NodeProfile] = {}
    locust_cpu: float = 0.0
    locust_core_wait: float = 0.0
    locust_quota: float | None = None
    locust_quota_throttled: float | None = None
    locust_blocked: float = 0.0
    locust_late_ms: float | None = None
    """How long after its scheduled time a request was sent. A closed loop has no schedule."""
    machine_busy: float = 0.0
    other_programs: float | None = None
    stolen: float | None = None
    """The last three are shares of all cores. ``stolen`` is what a hypervisor gave to other virtual machines."""
    node_cores: int | None = None
    node_cores_busy: float | None = None
    """The number of cores on which the nodes may run, and the share of the time for which those were busy."""
    unseen: tuple[str, ...] = ()
    """What could not be measured, and why."""
    faults: tuple[Fault, ...] = ()

    @property
    def core_wait(self) -> float:
        """The greatest share of the time that a process waited for a core. Some kernels count throttling as that."""
        waits = [(node.core_wait or 0) - (node.quota_throttled or 0) for node in self.nodes.values()]
        return max([0, self.locust_core_wait - (self.locust_quota_throttled or 0), *waits])

    @property
    def has_waited(self) -> bool:
        """Under a light load, processes seldom want a core. Their wait is then short, but long for their CPU time."""
        return self.core_wait >= CORE_WAIT_SHARE_MIN or self.locust_core_wait > self.locust_cpu / 2

    @property
    def machine_used(self) -> float:
        return self.machine_busy - (self.stolen or 0)


@dataclass(frozen=True, slots=True)
class Concentration:
    """A node or an event that has ``share`` of the slow requests, which is far more than its share of all."""

    name: str
    share: float
    nodes: tuple[str, ...] = ()
    profile: Profile | None = None
    """An event has the nodes that it acted on, and the profile of its window."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowRequests:
    """The requests to explain. ``requests`` and ``measure`` are as in ``Diagnosis``."""

    requests: str
    measure: str = ""
    latency_ms: float
    """Their percentile or maximum, as ``measure`` says. Otherwise the latency that halves their waiting time."""
    from_ms: float = 0.0
    """The latency from which a request counts as slow."""
    share: float = 1.0
    """Their share of all requests of their type."""
    waits_for: frozenset[Limiter] = frozenset()
    """Which of the disk and the network they are known to wait for."""
    answered_by: frozenset[str] = frozenset()
    """The nodes that answered many of them; empty if that is unknown."""
    node: Concentration | None = None
    event: Concentration | None = None

    @property
    def subject(self) -> str:
        if self.measure.startswith("p"):
            return f"{self.requests} at {self.measure}"
        return self.requests if self.share > 1 / 2 else f"slow {self.requests}"

    @property
    def statistic(self) -> str:
        """The name of ``latency_ms``."""
        is_percentile = self.measure.startswith("p") or self.measure == "max"
        return f"{self.measure if is_percentile else 'time-weighted median'} latency"

    @property
    def took(self) -> str:
        return f"{self.requests} had a {self.statistic} of {wording.duration(self.latency_ms)}"

    @property
    def population(self) -> str:
        """The requests of which a ``Concentration`` has a share."""
        return f"the {self.requests} of {wording.duration(self.from_ms)} or more"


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


def diagnose(profile: Profile, slow: SlowRequests | None, *, mean_ms: float | None, rate_per_s: float = 0) -> Diagnosis:
    """Name the cause, and where and when. ``mean_ms`` and ``rate_per_s`` are those of all requests."""
    if slow is None:  # No request has a latency, but the CPU may still tell why.
        return _in_whole_test(profile, SlowRequests(requests="", latency_ms=0), None, 0) or Diagnosis()
    found = _in_event(slow, slow.event) if slow.event else _in_whole_test(profile, slow, mean_ms, rate_per_s)
    if found is None:
        is_located = slow.event or slow.node
        found = Diagnosis(sentence=slow.took if is_located else f"{slow.took}, and no measured quantity stands out")
    if profile.faults:
        faults = counted(len(profile.faults), "fault")
        found = Diagnosis(found.cause, f"{found.sentence}; {faults} active from the start")
    found = msgspec.structs.replace(found, requests=slow.requests, measure=slow.measure)
    if event := slow.event:
        sentence = f"{found.sentence}; {event.share:.0%} of {slow.population} came with the event {event.name}"
        node = event.nodes[0] if len(event.nodes) == 1 else ""
        return msgspec.structs.replace(found, sentence=sentence, node=node, event=event.name)
    if slow.node:
        sentence = f"{found.sentence}; {slow.node.name} answered {slow.node.share:.0%} of {slow.population}"
        return msgspec.structs.replace(found, sentence=sentence, node=slow.node.name)
    return found


def _in_event(slow: SlowRequests, event: Concentration) -> Diagnosis | None:
    """Look only at what an event does directly. A failover fills the machine too, but that is its effect."""
    if event.profile is None:
        return None
    harmed = {name: node for name, node in event.profile.nodes.items() if name in event.nodes}
    return _throttled_node(harmed, THROTTLED_SHARE_MIN) or _delay(event.profile, slow, DELAY_MS_MIN)


def _in_whole_test(profile: Profile, slow: SlowRequests, mean_ms: float | None, rate_per_s: float) -> Diagnosis | None:
    lag_ms = max((node.loop_lag_ms or 0 for node in profile.nodes.values()), default=0)
    long_ms = max(LONG_DELAY_MS, LONG_DELAY_LAGS * lag_ms)
    needed = _needed_nodes(profile, slow)
    return (
        _delay(profile, slow, long_ms)
        or _active_fault(profile, slow)
        or _quota(profile, QUOTA_THROTTLED_SHARE_MIN)
        or _other_programs(profile, needed)
        or _load_generator(profile, mean_ms)
        or _saturated_node(needed)
        or _throttled_node(needed, THROTTLED_SHARE_MIN)
        or _too_few_cores(profile, slow)
        or _delay(profile, slow, DELAY_MS_MIN)
        or _throttled_tail(profile, needed, slow)
        or _costly_requests(needed, slow, rate_per_s)
        or _hypervisor(profile)
    )


def _needed_nodes(profile: Profile, slow: SlowRequests) -> Nodes:
    """Return the nodes for which the slow requests wait: those that answered, the leaders, and a majority's slowest."""
    if not slow.answered_by:
        return profile.nodes
    names = set(slow.answered_by)
    if slow.waits_for and not slow.node:
        names |= {name for name, node in profile.nodes.items() if node.commit_ms is not None}
        fastest_first = sorted(profile.nodes, key=lambda name: profile.nodes[name].throttled or 0)
        names.update(fastest_first[: len(fastest_first) // 2 + 1])
    return {name: node for name, node in profile.nodes.items() if name in names}


def _quota(profile: Profile, least_share: float) -> Diagnosis | None:
    """Name a container's quota: as the nodes' CPU if they are in it, and else as the load generator."""
    confined = [node for node in profile.nodes.values() if (node.quota_throttled or 0) >= least_share]
    is_locust_confined = (profile.locust_quota_throttled or 0) >= least_share
    used = sum(node.cpu or 0 for node in confined) + (profile.locust_cpu if is_locust_confined else 0)
    if confined:
        cause, whose = Limiter.NODE_CPU, "the nodes'"
        quota, throttled = confined[0].quota or 0, confined[0].quota_throttled
    elif is_locust_confined:
        cause, whose = Limiter.LOAD_GENERATOR, "Locust's"
        quota, throttled = profile.locust_quota or 0, profile.locust_quota_throttled
    else:
        return None
    if used < QUOTA_USED_SHARE_MIN * quota:
        return None
    sentence = f"{whose} container was throttled {throttled:.0%} of the time by its CPU quota of {quota:g} cores"
    return Diagnosis(cause, sentence)


def _other_programs(profile: Profile, nodes: Nodes) -> Diagnosis | None:
    """They are not the cause if a node still got all the CPU that it can use."""
    is_limited = _saturated_node(nodes) or _throttled_node(nodes, THROTTLED_SHARE_MIN)
    if (sentence := distortion(profile)) and not is_limited:
        return Diagnosis(Limiter.OTHER_PROGRAMS, sentence)
    return None


def _hypervisor(profile: Profile) -> Diagnosis | None:
    """It is judged last, because steal also counts the time that an idle core takes to wake up."""
    sentence = steal(profile)
    return Diagnosis(Limiter.OTHER_PROGRAMS, sentence) if sentence else None


def _load_generator(profile: Profile, mean_ms: float | None) -> Diagnosis | None:
    """Lateness alone proves nothing: requests are also late while a stalled cluster holds all users.

    Nor does a blocked event loop, if other programs kept Locust from a core.
    """
    late_ms = profile.locust_late_ms
    is_blocked = profile.locust_blocked > BLOCKED_SHARE_MAX and not distortion(profile)
    if profile.locust_cpu > GENERATOR_SHARE_MAX:
        sentence = f"Locust used {profile.locust_cpu:.0%} of the one core that a process can use"
    elif is_blocked and late_ms and mean_ms and late_ms >= max(DELAY_MS_MIN, LATENCY_SHARE_MIN * mean_ms):
        sentence = f"Locust sent requests late: {wording.duration(late_ms)} of {wording.duration(mean_ms)} on average"
    elif is_blocked and late_ms is None:
        sentence = f"Locust's event loop was blocked {profile.locust_blocked:.0%} of the time"
    else:
        return None
    return Diagnosis(Limiter.LOAD_GENERATOR, sentence)


def highest(nodes: Nodes, quantity: str) -> tuple[float, str] | None:
    """Return the highest value of a field such as ``cpu`` with the name of its node, or None if it was never seen."""
    values = {name: getattr(node, quantity) for name, node in nodes.items()}
    return max(((value, name) for name, value in values.items() if value is not None), default=None)


def busiest_node(nodes: Nodes) -> tuple[str, NodeProfile]:
    """Return the name and the profile of the node with the least CPU to spare."""
    return max(nodes.items(), key=lambda item: item[1].utilization, default=("", NodeProfile()))


def _saturated_node(nodes: Nodes) -> Diagnosis | None:
    name, node = busiest_node(nodes)
    if node.utilization < SATURATED_SHARE_MIN:
        return None
    return Diagnosis(Limiter.NODE_CPU, f"{name} used {node.cpu:.0%} of a core, and can use {node.cpu_available:.0%}")


def _throttled_node(nodes: Nodes, least_share: float) -> Diagnosis | None:
    share, name = max(((node.throttled or 0, name) for name, node in nodes.items()), default=(0, ""))
    if share < least_share:
        return None
    by = "its CPU limit" if nodes[name].cpu_limit else "slow-cpu"
    return Diagnosis(Limiter.NODE_CPU, f"{name} was throttled by {by} {share:.0%} of the time")


def _throttled_tail(profile: Profile, nodes: Nodes, slow: SlowRequests) -> Diagnosis | None:
    if slow.latency_ms > TAIL_THROTTLED_MS_MAX:
        return None
    least_share = max(TAIL_THROTTLED_SHARE_MIN, slow.share / 2)
    return _quota(profile, least_share) or _throttled_node(nodes, least_share)


def _costly_requests(nodes: Nodes, slow: SlowRequests, rate_per_s: float) -> Diagnosis | None:
    """Large requests can be slow for their own CPU time, on a node that is far from saturated."""
    name, node = busiest_node(nodes)
    if not (rate_per_s and slow.answered_by and node.cpu and node.cpu >= WORKING_SHARE_MIN):
        return None
    request_ms = 1e3 * node.cpu / rate_per_s
    if not max(REQUEST_CPU_MS_MIN, LATENCY_SHARE_MIN * slow.latency_ms) <= request_ms <= slow.latency_ms:
        return None
    return Diagnosis(
        Limiter.NODE_CPU, f"{slow.took}, and {name} used {wording.duration(request_ms)} of CPU time per request"
    )


def _too_few_cores(profile: Profile, slow: SlowRequests) -> Diagnosis | None:
    """Waiting for a core delays all nodes alike, so it does not explain one node with a far slower disk or network."""
    if slow.node and _is_slower_than_others(profile.nodes, slow.node.name):
        return None
    return _full_machine(profile) or _shared_cores(profile)


def _is_slower_than_others(nodes: Nodes, name: str) -> bool:
    node = nodes.get(name, NodeProfile())
    others = [each for other, each in nodes.items() if other != name]
    fsync_ms = _typical_ms(each.fsync_ms for each in others)
    round_trip_ms = _typical_ms(each.round_trip_ms for each in others)
    has_slower_disk = 0 < SLOWER_NODE_FACTOR * fsync_ms < (node.fsync_ms or 0)
    has_slower_links = 0 < SLOWER_NODE_FACTOR * round_trip_ms < (node.round_trip_ms or 0)
    return has_slower_disk or has_slower_links


def _shared_cores(profile: Profile) -> Diagnosis | None:
    """The nodes may be confined to some cores, which are then full on a machine that is not."""
    name, node = busiest_node(profile.nodes)
    busy = profile.node_cores_busy or 0
    if busy <= MACHINE_SHARE_MAX or (node.core_wait or 0) < CORE_WAIT_SHARE_MIN:
        return None
    shared = f"the nodes share {counted(profile.node_cores or 0, 'core')}, {busy:.0%} busy"
    return Diagnosis(Limiter.NODE_CPU, f"{name} waited for a core {node.core_wait:.0%} of the time: {shared}")


def _full_machine(profile: Profile) -> Diagnosis | None:
    if sentence := contention(profile):
        return Diagnosis(Limiter.UNCLEAR, sentence)
    name, node = busiest_node(profile.nodes)
    busy = profile.machine_used
    if busy <= MACHINE_SHARE_MAX or (node.core_wait or 0) < CORE_WAIT_SHARE_MIN:
        return None
    shared = f"the nodes and Locust share cores that were {busy:.0%} busy"
    return Diagnosis(Limiter.NODE_CPU, f"{name} waited for a core {node.core_wait:.0%} of the time: {shared}")


def _delay(profile: Profile, slow: SlowRequests, least_ms: float) -> Diagnosis | None:
    """Name the disk or the network, whichever takes longer, if that is ``least_ms`` and much of the latency."""
    nodes = _nodes_of(profile, slow)
    lag_ms = _typical_ms(each.loop_lag_ms for each in nodes)
    least_ms = max(least_ms, DELAY_LAGS_MIN * lag_ms, LATENCY_SHARE_MIN * slow.latency_ms)
    for delay_ms, cause in sorted(_delays(nodes), reverse=True):
        if cause in slow.waits_for and least_ms <= delay_ms < 1.5 * slow.latency_ms:
            part = "most" if delay_ms > slow.latency_ms / 2 else "much"
            times = f"{_mean(cause, delay_ms)}, {slow.statistic} {wording.duration(slow.latency_ms)}"
            return Diagnosis(cause, f"{slow.subject} spend {part} of their time on the {cause}: {times}")
    return None


def _active_fault(profile: Profile, slow: SlowRequests) -> Diagnosis | None:
    """Name the disk or the network if a fault is known to slow it, and if that shows in its mean.

    Lost messages delay some round trips by far more than others, so that mean need not be close to the latency.
    """
    slowed = slow.waits_for & {fault.slows for fault in profile.faults}
    nodes = _nodes_of(profile, slow)
    lag_ms = _typical_ms(each.loop_lag_ms for each in nodes)
    least_ms = max(DELAY_MS_MIN, DELAY_LAGS_MIN * lag_ms, min(LONG_DELAY_MS, LATENCY_SHARE_MIN * slow.latency_ms))
    for delay_ms, cause in sorted(_delays(nodes), reverse=True):
        if cause in slowed and least_ms <= delay_ms < FAULT_DELAY_FACTOR * slow.latency_ms:
            return Diagnosis(cause, f"a fault slows the {cause}: {_mean(cause, delay_ms)}, and {slow.took}")
    return None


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
    """Return the time within which a majority is done, or 0 if no time is known."""
    return median_high([time_ms for time_ms in times_ms if time_ms is not None] or [0.0])


def _common_ms(times_ms: Iterable[float | None]) -> float:
    """Return the time that all leaders take at least, or 0 if no time is known.

    One that was paused, and so replaced, has counted the pause into its round trips and perhaps into an fsync.
    """
    return min((time_ms for time_ms in times_ms if time_ms is not None), default=0.0)
