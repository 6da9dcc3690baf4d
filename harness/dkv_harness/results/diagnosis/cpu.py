"""The rules that blame a shortage of CPU. Each returns a ``Diagnosis``, or None if it does not apply. Pure.

A rule's thresholds stand above it.
"""

from dkv.notation import counted
from dkv_harness.results import wording
from dkv_harness.results.causes import (
    CORE_WAIT_SHARE_MIN,
    GENERATOR_SHARE_MAX,
    MACHINE_SHARE_MAX,
    Diagnosis,
    Limiter,
    Nodes,
    Profile,
    SlowRequests,
    busiest_node,
    contention,
    distortion,
    steal,
)
from dkv_harness.results.diagnosis.delays import DELAY_MS_MIN, LATENCY_SHARE_MIN, is_slower_than_others

SATURATED_SHARE_MIN = 0.85
"""A node is saturated if it uses this share of its CPU limit, or of the one core that its event loop can use."""


def saturated_node(nodes: Nodes) -> Diagnosis | None:
    """Name the node that used nearly all the CPU that it can use."""
    name, node = busiest_node(nodes)
    if node.utilization < SATURATED_SHARE_MIN:
        return None
    return Diagnosis(Limiter.NODE_CPU, f"{name} used {node.cpu:.0%} of a core, and can use {node.cpu_available:.0%}")


ONE_THREAD_CPU_MAX = 1.5
"""A process that uses more cores than this works in several threads at once, so one core is not its limit."""


def saturated_service(profile: Profile) -> Diagnosis | None:
    """Name the service that has a process which used all of one core, or that took most of a full machine."""
    if not profile.services:
        return None
    name, service = max(profile.services.items(), key=lambda item: item[1].process_cpu)
    if SATURATED_SHARE_MIN <= service.process_cpu <= ONE_THREAD_CPU_MAX:
        sentence = f"{name} used {service.process_cpu:.0%} of a core in one process, which may be all that it can use"
        return Diagnosis(Limiter.SERVICE_CPU, sentence)
    name, service = max(profile.services.items(), key=lambda item: item[1].cpu)
    of_nodes = sum(node.cpu or 0 for node in profile.nodes.values())
    if profile.machine_used <= MACHINE_SHARE_MAX or service.cpu <= max(of_nodes, profile.locust_cpu):
        return None
    others = f"the nodes {of_nodes:.0%} and Locust {profile.locust_cpu:.0%}"
    sentence = f"{name} used {service.cpu:.0%} of a core, {others}, on cores that were {profile.machine_used:.0%} busy"
    return Diagnosis(Limiter.SERVICE_CPU, sentence)


THROTTLED_SHARE_MIN = 1 / 3
"""A node counts as short of CPU if it is throttled for at least this fraction of the time.

That can happen even if its mean CPU use is well below its limit, for example if it is the leader for only a part of the
test.
"""


def throttled_node(nodes: Nodes, least_share: float = THROTTLED_SHARE_MIN) -> Diagnosis | None:
    """Name the node that its CPU limit or ``slow-cpu`` stopped for at least this share of the time."""
    share, name = max(((node.throttled or 0, name) for name, node in nodes.items()), default=(0, ""))
    if share < least_share:
        return None
    by = "its CPU limit" if nodes[name].cpu_limit else "slow-cpu"
    return Diagnosis(Limiter.NODE_CPU, f"{name} was throttled by {by} {share:.0%} of the time")


QUOTA_THROTTLED_SHARE_MIN = 0.1
QUOTA_USED_SHARE_MIN = 0.6
"""Thresholds for blaming a container's CPU quota.

The quota must have throttled the test's processes for QUOTA_THROTTLED_SHARE_MIN of the time, and those processes must
have used QUOTA_USED_SHARE_MIN of the quota. Otherwise other programs in the container may have used it up.
"""


def container_quota(profile: Profile, least_share: float = QUOTA_THROTTLED_SHARE_MIN) -> Diagnosis | None:
    """Return a diagnosis that blames a container's CPU quota, or None.

    The quota must have throttled the test's processes for at least the fraction ``least_share`` of the time. The cause
    is reported as the nodes' CPU if the nodes run in that container, and otherwise as the load generator.
    """
    confined = [node for node in profile.nodes.values() if (node.quota_throttled or 0) >= least_share]
    is_locust_confined = (profile.locust_quota_throttled or 0) >= least_share
    used = sum(node.cpu or 0 for node in confined) + (profile.locust_cpu if is_locust_confined else 0)
    if confined:
        cause = Limiter.NODE_CPU
        whose = "the nodes'"
        quota = confined[0].quota or 0
        throttled = confined[0].quota_throttled
    elif is_locust_confined:
        cause = Limiter.LOAD_GENERATOR
        whose = "Locust's"
        quota = profile.locust_quota or 0
        throttled = profile.locust_quota_throttled
    else:
        return None
    if used < QUOTA_USED_SHARE_MIN * quota:
        return None
    sentence = f"{whose} container was throttled {throttled:.0%} of the time by its CPU quota of {quota:g} cores"
    return Diagnosis(cause, sentence)


