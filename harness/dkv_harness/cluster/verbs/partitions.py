"""The subcommands that inject link, disk, CPU and clock faults, and the functions that list the active faults."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from dkv_harness.cluster import acts
from dkv_harness.cluster.access import applications, links, observe, removed_nodes
from dkv_harness.cluster.access.active_faults import ActiveFault, typed_names
from dkv_harness.cluster.access.exchange import KeptConnections
from dkv_harness.cluster.access.fault_ports import FaultPorts, Unreached
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.simple_faults import SLOW_CPU, SLOW_DISK, SLOW_LINK, Part, SimpleFault
from dkv_harness.cluster.floods import flood
from dkv_harness.cluster.operator import Operator, slow_cpu_shares
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.errors import Refused, UsageError
from dkv_harness.interfaces import Link, Shape
from dkv_harness.survey.survey import State, Survey
from dkv_harness.survey.wording import with_verb


def current_faults(run_dir: RunDir) -> Broken:
    """Return the active faults, as the running nodes' fault ports and the supervisor report them."""
    state = ask(run_dir, "state")
    nodes = state["nodes"]
    return faults_in(run_dir, nodes, FaultPorts(lambda: nodes).states(), applications.faults_in(state))


def faults_in(
    run_dir: RunDir, nodes: Sequence[dict[str, Any]], states: Mapping[str, Any], of_applications: Iterable[Fault] = ()
) -> Broken:
    """Return the active faults, given the supervisor's node records and the replies of the fault injection ports."""
    broken = replace(
        FaultPorts(lambda: nodes, run_dir).faults_in(states),
        floods=flood.running(run_dir),
        of_applications=tuple(ActiveFault(fault.kind, fault.label, fault.nodes or ()) for fault in of_applications),
    )
    if shares := slow_cpu_shares(nodes):
        broken = replace(broken, settings={**broken.settings, SLOW_CPU.key: shares})
    return broken if broken == Broken() else replace(broken, names=typed_names(acts.read(run_dir, 0)))


def survey_with_faults(
    cluster: Cluster, *, detailed: bool = False, kept: KeptConnections | None = None
) -> tuple[Survey, Broken]:
    """Return the cluster's status and its active faults.

    The status also records which links pass no messages, and which nodes were removed from the cluster.
    """
    survey = cluster.survey(detailed=detailed, kept=kept)
    broken = current_faults(cluster.run_dir)
    survey = replace(survey, cuts=broken.impassable)
    return replace(survey, removed=removed_nodes.according_to_leader(cluster.run_dir, survey)), broken


def partition(cluster: Cluster, sides: str) -> list[str]:
    """Cut the links between sides such as ``n1,n2/n3,n4,n5``, replacing all earlier cuts.

    If only one side is given, it is cut off from all other nodes.
    """
    groups = _groups(cluster, sides)
    with cluster.operator.changing_faults():
        wanted = Broken(links.between(groups), cluster.operator.links.current().shapes)
        warnings = cluster.operator.set_links("partition", groups[0], wanted, wanted.cuts)
    return [" | ".join(map(",".join, groups)), *warnings]


def isolate(cluster: Cluster, selector: str) -> list[str]:
    """Cut all links of the selected nodes, in addition to the earlier cuts."""
    survey = cluster.survey_for(selector)
    (names,) = _link_ends(cluster, [selector], survey)
    warnings = _add_cuts(cluster.operator, "isolate", names, links.around(names, survey.names))
    return [f"isolated {','.join(names)}", *warnings]


def cut(cluster: Cluster, source: str, target: str) -> list[str]:
    """Cut the direction from ``source`` to ``target``, in addition to the earlier cuts."""
    directed = _directed(cluster, source, target)
    warnings = _add_cuts(cluster.operator, "cut", sorted({*chain(*directed)}), directed)
    return [f"cut {source} → {target}", *warnings]


def _add_cuts(operator: Operator, verb: str, names: Iterable[str], hit: frozenset[Link]) -> list[str]:
    with operator.changing_faults():
        now = operator.links.current()
        return operator.set_links(verb, names, Broken(now.cuts | hit, now.shapes), hit)


def mend(cluster: Cluster, source: str, target: str) -> list[str]:
    """Remove the faults of the link from ``source`` to ``target``, in that direction only."""
    directed = _directed(cluster, source, target)
    with cluster.operator.changing_faults():
        now = cluster.operator.links.current()
        shapes = {link: shape for link, shape in now.shapes.items() if link not in directed}
        warnings = cluster.operator.set_links("heal", sorted({*chain(*directed)}), Broken(now.cuts - directed, shapes))
    return [f"cleared the faults of the link {source} → {target}", *warnings]


