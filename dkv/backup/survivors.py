"""``Survivors`` puts together the newest state that the stopped nodes of one cluster have among them, for ``dkv
restore`` and ``dkv recover``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from dkv.backup import bootstrap, copies, unshard
from dkv.backup.stopped_node import Progress, Stopped, counted, stopped_node
from dkv.backup.unshard import Replica
from dkv.directory import load_hints, members_in
from dkv.errors import StartupError
from dkv.kv import features
from dkv.placement import table as tables
from dkv.raft.contracts import GroupId, NodeId
from dkv.slots import HOME, SLOTS


class Gaps(NamedTuple):
    """Slots that nobody has whole, and slots of which there is only a copy that had stopped following its group."""

    missing: list[int]
    outdated: list[int]

    def __str__(self) -> str:
        """A clause for people, which is empty if there are no gaps. Keys are spread evenly over the slots."""
        kinds = (("nobody has", self.missing), ("there is only an outdated copy of", self.outdated))
        return ", and ".join(
            f"{text} {100 * len(slots) / SLOTS:.1f} % of the keys ({len(slots)} of {SLOTS} slots)"
            for text, slots in kinds
            if slots
        )


@contextmanager
def survivors_in(directories: Sequence[Path], progress: Progress) -> Iterator[Survivors]:
    """The directories are locked meanwhile. Raises as ``Stopped.load`` does."""
    with ExitStack() as stack:
        distinct = {directory.resolve(): directory for directory in directories}.values()
        first, *others = [stack.enter_context(stopped_node(directory)) for directory in distinct]
        for node in others:
            if node.identity.cluster != first.identity.cluster:
                raise StartupError(
                    f"{node.directory} is of cluster {node.identity.cluster}, and {first.directory} of "
                    f"{first.identity.cluster}: name the directories of one cluster"
                )
        yield Survivors([first, *others], progress)


class Survivors:
    """``home`` is the newest state of that group. ``greatest`` is of all revisions and fencing tokens."""

    def __init__(self, nodes: list[Stopped], progress: Progress) -> None:
        self.nodes, self._progress = nodes, progress
        self.written_s = max(node.written_s for node in nodes)
        self.term = max(node.logs[HOME].term for node in nodes)
        groups = sorted({group for node in nodes for group in node.logs})
        self.newest = {group: self._ranked(group)[0] for group in groups}
        self._replicas = [Replica(group, node.load(group, progress)) for group, node in self.newest.items()]
        self.home = self._replicas[0].machine
        if not self.home.applied_index:
            raise StartupError(f"the node of {nodes[0].directory} stopped before it had received any data")
        row = self.home.system.get(tables.KEY)
        self.table = tables.unsharded((), None) if row is None else tables.decode(row.value)
        self.is_sharded = self.home.shard is not None or len(groups) > 1
        self._add_older_replicas()
        self._holders = [unshard.holder(self._replicas, slot) for slot in range(SLOTS)]
        self.gaps = self._gaps()
        self.revision = max(
            max(
                self.newest[each.group].logs[each.group].last.index + each.ownership.revision_offset,
                each.ownership.cursor.revision,
            )
            for each in self._replicas
        )
        self.greatest = max(self.revision, self.home.locks.token)
        self.feature_level = features.unsharded(self.home.feature_level)
        self.endings = unshard.end_transactions(self._replicas)
        self.keys = unshard.Merge(self._replicas).count()
        # A hint has the address that gossip knew last, which may be newer than the row.
        hints = load_hints(self.newest[HOME].directory / "members.json")
        self.members = list({each.identity: each for each in (*members_in(self.home.system), *hints)}.values())

    def voters(self, group: GroupId) -> tuple[NodeId, ...]:
        """Home's log knows its own. Of the other groups the table knows more than a replica that was closed."""
        if group == HOME or (placement := self.table.groups.get(group)) is None:
            return self.newest[group].logs[group].voters
        return tuple(node for node in placement.hosts if node not in placement.adding)

    def slots_from(self, group: GroupId) -> int:
        return sum(holder is not None and holder.group == group for holder in self._holders)

    def blocks(self, revision: int, without: tuple[str, ...]) -> Iterator[bytes]:
        """One group's state as of ``revision``, without the system rows that begin so. This uses the states up."""
        size_bytes = sum(replica.machine.size_bytes for replica in self._replicas)
        if self.is_sharded:
            blocks = bootstrap.merged(self._replicas, revision, without)
        else:
            blocks = copies.copy(self.home.freeze(), revision, without)
        return counted(blocks, "writing", size_bytes, self._progress)

    def _ranked(self, group: GroupId) -> list[Stopped]:
        """Who has a log of the group, the newest first, as an election compares them."""
        nodes = [node for node in self.nodes if group in node.logs]
        return sorted(nodes, key=lambda node: (-node.logs[group].last.term, -node.logs[group].last.index))

    def _add_older_replicas(self) -> None:
        """A replica that lagged may still have a slot which has since moved to a group that is lost."""
        for group in self.newest:
            for node in self._ranked(group)[1:]:
                if not (missing := [slot for slot in range(SLOTS) if unshard.holder(self._replicas, slot) is None]):
                    return
                older = Replica(group, node.load(group, self._progress))
                if any(unshard.holder([older], slot) for slot in missing):
                    self._replicas.append(older)

    def _gaps(self) -> Gaps:
        gaps, here = Gaps([], []), {node.identity.identity for node in self.nodes}
        for slot, holder in enumerate(self._holders):
            if holder is None:
                gaps.missing.append(slot)
                continue
            has_left = self.table.slots[slot] != holder.group and self.table.epochs[slot] >= holder.ownership.epoch
            had_no_vote = holder.group != HOME and here.isdisjoint(self.voters(holder.group))
            if has_left or had_no_vote or holder in self._replicas[len(self.newest) :]:
                gaps.outdated.append(slot)
        return gaps
