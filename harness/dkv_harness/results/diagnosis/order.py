"""``diagnose`` tries the rules of ``cpu`` and ``delays`` in order, and the first that applies names the cause. Pure.

The rules explain ``SlowRequests``: those that missed the requirement, or else those with most of the waiting time. They
compare that latency with means, and do not break single requests down, so "unclear" is a normal answer.
"""

import msgspec

from dkv.notation import counted
from dkv_harness.results.causes import (
    Concentration,
    Diagnosis,
    Nodes,
    Profile,
    SlowRequests,
)
from dkv_harness.results.diagnosis import cpu, delays


def diagnose(profile: Profile, slow: SlowRequests | None, *, mean_ms: float | None, rate_per_s: float = 0) -> Diagnosis:
    """Diagnose the cause of the slow requests, and name the node or event in which they are concentrated.

    ``mean_ms`` and ``rate_per_s`` are those of all requests.
    """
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
    """Diagnose slow requests that are concentrated in one event, or return None.

    Only an event's direct effects are considered: throttled nodes, and a slow disk or network. A failover also keeps
    the machine busy, but that is a consequence and not the cause.
    """
    if event.profile is None:
        return None
    harmed = {name: node for name, node in event.profile.nodes.items() if name in event.nodes}
    return cpu.throttled_node(harmed) or delays.delay(event.profile, slow)


def _in_whole_test(profile: Profile, slow: SlowRequests, mean_ms: float | None, rate_per_s: float) -> Diagnosis | None:
    """Try the rules in five groups. One cause makes others appear, so the order decides which is named."""
    needed = _needed_nodes(profile, slow)
    # No shortage of CPU explains a very long delay, or one that a fault is known to cause.
    if found := delays.long_delay(profile, slow) or delays.active_fault(profile, slow):
        return found
    # A shortage of CPU outside the nodes also makes the nodes wait.
    if (
        found := cpu.container_quota(profile)
        or cpu.other_programs(profile, needed)
        or cpu.load_generator(profile, mean_ms)
    ):
        return found
    # A node that waits for a core measures longer delays: beside six busy loops, an fsync of 0.6 ms took 8 ms.
    if (
        found := cpu.saturated_node(needed)
        or cpu.throttled_node(needed)
        or cpu.saturated_service(profile)
        or cpu.too_few_cores(profile, slow)
    ):
        return found
    # The nodes had enough CPU, so their delays are real.
    if found := delays.delay(profile, slow):
        return found
    # The weakest evidence is last. Steal also counts the time that an idle core takes to wake up.
    return (
        cpu.throttled_tail(profile, needed, slow)
        or cpu.costly_requests(needed, slow, rate_per_s)
        or cpu.hypervisor(profile)
    )


def _needed_nodes(profile: Profile, slow: SlowRequests) -> Nodes:
    """Return the nodes on which the latency of the slow requests depends.

    Those are the nodes that answered the requests. If the requests also wait for other nodes, as writes do, the result
    includes the leaders too, and a majority made of the least throttled nodes.
    """
    if not slow.answered_by:
        return profile.nodes
    names = set(slow.answered_by)
    if slow.waits_for and not slow.node:
        names |= {name for name, node in profile.nodes.items() if node.commit_ms is not None}
        fastest_first = sorted(profile.nodes, key=lambda name: profile.nodes[name].throttled or 0)
        names.update(fastest_first[: len(fastest_first) // 2 + 1])
    return {name: node for name, node in profile.nodes.items() if name in names}