TAIL_THROTTLED_SHARE_MIN = 0.02
TAIL_THROTTLED_MS_MAX = 300.0
"""Thresholds for blaming the slowest requests on occasional CPU throttling (less than THROTTLED_SHARE_MIN of the time).

The fraction of requests that are slow must be about the fraction of time that was throttled. Those requests must also
take at most TAIL_THROTTLED_MS_MAX, which is three periods of a CPU quota.
"""


def throttled_tail(profile: Profile, nodes: Nodes, slow: SlowRequests) -> Diagnosis | None:
    """Name a quota or a CPU limit that stopped a node about as often as requests were slow."""
    if slow.latency_ms > TAIL_THROTTLED_MS_MAX:
        return None
    least_share = max(TAIL_THROTTLED_SHARE_MIN, slow.share / 2)
    return container_quota(profile, least_share) or throttled_node(nodes, least_share)


def other_programs(profile: Profile, nodes: Nodes) -> Diagnosis | None:
    """Name other programs, unless a node still got all the CPU that it can use."""
    is_limited = saturated_node(nodes) or throttled_node(nodes)
    if (sentence := distortion(profile)) and not is_limited:
        return Diagnosis(Limiter.OTHER_PROGRAMS, sentence)
    return None


def hypervisor(profile: Profile) -> Diagnosis | None:
    """Name the hypervisor, if it gave much of the CPU time to other virtual machines."""
    sentence = steal(profile)
    return Diagnosis(Limiter.OTHER_PROGRAMS, sentence) if sentence else None


BLOCKED_SHARE_MAX = 0.1
"""Locust's event loop counts as blocked if its timers are late for more than this share of the time.

For an idle event loop, the share is about 0.01.
"""


def load_generator(profile: Profile, mean_ms: float | None) -> Diagnosis | None:
    """Name Locust, if it used most of its core or its event loop was blocked.

    Late requests alone prove nothing, since they are also late while a stalled cluster holds all users. A blocked event
    loop proves nothing if other programs kept Locust from a core.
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


REQUEST_CPU_MS_MIN = 5.0
WORKING_SHARE_MIN = 0.15
"""Thresholds for blaming a node's CPU time per request.

That time must be at least REQUEST_CPU_MS_MIN. The node must also use at least WORKING_SHARE_MIN of a core, which is far
more than an idle node uses.
"""


def costly_requests(nodes: Nodes, slow: SlowRequests, rate_per_s: float) -> Diagnosis | None:
    """Name the CPU time of each request. Large requests take long even on a node that is far from saturated."""
    name, node = busiest_node(nodes)
    if not (rate_per_s and slow.answered_by and node.cpu and node.cpu >= WORKING_SHARE_MIN):
        return None
    request_ms = 1e3 * node.cpu / rate_per_s
    if not max(REQUEST_CPU_MS_MIN, LATENCY_SHARE_MIN * slow.latency_ms) <= request_ms <= slow.latency_ms:
        return None
    return Diagnosis(
        Limiter.NODE_CPU, f"{slow.took}, and {name} used {wording.duration(request_ms)} of CPU time per request"
    )


def too_few_cores(profile: Profile, slow: SlowRequests) -> Diagnosis | None:
    """Name the nodes' wait for a core.

    That wait delays all nodes alike, so it does not explain one node with a far slower disk or network.
    """
    if slow.node and is_slower_than_others(profile.nodes, slow.node.name):
        return None
    return _full_machine(profile) or _shared_cores(profile)


def _full_machine(profile: Profile) -> Diagnosis | None:
    if sentence := contention(profile):
        return Diagnosis(Limiter.UNCLEAR, sentence)
    name, node = busiest_node(profile.nodes)
    busy = profile.machine_used
    if busy <= MACHINE_SHARE_MAX or (node.core_wait or 0) < CORE_WAIT_SHARE_MIN:
        return None
    shared = f"the nodes and Locust share cores that were {busy:.0%} busy"
    return Diagnosis(Limiter.NODE_CPU, f"{name} waited for a core {node.core_wait:.0%} of the time: {shared}")


def _shared_cores(profile: Profile) -> Diagnosis | None:
    """Return a diagnosis if the cores to which the nodes are confined were all busy, or else None.

    That can happen while the machine's other cores are idle.
    """
    name, node = busiest_node(profile.nodes)
    busy = profile.node_cores_busy or 0
    if busy <= MACHINE_SHARE_MAX or (node.core_wait or 0) < CORE_WAIT_SHARE_MIN:
        return None
    shared = f"the nodes share {counted(profile.node_cores or 0, 'core')}, {busy:.0%} busy"
    return Diagnosis(Limiter.NODE_CPU, f"{name} waited for a core {node.core_wait:.0%} of the time: {shared}")
