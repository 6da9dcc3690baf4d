"""Computes the next placement table from the current one and the cluster's status (the argument ``picture``).

The balancer calls this module on the leader of the home group (group 1). Invariants:

- Only one move of slots (hash classes of keys) runs at a time.
- Each Raft group has only one change of replicas at a time.
- A node that is being removed from a group stays in the table until the group's leader confirms the removal. To do so,
  the leader must have seen the table that orders the removal, and must report a committed set of voters without that
  node.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from dkv.placement import replicas
from dkv.placement import slots as shares
from dkv.placement.replicas import Shift
from dkv.placement.reports import ClusterReport
from dkv.placement.table import Decision, Move, Placement, Table
from dkv.slots import HOME

DECISIONS_MAX: Final = 16
"""How many recent planner decisions the placement table keeps for operators to read.

Older decisions are only in the log output of the node that made them, the leader of Raft group 1.
"""


class Plan(NamedTuple):
    """The planner's result: the next placement ``table``, and possibly a leadership ``transfer``.

    If the table has changed, the caller stores it under the next version number. The caller then carries out the
    transfer.
    """

    table: Table
    transfer: Shift | None = None


def plan(
    table: Table, picture: ClusterReport, *, minds_load: bool = False, moves: bool = True, may_transfer: bool = True
) -> Plan:
    """Plan the next step: record finished changes, create and repair groups, and balance replicas, slots and leaders.

    ``picture`` is the cluster's current status. With ``minds_load``, the planner also looks for slots (hash classes of
    keys) that get too many requests. ``moves`` allows it to move slots, and ``may_transfer`` allows it to transfer
    leaderships.
    """
    was_moving = table.move is not None or not moves  # Leave a gap between two moves, in which prefixes can be deleted.
    table = _with_new_groups(_observe(table, picture), picture)
    for group in sorted(picture.groups.keys() & table.groups.keys() - {HOME}):
        if not table.groups[group].is_changing and (shift := replicas.repair(table, picture, group)):
            table = with_shift(table, shift, picture)
    is_led = table.groups.keys() <= picture.groups.keys()
    if table.settings.balance and is_led:
        if picture.is_calm and not _is_changing(table) and (shift := replicas.spread(table, picture)):
            table = with_shift(table, shift, picture)
        if not was_moving and (move := shares.even(table, picture) or (minds_load and shares.cool(table, picture))):
            table = with_move(table, move, picture)
    transfer = replicas.due_transfer(table, picture)
    is_busy = transfer or was_moving or table.move or _is_changing(table) or not (is_led and picture.is_calm)
    is_steady = is_led and not _is_changing(table)
    if transfer and may_transfer and (is_steady or replicas.urgent_transfer(table, picture)):
        table = with_transfer(table, transfer, picture)
    else:
        transfer = None
    is_settled = not is_busy and picture.is_level
    return Plan(replace(table, settled_for=tuple(picture.members) if is_settled else ()), transfer)


def _is_changing(table: Table) -> bool:
    return any(placement.is_changing for placement in table.groups.values())


def _observe(table: Table, picture: ClusterReport) -> Table:
    groups = {group: _observed(table, group, picture) for group in table.groups}
    table, move = replace(table, groups=groups), table.move
    if move is None:
        return table
    ended = {group for group, report in picture.groups.items() if report.epoch >= move.epoch}
    if ended.isdisjoint((move.source, move.target)):
        return table
    slots = list(table.slots)
    epochs = list(table.epochs)
    for slot in move.slots:
        slots[slot] = move.target
        epochs[slot] = move.epoch
    return replace(table, slots=tuple(slots), epochs=tuple(epochs), move=None if move.source in ended else move)


def _observed(table: Table, group: int, picture: ClusterReport) -> Placement:
    placement = table.groups[group]
    report = picture.groups.get(group)
    if report is None:
        return placement if placement.leader in picture.late else replace(placement, leader=None)
    placement = replace(placement, leader=report.leader)
    if group == HOME:
        return replace(placement, replicas=tuple(picture.members))
    if report.version < placement.version:
        return placement
    if report.is_steady and set(report.voters) == set(placement.replicas):
        return replace(placement, adding=(), removing=())
    if _cannot_finish(group, placement, picture):  # Abandon the change, and go back to the current voters.
        removing = tuple(node for node in placement.hosts if node not in report.voters)
        return replace(placement, replicas=report.voters, adding=(), removing=removing, version=table.version + 1)
    return placement


def _cannot_finish(group: int, placement: Placement, picture: ClusterReport) -> bool:
    """Return whether the group's current change of replicas cannot be completed.

    That is the case if a node that is being added is unavailable or must leave, or if a removal would leave the group
    without a majority.
    """
    voters = set(picture.groups[group].voters)
    if missing := set(placement.replicas) - voters:
        return any(node in picture.unavailable or node in picture.failed or picture.must_go(node) for node in missing)
    return voters != set(placement.replicas) and not picture.has_majority(group, placement.replicas)


def _with_new_groups(table: Table, picture: ClusterReport) -> Table:
    wanted = table.settings.groups_for(picture.size)
    if len(table.groups) >= wanted or not (picture.able and picture.is_calm):
        return table
    for group in range(len(table.groups) + 1, wanted + 1):
        founders = replicas.founders(table, picture)
        table = replace(table, groups=table.groups | {group: Placement(founders, founders)})
    return _with_decision(table, f"grow to {wanted} groups", "the cluster's settings say so", picture)


def with_shift(table: Table, shift: Shift, picture: ClusterReport) -> Table:
    before = table.groups[shift.group]
    assert not before.is_changing, f"a second change of group {shift.group}"
    adding, removing = ((node,) if node else () for node in (shift.target, shift.source))
    nodes = (*(node for node in before.replicas if node != shift.source), *adding)
    after = replace(before, replicas=nodes, adding=adding, removing=removing, version=table.version + 1)
    verb = "move" if adding and removing else "add" if adding else "remove"
    table = replace(table, groups=table.groups | {shift.group: after})
    return _with_decision(table, f"{verb} a replica of group {shift.group}{_from_to(shift)}", shift.reason, picture)


def with_transfer(table: Table, shift: Shift, picture: ClusterReport) -> Table:
    after = replace(table.groups[shift.group], version=table.version + 1)
    table = replace(table, groups=table.groups | {shift.group: after})
    return _with_decision(table, f"move the leadership of group {shift.group}{_from_to(shift)}", shift.reason, picture)


def with_move(table: Table, move: Move, picture: ClusterReport) -> Table:
    assert table.move is None, f"move {move.epoch} while {table.move} goes on"
    what = f"slot {move.slots[0]}" if len(move.slots) == 1 else f"{len(move.slots)} slots"
    decision = f"move {what} from group {move.source} to group {move.target}"
    return _with_decision(replace(table, move=move), decision, move.reason, picture)


def _from_to(shift: Shift) -> str:
    ends = (("from", shift.source), ("to", shift.target))
    return "".join(f" {word} {node.partition('.')[0]}" for word, node in ends if node)


def _with_decision(table: Table, decision: str, reason: str, picture: ClusterReport) -> Table:
    decisions = (*table.decisions, Decision(picture.wall_ms, decision, reason))
    return replace(table, decisions=decisions[-DECISIONS_MAX:], settled_for=())
