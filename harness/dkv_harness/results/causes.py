"""Where a load test's time went: the measured ``Profile``, and the ``Diagnosis`` that names a cause. Pure.

The package ``diagnosis`` has the rules that lead from one to the other. This module also tells from a profile whether
other programs distorted the test.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

import msgspec

from dkv_harness.results import wording

GENERATOR_SHARE_MAX = 0.8
"""The share of a core that a generator may use. Above it, requests wait in the generator and distort the results."""
MACHINE_SHARE_MAX = 0.85
CORE_WAIT_SHARE_MIN = 0.1
"""Thresholds for deciding that a machine has no CPU to spare.

Its cores must be busier than MACHINE_SHARE_MAX, and a process of the test must wait for a core for CORE_WAIT_SHARE_MIN
of the time. MACHINE_SHARE_MAX is below 1 because processes that wait for each other leave the cores briefly idle.
"""
OTHERS_SHARE_MIN = 0.25
"""If other programs use at least this share of all cores, they can distort a test.

The counters are accurate to about 0.05.
"""


class Limiter(StrEnum):
    """The possible causes of a test's latency. The values are those of the field ``cause`` in a manifest."""

    DISK = "disk"
    NETWORK = "network"
    NODE_CPU = "node-cpu"
    SERVICE_CPU = "service-cpu"
    LOAD_GENERATOR = "load-generator"
    OTHER_PROGRAMS = "other-programs"
    UNCLEAR = "unclear"


class Diagnosis(msgspec.Struct, frozen=True):
    """A cause, and a sentence with the measurements that point to it."""

    cause: Limiter = Limiter.UNCLEAR
    sentence: str = "no measured quantity stands out"
    requests: str = ""
    """The requests that the diagnosis is about: "reads", "writes", or a request name from the requirement."""
    measure: str = ""
    """The measure of the requirement that these requests missed, such as "p99".

    It is "" if the requests were instead chosen because they account for most of the waiting time.
    """
    node: str = ""
    event: str = ""
    """``node`` and ``event`` name the node and the test event in which the slow requests are concentrated, or
    are "".
    """
    has_longest_stall: bool = False
    """Whether ``event`` had the longest stall. If not, it is named for having the most slow requests."""

    @property
    def label(self) -> str:
        """What a table calls the cause: a measured one, or else the event that is to blame, if there is one."""
        return f"event {self.event}" if self.cause is Limiter.UNCLEAR and self.event else self.cause.value


class NodeProfile(msgspec.Struct, frozen=True, kw_only=True):
    """One node's mean resource usage over a period.

    CPU is in cores, and waits are shares of the time. None means that a quantity was not measured.
    """

    cpu: float | None = None
    cpu_limit: float | None = None
    core_wait: float | None = None
    throttled: float | None = None
    """The share of the time for which the node was throttled by the testbed's ``--cpu`` limit or ``slow-cpu`` fault."""
    quota: float | None = None
    quota_throttled: float | None = None
    """``quota`` is the CPU quota of the node's container, which other processes may share.

    ``quota_throttled`` says how often the container had used up that quota.
    """
    fsync_ms: float | None = None
    fsyncs_per_s: float | None = None
    commit_ms: float | None = None
    """The mean time to commit a log entry. It is None unless the node was a leader."""
    round_trip_ms: float | None = None
    """The mean round trip time to the slowest of the peers that the node needs for a majority."""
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


class ServiceProfile(msgspec.Struct, frozen=True):
    """A service's mean CPU use in cores: that of all its processes, and that of the busiest."""

    cpu: float
    process_cpu: float


