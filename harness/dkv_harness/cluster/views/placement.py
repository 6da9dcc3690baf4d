"""The table of which nodes hold and lead each Raft group, as ``status``, ``top`` and ``ui`` show it. It does no I/O."""

from collections.abc import Iterable

import msgspec

from dkv_harness.survey.shards import Group
from dkv_harness.survey.survey import Member, Survey

LEADER = "leader"
FOLLOWER = "follower"
ADDING = "adding"
REMOVING = "removing"
SILENT = "silent"
SYMBOLS = {LEADER: "L", FOLLOWER: "o", ADDING: "+", REMOVING: "-", SILENT: "x"}
DECISIONS_SHOWN = 3


class Row(msgspec.Struct, frozen=True):
    """One Raft group's row in the table of groups.

    ``seats`` maps each node that holds a replica to its role in the group. ``lag`` is the number of log entries by
    which the slowest replica is behind.
    """

    id: int
    leader: str | None
    term: int | None
    slots: int
    keys: int | None
    lag: int
    can_lose: int
    seats: dict[str, str]


class Placement(msgspec.Struct, frozen=True):
    """The data to display about the Raft groups of a sharded cluster.

    Keys are hashed to slots, and ``slots[i]`` is the group that owns slot i. ``decisions`` describes the balancer's
    most recent decisions, oldest first.
    """

    settled: bool
    balance: bool
    groups: tuple[Row, ...]
    slots: tuple[int, ...]
    moving_slots: tuple[int, ...]
    moving: tuple[str, ...]
    decisions: tuple[str, ...]
    zones: dict[str, str]
    summary: str


def placement(survey: Survey) -> Placement | None:
    """Return the placement of the groups, or None if the cluster is not sharded."""
    table = survey.table
    if table is None or not survey.groups:
        return None
    return Placement(
        settled=table.settled,
        balance=table.balance,
        groups=tuple(_row(survey, group) for group in table.groups),
        slots=table.slots,
        moving_slots=table.move.slots if table.move else (),
        moving=tuple(table.moving()),
        decisions=tuple(decision.sentence for decision in table.decisions[-DECISIONS_SHOWN:]),
        zones={member.name: member.zone for member in survey.members if member.zone},
        summary=("settled" if table.settled else "not settled") + ("" if table.balance else ", balancing is off"),
    )


def _row(survey: Survey, group: Group) -> Row:
    its = survey.groups[group.id]
    leader = its.leader
    said = leader.status.groups if leader and leader.status else ()
    return Row(
        id=group.id,
        leader=leader.name if leader else None,
        term=its.term or None,
        slots=group.slots,
        keys=next((replica.keys for replica in said if replica.id == group.id), None),
        lag=max((its.lag(member) or 0 for member in its.members), default=0),
        can_lose=its.can_lose,
        seats={member.name: _seat(member, group, leader) for member in its.members},
    )


def _seat(member: Member, group: Group, leader: Member | None) -> str:
    if member is leader:
        return LEADER
    if member.name in group.adding:
        return ADDING
    if member.status is None:
        return SILENT
    return REMOVING if member.name in group.removing else FOLLOWER


def lines(shown: Placement, nodes: Iterable[str]) -> list[str]:
    """Return a header and a line for each group, with a column for each node."""
    titles = {name: f"{name}/{shown.zones[name]}" if name in shown.zones else name for name in nodes}
    table = [["group", "leader", "term", "slots", "keys", "lag", "can lose", *titles.values()]]
    for row in shown.groups:
        figures = (
            row.id,
            row.leader,
            row.term,
            row.slots,
            row.keys,
            row.lag,
            None if row.can_lose < 0 else row.can_lose,
        )
        symbols = (SYMBOLS[row.seats[name]] if name in row.seats else "" for name in titles)
        table.append([*("–" if figure is None else str(figure) for figure in figures), *symbols])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["  ".join(map(str.rjust, cells, widths)).rstrip() for cells in table]


def legend(shown: Placement) -> str:
    """Return the line below the table of Raft groups: its summary, and the meaning of each symbol that it uses."""
    used = {seat for row in shown.groups for seat in row.seats.values()}
    return " · ".join(
        [shown.summary, ", ".join(f"{symbol} {seat}" for seat, symbol in SYMBOLS.items() if seat in used)]
    )
