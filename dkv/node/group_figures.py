"""What a node knows of each group, for its metrics and its troubles."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from dkv.groups import overview
from dkv.groups.atlas import Atlas
from dkv.metrics import GroupFigures
from dkv.raft.contracts import NodeId


def group_figures(atlas: Atlas, is_up: Callable[[NodeId], bool]) -> list[GroupFigures]:
    """Of all groups of the table, so that one is still told of when every node that has it is down."""
    table, found = overview.table_of(atlas), []
    for group, placement in sorted(table.groups.items()):
        local = atlas.serving(group)
        voters = local.replica.voters if local else [node for node in placement.hosts if node not in placement.adding]
        reachable = sum(node == atlas.me or is_up(node) for node in voters)
        figures = GroupFigures(group, table.slots.count(group), len(voters), reachable)
        if local is not None:
            status, shown = local.replica.status(), overview.replica_status(local)
            figures = replace(
                figures,
                has_leader=status.leader is not None,
                is_leader=status.leader == status.me,
                is_receiving=status.is_receiving,
                term=status.term,
                commit_index=status.commit_index,
                applied_index=status.applied_index,
                log_bytes=status.log_bytes,
                keys=shown["keys"],
                state_bytes=shown["state_bytes"],
                prepared=shown["prepared"],
                proposals_pending=local.router.pending,
                proposals_committed=local.router.committed_count,
                proposals_failed=local.router.failed_count,
                proposals_applied=status.applied_count,
            )
        found.append(figures)
    return found


class Totals:
    """Sums of the groups' counters that do not fall when a replica leaves: Prometheus would see a restart."""

    def __init__(self) -> None:
        self._last: dict[tuple[int, str], int] = {}
        self._sums: dict[str, int] = {}

    def of(self, name: str, groups: Iterable[GroupFigures]) -> int:
        """What a replica counted between the last call and its end is missed."""
        total = self._sums.get(name, 0)
        for group in groups:
            count, last = getattr(group, name) or 0, self._last.get((group.id, name), 0)
            total += count - last if count >= last else count
            self._last[group.id, name] = count
        self._sums[name] = total
        return total
