"""Decides how long a new node stays unready in a cluster with an intended size. It does no I/O.

An auto-scaling group stops the next host as soon as the new one is ready. A replaced host may still be a voter, in a
sharded cluster for a minute, so that stop could cost a majority. The new node therefore waits until every group can
lose any one host. It does not wait for what the cluster will not repair by itself, and it gives up if the repair makes
no progress.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dkv.placement.reports import GroupReport, NodeReport, newest
from dkv.placement.table import Placement, Table
from dkv.slots import HOME

VOTERS_MIN: Final = 3
"""A group with fewer voters can never lose one."""


def groups_at_risk(table: Table, reports: Mapping[str, NodeReport], size: int) -> list[int]:
    """Return the groups that cannot lose a host now, but may after a removal or a move that is due.

    ``table`` must have the current voters of the home group. ``size`` is their intended number.
    """
    members = len(table.groups[HOME].replicas)
    led = newest(reports.values())
    fit = {node for node, report in reports.items() if report.is_fit}
    found = []
    for group, placement in sorted(table.groups.items()):
        wanted = members if group == HOME else min(members, table.settings.replicas)
        will_change = members > size or placement.is_changing or len(placement.replicas) < wanted
        if wanted >= VOTERS_MIN and will_change and not _can_lose_one(placement, led.get(group), fit):
            found.append(group)
    return found


def _can_lose_one(placement: Placement, report: GroupReport | None, fit: set[str]) -> bool:
    """During a change the answer is no, because Raft may need a majority of both the old and the new voters."""
    if report is None or placement.is_changing or set(report.voters) != set(placement.replicas):
        return False
    healthy = fit & {report.leader, *report.heirs}
    return 2 * (len(healthy) - 1) > len(report.voters)


class RepairProgress:
    """``last_at`` is when a group last got other voters, or a new replica more data. Starting over does not count."""

    def __init__(self, now: float) -> None:
        self.last_at = now
        self._voter_sets: set[tuple[int, frozenset[str]]] = set()
        self._furthest: dict[tuple[str, int], tuple[int, int]] = {}

    def observe(self, reports: Mapping[str, NodeReport], now: float) -> None:
        voter_sets = {(group, frozenset(report.voters)) for group, report in newest(reports.values()).items()}
        if not voter_sets <= self._voter_sets:
            self._voter_sets |= voter_sets
            self.last_at = now
        for node, report in reports.items():
            for group, position in report.new_replicas.items():
                if position > self._furthest.get((node, group), (0, 0)):
                    self._furthest[node, group] = position
                    self.last_at = now
