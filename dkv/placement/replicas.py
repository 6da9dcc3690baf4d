"""Chooses which nodes hold and lead each Raft group. It gives the planner the next step towards a balanced cluster.

To balance the cluster, a replica is moved only if one node has at least two more replicas than another. So when a node
joins, replicas move to that node until it has its share, and no others move.

The home group (group 1) is not balanced, because every node votes in it. Its leader is chosen by Raft or by an
operator, and is changed here only if that leader has a broken link.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from dkv.placement.reports import ClusterReport
from dkv.placement.successor import best_successor
from dkv.placement.table import Table
from dkv.slots import HOME

UNFIT_LEADER: Final = "its leader leaves, or is short of disk"
CUT_LEADER: Final = "a link between its leader and another node is down"


class Shift(NamedTuple):
    """A move of one replica of the Raft group ``group``, or of its leadership, from node ``source`` to node ``target``.

    If ``source`` is None, a replica is added. If ``target`` is None, a replica is removed.
    """

    group: int
    source: str | None
    target: str | None
    reason: str


def founders(table: Table, picture: ClusterReport) -> tuple[str, ...]:
    """Choose the nodes for a new Raft group.

    The first priority is to spread them over different zones. The second is to use the nodes that have the fewest
    replicas.
    """
    chosen: list[str] = []
    while len(chosen) < table.settings.replicas and (node := _best_new_node(table, picture, chosen, chosen)):
        chosen.append(node)
    return tuple(chosen)


def repair(table: Table, picture: ClusterReport, group: int) -> Shift | None:
    """Return the next replica change that brings the group towards its configured number of live replicas, or None.

    A replica is never removed if the group needs it for a majority. Such a removal could not be committed, and would
    block all other changes.
    """
    replicas = table.groups[group].replicas
    wanted = table.settings.replicas
    for node in replicas:
        if picture.must_go(node) or node in picture.failed:
            others = [each for each in replicas if each != node]
            new_node = _best_new_node(table, picture, others, replicas) if len(others) < wanted else None
            if not picture.has_majority(group, [*others, new_node] if new_node else others):
                continue
            if new_node or len(others) >= wanted or (others and picture.must_go(node)):
                return Shift(
                    group, node, new_node, "the node leaves" if picture.must_go(node) else "the node has failed"
                )
    reason = f"a group has {wanted} replicas"
    if len(replicas) > wanted:
        held = _replica_counts(table, picture)
        spare = max(
            (node for node in replicas if picture.has_majority(group, set(replicas) - {node})),
            key=lambda node: (node not in picture.able, _same_zone_count(picture, node, replicas), held[node]),
            default=None,
        )
        return None if spare is None else Shift(group, spare, None, reason)
    new_node = _best_new_node(table, picture, replicas, replicas) if len(replicas) < wanted else None
    return None if new_node is None else Shift(group, None, new_node, reason)


def spread(table: Table, picture: ClusterReport) -> Shift | None:
    """Return a replica move that balances the replicas better, first over zones and then over nodes, or None."""
    shifts: list[Shift] = []
    for group in sorted({*table.sharing(picture.size)} - {HOME}, key=lambda each: (table.groups[each].version, each)):
        replicas = table.groups[group].replicas
        for node in replicas:
            others = [each for each in replicas if each != node]
            same_zone = _same_zone_count(picture, node, others)
            best = _best_new_node(table, picture, others, replicas)
            if best is not None and _same_zone_count(picture, best, others) < same_zone:
                return Shift(group, node, best, f"the group has several replicas in zone {picture.zone(node)}")
            equals = [
                each
                for each in picture.able
                if each not in replicas and _same_zone_count(picture, each, others) == same_zone
            ]
            shifts += [Shift(group, node, each, "replicas are evened out") for each in equals]
    led = _led_counts(table, picture)
    last = max(placement.version for placement in table.groups.values())

    def cost(shift: Shift) -> tuple[bool, bool, int]:
        """Return a sort key for candidate replica moves. Moves with a lower key are preferred.

        The criteria, from the most to the least important:

        - Avoid the group that was changed most recently, because an operator may have made that change.
        - Avoid moving the replica that is the group's leader.
        - Prefer the group whose leader leads the most groups. The new replica can then take over one of that node's
          leaderships.
        """
        leader = picture.groups[shift.group].leader
        return table.groups[shift.group].version == last, shift.source == leader, -led[leader]

    shifts.sort(key=cost)
    return _shift_to_even_out(
        picture.able, _replica_counts(table, picture).__getitem__, shifts
    ) or _shift_for_leadership(table, picture, shifts)


def _shift_for_leadership(table: Table, picture: ClusterReport, shifts: Sequence[Shift]) -> Shift | None:
    """Return a replica move that enables a node with too few leaderships to lead another group, or None.

    A node can only lead groups of which it has a replica, so leadership transfers alone cannot always balance the
    leaders. The replica is taken from a node that has more replicas, so the replica counts stay balanced.
    """
    led = _led_counts(table, picture)
    held = _replica_counts(table, picture)
    if not picture.is_level or due_transfer(table, picture):
        return None
    for shift in shifts:
        leader = picture.groups[shift.group].leader
        source = shift.source or ""
        target = shift.target or ""
        if led[leader] >= led[target] + 2 and held[source] > held[target] and not picture.is_avoided(target):
            return shift._replace(reason="that node leads too few groups")
    return None


def due_transfer(table: Table, picture: ClusterReport) -> Shift | None:
    """Return the next leadership transfer to make, or None.

    Urgent transfers (see ``urgent_transfer``) come first. Other transfers balance the number of groups that each node
    leads.
    """
    if urgent := urgent_transfer(table, picture):
        return urgent
    if not table.settings.balance:
        return None
    shifts: list[Shift] = []
    for group in sorted(picture.groups.keys() & {*table.sharing(picture.size)} - {HOME}):
        heirs = [node for node in _heirs(table, picture, group) if not picture.is_avoided(node)]
        shifts += [Shift(group, picture.groups[group].leader, node, "leaderships are evened out") for node in heirs]
    shifts.sort(key=lambda shift: table.groups[shift.group].version)
    return _shift_to_even_out(picture.able, _led_counts(table, picture).__getitem__, shifts)


def urgent_transfer(table: Table, picture: ClusterReport) -> Shift | None:
    """Return a leadership transfer away from a node that is leaving, is low on disk space or has a broken link.

    Returns None if no transfer is needed. The home group (group 1) is considered first, because its leader sends out
    the planner's orders, and cannot do so across a broken link.

    A broken link causes a transfer only to a node with fewer broken links, so that transfers cannot go on forever. It
    causes none if balancing is turned off, because the operator then chooses the leaders.
    """
    led = _led_counts(table, picture)
    for group in sorted(picture.groups.keys() & table.groups.keys()):
        leader = picture.groups[group].leader
        heirs = _heirs(table, picture, group)
        is_unfit = group != HOME and leader not in picture.able
        if not is_unfit:
            fewer_cuts = [node for node in heirs if picture.cut_count(node) < picture.cut_count(leader)]
            heirs = fewer_cuts if table.settings.balance else []
        heirs.sort(key=led.__getitem__)
        if successor := best_successor(map(picture.candidate, heirs)):
            return Shift(group, leader, successor, UNFIT_LEADER if is_unfit else CUT_LEADER)
    return None


def _heirs(table: Table, picture: ClusterReport, group: int) -> list[str]:
    """Return the nodes that can take the group's leadership over now."""
    replicas = table.groups[group].replicas
    return [node for node in picture.groups[group].heirs if node in picture.able and node in replicas]