class Fault(msgspec.Struct, frozen=True):
    """A fault that was already active before the test began.

    ``slows`` names the disk or the network if the fault slows one of them.
    """

    sentence: str
    slows: Limiter | None = None


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The mean resource usage over one period of a test: of each node, of the busiest Locust process, and of Locust's
    machine.
    """

    nodes: dict[str, NodeProfile] = {}
    services: dict[str, ServiceProfile] = {}
    links_cpu: float | None = None
    """The CPU use of the testbed's proxy, which carries the services' links."""
    locust_cpu: float = 0.0
    locust_core_wait: float = 0.0
    locust_quota: float | None = None
    locust_quota_throttled: float | None = None
    locust_blocked: float = 0.0
    locust_late_ms: float | None = None
    """The mean delay with which Locust sent requests after their scheduled times. It applies only to a test at a fixed
    rate.
    """
    machine_busy: float = 0.0
    other_programs: float | None = None
    stolen: float | None = None
    """``machine_busy``, ``other_programs`` and ``stolen`` are shares of all cores.

    ``stolen`` is the CPU time that a hypervisor gave to other virtual machines.
    """
    node_cores: int | None = None
    node_cores_busy: float | None = None
    """The number of cores on which the nodes may run, and the share of the time for which those were busy."""
    unseen: tuple[str, ...] = ()
    """What could not be measured, and why."""
    faults: tuple[Fault, ...] = ()

    @property
    def core_wait(self) -> float:
        """The greatest share of the time for which any node or Locust waited for a CPU core.

        Throttling by a quota is subtracted, because some kernels count it as such waiting.
        """
        waits = [(node.core_wait or 0) - (node.quota_throttled or 0) for node in self.nodes.values()]
        return max([0, self.locust_core_wait - (self.locust_quota_throttled or 0), *waits])

    @property
    def has_waited(self) -> bool:
        """Whether the test's processes waited noticeably for a CPU core.

        That is so if any of them waited for at least the fraction CORE_WAIT_SHARE_MIN of the time. A lightly loaded
        process seldom needs a core, and so never reaches that fraction. So it is also true if Locust waited for more
        than half as long as it ran.
        """
        return self.core_wait >= CORE_WAIT_SHARE_MIN or self.locust_core_wait > self.locust_cpu / 2

    @property
    def machine_used(self) -> float:
        return self.machine_busy - (self.stolen or 0)


@dataclass(frozen=True, slots=True)
class Concentration:
    """A node or a test event in which the slow requests are concentrated.

    ``share`` is its fraction of the slow requests, which is far higher than its fraction of all requests.
    """

    name: str
    share: float
    nodes: tuple[str, ...] = ()
    profile: Profile | None = None
    """For an event: ``nodes`` are the nodes that it acted on, and ``profile`` is the resource usage in its window."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowRequests:
    """The slow requests whose cause is to be diagnosed. ``requests`` and ``measure`` are as in ``Diagnosis``."""

    requests: str
    measure: str = ""
    latency_ms: float
    """The latency that the diagnosis must explain: the percentile or maximum that ``measure`` names, such as the p99.

    If ``measure`` names neither, it is a median in which each request is weighted by its own latency.
    """
    from_ms: float = 0.0
    """The latency from which a request counts as slow."""
    share: float = 1.0
    """The slow requests' share of all requests of the same type."""
    waits_for: frozenset[Limiter] = frozenset()
    """Which of the disk and the network these requests are known to wait for."""
    answered_by: frozenset[str] = frozenset()
    """The nodes that answered many of the slow requests. It is empty if that is unknown."""
    node: Concentration | None = None
    event: Concentration | None = None

    @property
    def subject(self) -> str:
        if self.measure.startswith("p"):
            return f"{self.requests} at {self.measure}"
        return self.requests if self.share > 1 / 2 else f"slow {self.requests}"

    @property
    def statistic(self) -> str:
        """The name of the statistic that ``latency_ms`` holds, such as "p99 latency"."""
        is_percentile = self.measure.startswith("p") or self.measure == "max"
        return f"{self.measure if is_percentile else 'time-weighted median'} latency"

    @property
    def took(self) -> str:
        return f"{self.requests} had a {self.statistic} of {wording.duration(self.latency_ms)}"

    @property
    def population(self) -> str:
        """A phrase for these slow requests, such as "the writes of 50.0 ms or more", for messages on a
        ``Concentration``.
        """
        return f"the {self.requests} of {wording.duration(self.from_ms)} or more"


def distortion(profile: Profile) -> str:
    """Return a sentence if other programs took enough CPU to distort the test, or else ""."""
    others = profile.other_programs or 0
    if others >= OTHERS_SHARE_MIN and profile.has_waited:
        waited = f"the test waited for a core {profile.core_wait:.0%} of the time"
        return f"other programs took {others:.0%} of the machine's CPU, and {waited}"
    return ""


def contention(profile: Profile) -> str:
    """Return a warning if Locust's machine had no CPU to spare and it is unknown which programs used it. Otherwise
    return "".
    """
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


def highest(nodes: Nodes, quantity: str) -> tuple[float, str] | None:
    """Return the highest value of a field such as ``cpu`` with the name of its node, or None if it was never seen."""
    values = {name: getattr(node, quantity) for name, node in nodes.items()}
    return max(((value, name) for name, value in values.items() if value is not None), default=None)


def busiest_node(nodes: Nodes) -> tuple[str, NodeProfile]:
    """Return the name and the profile of the node with the least CPU to spare."""
    return max(nodes.items(), key=lambda item: item[1].utilization, default=("", NodeProfile()))
