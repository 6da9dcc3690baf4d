"""Assembles the newest state that can be recovered from the stopped nodes of one cluster.

``dkv restore`` and ``dkv recover`` use this module. ``dkv.raft.storage.salvage`` decides which checkpoint and entries
each Raft group's state is made of. Keys are hashed into *slots*, which move between groups. The *home* group is on
every node, and holds the *table* that maps slots to groups and groups to nodes.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from dkv.backup import bootstrap, copies, unshard
from dkv.backup.stopped_node import Progress, Stopped, counted, stopped_node
from dkv.backup.unshard import Replica
from dkv.directory import load_hints, members_in
from dkv.errors import StartupError
from dkv.kv import features
from dkv.kv.state_machine import KeyValue
from dkv.placement import table as tables
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.messages import REGULAR
from dkv.raft.storage import salvage
from dkv.raft.storage.checkpoint import OpenCheckpoint
from dkv.raft.storage.salvage import Choice, Copy
from dkv.slots import HOME, SLOTS


class Gaps(NamedTuple):
    """The hash slots whose keys could not be fully recovered.

    ``missing`` has the slots of which no node has a complete copy. ``outdated`` has the slots whose only copy comes
    from a replica that had stopped receiving their writes.
    """

    missing: list[int]
    outdated: list[int]

    def __str__(self) -> str:
        """Describe the missing and outdated slots for a message, or return "" if there are none.

        Keys hash evenly, so the percentage of slots is given as the percentage of keys.
        """
        kinds = (("nobody has", self.missing), ("there is only an outdated copy of", self.outdated))
        return ", and ".join(
            f"{text} {100 * len(slots) / SLOTS:.1f} % of the keys ({len(slots)} of {SLOTS} slots)"
            for text, slots in kinds
            if slots
        )


class Loss(NamedTuple):
    """The entries of a group that were lost to damage.

    The entries from ``first_index`` to ``last_index`` are certainly lost; that range may be empty. Unless
    ``is_end_proven``, any number of later entries may be lost too.
    """

    group: GroupId
    first_index: int
    last_index: int
    is_end_proven: bool

    def __str__(self) -> str:
        """Describe the loss for a message."""
        if self.last_index < self.first_index:
            return f"entries of group {self.group} from {self.first_index} on may be missing"
        text = f"entries {self.first_index} to {self.last_index} of group {self.group} are missing"
        if self.last_index == self.first_index:
            text = f"entry {self.first_index} of group {self.group} is missing"
        return text if self.is_end_proven else f"{text}, and later ones may be"


@contextmanager
def survivors_in(directories: Sequence[Path], progress: Progress) -> Iterator[Survivors]:
    """Read the directories of stopped nodes, and keep them locked until the ``with`` block ends.

    Raises ``StartupError``, ``BadBlocks``, ``DiskFull`` or ``OSError``.
    """
    with ExitStack() as stack:
        distinct = {directory.resolve(): directory for directory in directories}.values()
        first, *others = [stack.enter_context(stopped_node(directory, progress)) for directory in distinct]
        for node in others:
            if node.identity.cluster != first.identity.cluster:
                raise StartupError(
                    f"{node.directory} belongs to cluster {node.identity.cluster}, and {first.directory} to "
                    f"{first.identity.cluster}: name the directories of one cluster"
                )
        yield Survivors([first, *others], progress)


class Survivors:
    """The state of a cluster, as far as it can be recovered from its stopped ``nodes``.

    - ``choices``: for each Raft group, the checkpoint and log entries from which its state is rebuilt.
    - ``newest``: for each Raft group, the node that has its last log entry.
    - ``home``: the state of the *home* group, which runs on every node and holds the cluster's metadata.
    - ``greatest``: an upper bound of all revisions and fencing tokens found in the files.
    """

    def __init__(self, nodes: list[Stopped], progress: Progress) -> None:
        self.nodes = nodes
        self._progress = progress
        self.written_s = max(node.written_s for node in nodes)
        self.choices: dict[GroupId, Choice] = {}
        self.newest: dict[GroupId, Stopped] = {}
        self._replicas: list[Replica] = []
        groups = sorted({HOME, *(group for node in nodes for group in node.copies)})
        for group in groups:
            self._take(group)
        self.home = self._replicas[0].machine
        self.term = max([self.choices[HOME].last.term, *(copy.log.state.term for _, copy in self._copies(HOME))])
        row = self.home.system.get(tables.KEY)
        self.table = tables.unsharded((), None) if row is None else tables.decode(row.value)
        self.is_sharded = self.home.shard is not None or len(groups) > 1
        self.losses = [loss for group in groups if (loss := self._loss(group))]
        if not any(replica.machine.applied_index for replica in self._replicas):
            raise StartupError(self._why_empty())
        self.complete_s = min(node.complete_s for node in nodes) if self.losses else self.written_s
        self._add_older_replicas()
        self._holders = [self._holder(slot) for slot in range(SLOTS)]
        self.gaps = self._gaps()
        self.revision = max(
            max(
                self.choices[each.group].last.index + each.ownership.revision_offset,
                each.ownership.cursor.revision,
            )
            for each in self._replicas
        )
        # A lost entry may have moved slots, which raises one group's revisions above another's. So the bound adds the
        # number of lost entries of all groups.
        self.greatest = max(self.revision, self.home.locks.token) + sum(map(self._seen_beyond, groups))
        self.feature_level = features.unsharded(self.home.feature_level)
        self.endings = unshard.end_transactions(self._replicas)
        self.keys = unshard.Merge(self._replicas).count()
        # ``members.json`` has the last address from gossip, which may be newer than the member's row.
        hints = load_hints(self.newest[HOME].source / "members.json")
        self.members = list({each.identity: each for each in (*members_in(self.home.system), *hints)}.values())

    def voters(self, group: GroupId) -> tuple[NodeId, ...]:
        """Return the voters of a Raft group.

        For the home group, which holds the cluster's metadata, they come from its log. For other groups they come from
        the shard table, because a node's leftover replica of a group may have an outdated list.
        """
        if group == HOME or (placement := self.table.groups.get(group)) is None:
            return self.choices[group].voters
        return tuple(node for node in placement.hosts if node not in placement.adding)

    def slots_from(self, group: GroupId) -> int:
        return sum(holder is not None and holder.group == group for holder in self._holders)

    def blocks(self, revision: int, without: tuple[str, ...]) -> Iterator[bytes]:
        """Return the merged state as the checkpoint blocks of one group at ``revision``.

        This consumes the groups' states. System rows (dkv's own keys) with a prefix in ``without`` are left out.
        """
        size_bytes = sum(replica.machine.size_bytes for replica in self._replicas)
        if self.is_sharded:
            blocks = bootstrap.merged(self._replicas, revision, without)
        else:
            blocks = copies.copy(self.home.freeze(), revision, without)
        return counted(blocks, "writing", size_bytes, self._progress)

    def _copies(self, group: GroupId) -> list[tuple[Stopped, Copy]]:
        """Return each node's copy of a Raft group's log and checkpoints.

        A node that detected damage while it was running (``verdict``) may have written wrong checkpoints. So its
        checkpoints are left out, unless all nodes with a copy have detected damage.
        """
        nodes = [node for node in self.nodes if group in node.copies]
        if all(node.verdict for node in nodes):
            return [(node, node.copies[group]) for node in nodes]
        return [(node, Copy(node.copies[group].log, []) if node.verdict else node.copies[group]) for node in nodes]

    def _take(self, group: GroupId) -> None:
        found = self._copies(group) or [(self.nodes[0], Copy(salvage.unknown_log({}), []))]
        choice = self.choices[group] = salvage.choose([copy for _, copy in found])
        self.newest[group] = found[choice.last_from][0]
        self._replicas.append(self._load(group, choice, found[choice.checkpoint_from][0]))

    def _load(self, group: GroupId, choice: Choice, node: Stopped) -> Replica:
        """Load the chosen checkpoint, which ``node`` has, and apply the chosen entries."""
        machine = KeyValue()
        which = f"group {group} of {node.identity.name}"
        if choice.checkpoint is not None:
            with closing(OpenCheckpoint(node.source / f"checkpoint-{group}-{choice.checkpoint.last.index}")) as file:
                machine = bootstrap.load(counted(file.blocks(), f"loading {which}", file.size_bytes, self._progress))
        for done, entry in enumerate(choice.entries):
            if entry.command[0] == REGULAR:
                machine.apply(entry.index, entry.command[1:])
                self._progress(f"applying the log of {which}", done, len(choice.entries))
        return Replica(group, machine)

    def _loss(self, group: GroupId) -> Loss | None:
        choice = self.choices[group]
        proven = [node.identity.identity for node in self.nodes if group in node.copies and node.is_end_proven(group)]
        is_end_proven = all(node.is_end_proven(group) for node in self.nodes if self._may_have(node, group))
        is_end_proven = is_end_proven or salvage.is_outvoted(self.voters(group), proven)
        if choice.missing:
            return Loss(group, choice.missing[0], choice.missing[-1], is_end_proven)
        return None if is_end_proven else Loss(group, choice.last.index + 1, choice.last.index, False)

    def _may_have(self, node: Stopped, group: GroupId) -> bool:
        placement = self.table.groups.get(group)
        me = node.identity.identity
        return group == HOME or group in node.copies or placement is None or not me or me in placement.hosts

    def _seen_beyond(self, group: GroupId) -> int:
        """Return how many log entries of this Raft group are known to have existed beyond those that were recovered.

        The number is based on the highest log index that appears in any node's files.
        """
        return max(0, max(node.seen.get(group, 0) for node in self.nodes) - self.choices[group].last.index)

    def _why_empty(self) -> str:
        if not self.losses:
            return f"the node of {self.nodes[0].directory} stopped before it had received any data"
        faults = "".join(f"in {node.source}, {what}; " for node in self.nodes for what in node.damage)
        return (
            f"no state is left: {faults}{'; '.join(map(str, self.losses))}, and the checkpoint that would hold them is "
            "missing or damaged. Name the data directories of other nodes, or restore a backup. If this is a copy of a "
            "running node's files: use dkv backup instead."
        )

    def _add_older_replicas(self) -> None:
        """Look for missing hash slots in outdated replicas, and add the replicas that have some of them.

        A slot can be missing because it was moved to a Raft group whose data are lost. A lagging replica of the slot's
        previous group may still have its keys.
        """
        for group in self.newest:
            found = self._copies(group)
            for node, copy in (found[position] for position in salvage.ranked([copy for _, copy in found])):
                if node is self.newest[group]:
                    continue
                if not (missing := [slot for slot in range(SLOTS) if self._holder(slot) is None]):
                    return
                older = self._load(group, salvage.choose([copy]), node)
                if older.machine.applied_index and any(unshard.holder([older], slot) for slot in missing):
                    self._replicas.append(older)

    def _holder(self, slot: int) -> Replica | None:
        """Return the replica with the newest complete copy of a hash slot, or None.

        A replica with an empty state is ignored. If the data of the first Raft group (the *home* group) are lost, its
        empty state would otherwise appear to own all slots.
        """
        holder = unshard.holder(self._replicas, slot)
        return holder if holder is not None and holder.machine.applied_index else None

    def _gaps(self) -> Gaps:
        gaps = Gaps([], [])
        here = {node.identity.identity for node in self.nodes}
        for slot, holder in enumerate(self._holders):
            if holder is None:
                gaps.missing.append(slot)
                continue
            has_left = self.table.slots[slot] != holder.group and self.table.epochs[slot] >= holder.ownership.epoch
            had_no_vote = holder.group != HOME and here.isdisjoint(self.voters(holder.group))
            if has_left or had_no_vote or holder in self._replicas[len(self.newest) :]:
                gaps.outdated.append(slot)
        return gaps