def _shift_to_even_out(nodes: Sequence[str], count: Callable[[str], int], shifts: Sequence[Shift]) -> Shift | None:
    """Return one of the moves in ``shifts`` that helps to balance ``count`` over the nodes, or None.

    ``count(node)`` is a node's number of replicas or leaderships. The goal is to move one unit from a node to another
    whose count is at least two lower. If no single move connects those nodes, a chain such as A to B, then B to C is
    needed. The function finds the shortest chain, and returns its last move.
    """
    for most in sorted({count(node) for node in nodes}, reverse=True):
        reached = {node for node in nodes if count(node) == most}
        while steps := [each for each in shifts if each.source in reached and each.target not in reached]:
            best = min(steps, key=lambda each: count(each.target or ""))
            if count(best.target or "") <= most - 2:
                return best
            reached |= {each.target or "" for each in steps}
    return None


def _led_counts(table: Table, picture: ClusterReport) -> Counter[str]:
    """Count the Raft groups that each node leads.

    Surplus groups that are not assigned any keys are not counted, because they cause no load.
    """
    idle = table.groups.keys() - table.sharing(picture.size)
    return Counter(report.leader for group, report in picture.groups.items() if group not in idle)


def _replica_counts(table: Table, picture: ClusterReport) -> Counter[str]:
    groups = [group for group in table.sharing(picture.size) if group != HOME]
    return Counter(node for group in groups for node in table.groups[group].replicas)


def _same_zone_count(picture: ClusterReport, node: str, others: Iterable[str]) -> int:
    return sum(picture.zone(other) == picture.zone(node) for other in others)


def _best_new_node(table: Table, picture: ClusterReport, staying: Sequence[str], taken: Sequence[str]) -> str | None:
    held = _replica_counts(table, picture)
    free = [node for node in picture.able if node not in taken]
    return min(free, key=lambda node: (_same_zone_count(picture, node, staying), held[node], node), default=None)
