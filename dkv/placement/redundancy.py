"""Decides how long a new node fails ``/readyz`` under ``--cluster-size``. It does no I/O.

An auto-scaling group stops the next host as soon as the new node is ready. But the node of the replaced host may still
be a voter, in a sharded cluster for a minute, so the next stop could cost a group its majority. The new node therefore
waits until every group can lose any one host. Two rules keep it from waiting forever:

- ``groups_at_risk`` counts a group only if a change of its voters is due. Otherwise waiting would not help.
- ``RepairProgress`` records when those changes last advanced, so that the node can give up if they stall.
"""

from collections.abc import Mapping
from typing import Final

from dkv.placement.reports import GroupReport, NodeReport, newest
from dkv.placement.table import Placement, Table
from dkv.slots import HOME

VOTERS_MIN: Final = 3
"""A group with fewer voters loses its majority with any one of them, so no node waits for it."""


def groups_at_risk(table: Table, reports: Mapping[str, NodeReport], cluster_size: int) -> list[int]:
    """Return the groups that cannot lose a host now, and whose voters are about to change.

    ``table`` must have the current voters of the home group (group 1). ``cluster_size`` is their intended number.
    """
    member_count = len(table.groups[HOME].replicas)
    has_surplus_member = member_count > cluster_size
    group_reports = newest(reports.values())
    usable_nodes = {node for node, report in reports.items() if report.is_fit}
    at_risk = []
    for group, placement in sorted(table.groups.items()):
        intended_count = member_count if group == HOME else min(member_count, table.settings.replicas)
        if intended_count < VOTERS_MIN:
            continue
        lacks_replica = len(placement.replicas) < intended_count
        is_change_due = has_surplus_member or lacks_replica or placement.is_changing
        if is_change_due and not _can_lose_a_host(placement, group_reports.get(group), usable_nodes):
            at_risk.append(group)
    return at_risk


def _can_lose_a_host(placement: Placement, report: GroupReport | None, usable_nodes: set[str]) -> bool:
    """Whether the group's healthy voters are still a majority without any one of them.

    ``report`` is None if no leader has reported on the group. A voter is healthy if it has caught up and is among the
    ``usable_nodes``: those that have answered, have disk space, and are neither stopping nor leaving.
    """
    if report is None:
        return False
    if placement.is_changing or set(report.voters) != set(placement.replicas):
        return False  # Raft may need a majority of both the old and the new voters.
    caught_up = {report.leader, *report.heirs}
    remaining_count = len(caught_up & usable_nodes) - 1
    return 2 * remaining_count > len(report.voters)


class RepairProgress:
    """Records in ``last_at`` when the replacement of voters last made progress.

    Progress is a set of voters that a group has not had before, or a new replica that holds more data than ever before.
    So a change that fails and starts over is no progress.
    """

    def __init__(self, now: float) -> None:
        self.last_at = now
        self._seen_voter_sets: set[tuple[int, frozenset[str]]] = set()
        self._highest_positions: dict[tuple[str, int], tuple[int, int]] = {}
        """For each node and group, the highest position reported in ``NodeReport.new_replicas``."""

    def observe(self, reports: Mapping[str, NodeReport], now: float) -> None:
        voter_sets = {(group, frozenset(report.voters)) for group, report in newest(reports.values()).items()}
        if not voter_sets <= self._seen_voter_sets:
            self._seen_voter_sets |= voter_sets
            self.last_at = now
        for node, report in reports.items():
            for group, position in report.new_replicas.items():
                if position > self._highest_positions.get((node, group), (0, 0)):
                    self._highest_positions[node, group] = position
                    self.last_at = now