def inject(cluster: Cluster, fault: SimpleFault, *words: str) -> list[str]:
    """Inject a fault that sets one parameter, such as a link's delay. Return messages for the user.

    ``words`` are the command's arguments: one or two node selectors, followed by the value.
    """
    ends, value = fault.read(words)
    if fault.part is Part.LINK:
        survey = cluster.survey_for(*ends)
        sides = _link_ends(cluster, ends, survey)
        with cluster.operator.changing_faults():
            warnings = _shape(cluster.operator, fault, sides, survey.names, value)
    else:
        sides = [_running(cluster, ends[0])]
        with cluster.operator.changing_faults():
            warnings = _set_on_nodes(cluster.operator, fault, sides[0], value)
    warnings += inexact(link_s=value if fault is SLOW_LINK else None, flush_s=value if fault is SLOW_DISK else None)
    return [fault.text(fault.done, " ↔ ".join(map(",".join, sides)), value), *warnings]


def _shape(
    operator: Operator, fault: SimpleFault, sides: list[list[str]], nodes: Sequence[str], value: float
) -> list[str]:
    """Set a link fault, such as a delay, to ``value``. The value 0 removes the fault.

    If ``sides`` has two lists of nodes, the fault applies to the links between them. If it has one list, the fault
    applies to all links of those nodes.
    """
    hit = links.both_ways(*sides) if len(sides) == 2 else links.around(sides[0], nodes)
    setting: dict[str, Any] = {fault.field: value or getattr(Shape(), fault.field)}
    now = operator.links.current()
    changed = {link: replace(now.shapes.get(link, Shape()), **setting) for link in hit}
    return operator.set_links(fault.verb, chain(*sides), Broken(now.cuts, {**now.shapes, **changed}), hit)


def _set_on_nodes(operator: Operator, fault: SimpleFault, names: Sequence[str], value: float) -> list[str]:
    if fault.part is Part.CPU:
        operator.throttle(names, value)
        return []
    if fault.part is Part.DISK:
        return operator.change_disks(fault.verb if value else "heal", names, {fault.field: value})
    return operator.change_clocks(fault.verb, names, fault.part, {fault.field: value})


def heal(cluster: Cluster) -> list[str]:
    """Heal every fault: links, clocks, disks, armed crash points, throttling, floods and applications' links."""
    needs_ports = cluster.lacks_fault_ports()
    with cluster.operator.changing_faults():
        outcome = applications.set_faults(cluster.run_dir, [])
        of_applications = [f"ended: {fault.label}" for fault in outcome.ended]
        of_applications += applications.warnings_about(outcome.ended, outcome.errors)
        try:
            warnings = cluster.operator.heal(needs_ports=needs_ports and not outcome.ended)
        except Unreached as error:  # Perhaps all nodes are paused.
            raise Unreached("; ".join([str(error), *of_applications, *_remaining_faults(cluster)])) from None
    return ["cleared link, disk, CPU and clock faults", *of_applications, *_remaining_faults(cluster), *warnings]


def _remaining_faults(cluster: Cluster) -> list[str]:
    """Name the paused and stopped nodes, each with the command that brings it back."""
    survey = observe.processes(cluster.run_dir)
    down = [member for member in survey.members if member.pid is None]
    stopped = [member.name for member in down if not removed_nodes.has_logged_removal(cluster.run_dir, member)]
    if stopped:  # A node that was removed while it was down has logged nothing.
        removed = removed_nodes.according_to_leader(cluster.run_dir, cluster.survey())
        stopped = [name for name in stopped if name not in removed]
    return [
        f"{with_verb(names)} still {state}: run `dkv-harness {command} {','.join(names)}`"
        for names, state, command in ((survey.paused, "paused", "resume"), (stopped, "down", "start"))
        if names
    ]


def _link_ends(cluster: Cluster, selectors: Sequence[str], survey: Survey) -> list[list[str]]:
    """Resolve the selectors for the two ends of a link fault into node names.

    Any member can be selected. Running nodes are preferred, because the links of a stopped node carry no traffic.
    """
    return cluster.choose_sides(selectors, lambda _: True, survey, [survey.running])


def _running(cluster: Cluster, selector: str) -> list[str]:
    chosen = cluster.choose(selector, lambda member: member.state is State.RUNNING, cluster.survey_for(selector))
    if idle := [f"{member.name} is {member.state}" for member in chosen if member.state is not State.RUNNING]:
        raise Refused(f"{', '.join(idle)}: nothing was done")
    return [member.name for member in chosen]


def _groups(cluster: Cluster, sides: str) -> list[list[str]]:
    survey = cluster.survey_for(*sides.split("/"))
    groups = _link_ends(cluster, sides.split("/"), survey)
    if len(groups) == 1:
        groups.append([name for name in survey.names if name not in groups[0]])
    named = [name for group in groups for name in group]
    if twice := sorted({name for name in named if named.count(name) > 1}):
        raise UsageError(f"{', '.join(twice)} is on more than one side of {sides!r}")
    return groups


def _directed(cluster: Cluster, source: str, target: str) -> frozenset[Link]:
    survey = cluster.survey_for(source, target)
    senders, receivers = _link_ends(cluster, (source, target), survey)
    directed = frozenset((a, b) for a in senders for b in receivers if a != b)
    if not directed:
        raise UsageError(f"{source} → {target} is not a link between two nodes")
    return directed
