"""The subcommands that cut or slow the links, disks and processors of a running cluster."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv_harness.cluster.access import links
from dkv_harness.cluster.access.exchange import KeptConnections
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.operator import Operator
from dkv_harness.errors import Refused, UsageError
from dkv_harness.interfaces import Link, Shape
from dkv_harness.survey.survey import State, Survey

DELAY_S_MAX = 60.0
"""The longest delay that can be injected. It exceeds every timeout in dkv, so a slower link would act as a cut one."""


def current_faults(run_dir: RunDir) -> Broken:
    """Return the active faults, as the running nodes' fault ports and the supervisor report them."""
    operator = Operator(run_dir)
    return replace(operator.ports.current(), cpu_shares=operator.throttled())


def survey_with_faults(
    cluster: Cluster, *, detailed: bool = False, kept: KeptConnections | None = None
) -> tuple[Survey, Broken]:
    """Return a survey that takes the cut links into account, and the active faults."""
    survey = cluster.survey(detailed=detailed, kept=kept)
    broken = current_faults(cluster.run_dir)
    return replace(survey, cuts=broken.cuts), broken


def partition(cluster: Cluster, sides: str) -> list[str]:
    """Cut the links between sides such as ``n1,n2/n3,n4,n5``, replacing all earlier cuts.

    If only one side is given, it is cut off from all other nodes.
    """
    groups = _groups(cluster, sides)
    wanted = Broken(links.between(groups), cluster.operator.links.current().shapes)
    return [" | ".join(map(",".join, groups)), *cluster.operator.set_links("partition", groups[0], wanted)]


def isolate(cluster: Cluster, selector: str) -> list[str]:
    """Cut all links of the selected nodes, in addition to the earlier cuts."""
    survey = cluster.survey_for(selector)
    names = [member.name for member in cluster.choose(selector, lambda member: member.pid is not None, survey)]
    now = cluster.operator.links.current()
    wanted = Broken(now.cuts | links.around(names, survey.names), now.shapes)
    return [f"isolated {','.join(names)}", *cluster.operator.set_links("isolate", names, wanted)]


def slow(cluster: Cluster, ends: Sequence[str], delay: str) -> list[str]:
    """Delay messages in both directions: between two selections of nodes, or between one and all other nodes."""
    delay_s = parse_duration(delay)
    survey = cluster.survey_for(*ends)
    chosen = [[member.name for member in cluster.choose(end, lambda _: True, survey)] for end in ends]
    slowed = links.both_ways(*chosen) if len(chosen) == 2 else links.around(chosen[0], survey.names)
    now = cluster.operator.links.current()
    wanted = Broken(now.cuts, {**now.shapes, **dict.fromkeys(slowed, Shape(delay_s=delay_s))})
    warnings = cluster.operator.set_links("slow", chain(*chosen), wanted)
    return [f"{' ↔ '.join(map(','.join, chosen))}: {delay_s * 1000:g} ms each way", *warnings, *inexact(link_s=delay_s)]


def cut(cluster: Cluster, source: str, target: str) -> list[str]:
    """Cut the direction from ``source`` to ``target``, in addition to the earlier cuts."""
    directed = _directed(cluster, source, target)
    now = cluster.operator.links.current()
    warnings = cluster.operator.set_links("cut", sorted({*chain(*directed)}), Broken(now.cuts | directed, now.shapes))
    return [f"cut {source} → {target}", *warnings]


def mend(cluster: Cluster, source: str, target: str) -> list[str]:
    """Heal the direction from ``source`` to ``target``."""
    directed = _directed(cluster, source, target)
    now = cluster.operator.links.current()
    shapes = {link: shape for link, shape in now.shapes.items() if link not in directed}
    warnings = cluster.operator.set_links("heal", sorted({*chain(*directed)}), Broken(now.cuts - directed, shapes))
    return [f"{source} → {target} is whole again", *warnings]


def slow_disk(cluster: Cluster, selector: str, delay: str) -> list[str]:
    """Add ``delay`` to each fsync of the selected nodes."""
    delay_s = parse_duration(delay)
    names = _running(cluster, selector)
    failures = cluster.operator.set_disks(names, {"fsync_delay_s": delay_s})
    return [f"{','.join(names)}: {delay_s * 1000:g} ms more for each flush", *failures, *inexact(flush_s=delay_s)]


def throttle(cluster: Cluster, selector: str, share: str) -> list[str]:
    """Let the selected nodes run for only a share of the time, such as ``10%``."""
    wanted = parse_share(share)
    names = _running(cluster, selector)
    cluster.operator.throttle(names, wanted)
    return [f"{','.join(names)}: running {wanted * 100:g}% of the time"]


def heal(cluster: Cluster) -> list[str]:
    """Heal every fault of every node: links, clocks, disks, armed crash points, throttling and floods."""
    warnings = cluster.operator.heal(needs_ports=bool(cluster.lacks("heal")))
    return ["every link is whole again, and every other fault is taken back", *warnings]


def parse_share(text: str) -> float:
    """Parse ``10%`` into 0.1, or raise UsageError. The minimum is 1%, below which timer errors would dominate."""
    if not re.fullmatch(r"(100|[1-9][0-9]?)%", text):
        raise UsageError(f"{text!r} is not a share of the time: write 1% to 100%")
    return int(text[:-1]) / 100


def parse_duration(text: str) -> float:
    """Parse ``50ms`` or ``1.5s`` into seconds, or raise UsageError."""
    seconds = seconds_in(text, needs_unit=True)  # A bare 50 is more likely meant as milliseconds than as seconds.
    if math.isnan(seconds):
        raise UsageError(f"{quoted(text)} is not a duration, which is written as {TIMES_WITH_UNIT}")
    if seconds > DELAY_S_MAX:
        raise UsageError(f"{text} is more than {DELAY_S_MAX:g} s: `partition` cuts")
    return seconds


def _running(cluster: Cluster, selector: str) -> list[str]:
    chosen = cluster.choose(selector, lambda member: member.state is State.RUNNING, cluster.survey_for(selector))
    if idle := [f"{member.name} is {member.state}" for member in chosen if member.state is not State.RUNNING]:
        raise Refused(f"{', '.join(idle)}: nothing was done")
    return [member.name for member in chosen]


def _groups(cluster: Cluster, sides: str) -> list[list[str]]:
    survey = cluster.survey_for(*sides.split("/"))
    groups = [[member.name for member in cluster.choose(side, lambda _: True, survey)] for side in sides.split("/")]
    if len(groups) == 1:
        groups.append([name for name in survey.names if name not in groups[0]])
    named = [name for group in groups for name in group]
    if twice := sorted({name for name in named if named.count(name) > 1}):
        raise UsageError(f"{', '.join(twice)} is on more than one side of {sides!r}")
    return groups


def _directed(cluster: Cluster, source: str, target: str) -> frozenset[Link]:
    survey = cluster.survey_for(source, target)
    senders, receivers = (cluster.choose(end, lambda _: True, survey) for end in (source, target))
    directed = frozenset((a.name, b.name) for a in senders for b in receivers if a != b)
    if not directed:
        raise UsageError(f"{source} → {target} is not a link between two nodes")
    return directed
