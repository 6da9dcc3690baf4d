"""Chooses the checkpoint and entries from which to rebuild a group's state, given logs that may have holes.

``dkv restore`` and ``dkv recover`` use this module for every Raft group. A normal startup does not use it, but requires
a complete log (see ``recovery``). This module does no I/O.

Invariant: the result is a state that a replica had or could have had. No entry is skipped, and each entry is applied
only after the entries that originally preceded it. If the logs show that further entries existed, those are reported as
missing.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from dkv.raft.configuration import fold
from dkv.raft.contracts import GENESIS, NO_OP, CheckpointHeader, Entry, GroupState, NodeId


@dataclass(frozen=True, slots=True)
class LogRemains:
    """The readable part of one Raft group's log at one node.

    ``state`` is the log's last readable metadata. ``entries`` are consistent with it: each entry was either in the log
    when that metadata was written, or had been committed and trimmed earlier. ``is_end_proven`` is true if the log
    certainly had no later changes. Otherwise later changes may be lost.

    Without ``has_state``, the metadata is lost and ``state`` is a guess. ``entries`` may then include rows that awaited
    deletion, so they must pass ``without_leftovers``.
    """

    state: GroupState
    entries: Mapping[int, Entry]
    is_end_proven: bool
    has_state: bool = True

    @property
    def commit_index(self) -> int:
        """A lower bound of the commit index. A checkpoint covers a log's first two entries, so those are committed."""
        return commit_index_of(self.state)


class Copy(NamedTuple):
    """One node's copy of a Raft group's files: the readable part of the log, and the checkpoints.

    ``checkpoints`` leaves out the checkpoints that belong to another cluster or are known to be damaged.
    """

    log: LogRemains
    checkpoints: Sequence[CheckpointHeader]


@dataclass(frozen=True, slots=True)
class Choice:
    """The recipe for rebuilding a group's state: load ``checkpoint``, and then apply ``entries``.

    Without a checkpoint, the entries are applied to the empty state.
    """

    checkpoint: CheckpointHeader | None
    checkpoint_from: int
    """Which node's files hold the checkpoint, as an index into the ``copies`` that were passed to ``choose``."""
    entries: list[Entry]
    last: Entry
    last_from: int
    """Which node's files hold ``last``, the state's last entry, as an index into the ``copies`` passed to
    ``choose``.
    """
    commit_index: int
    """A lower bound of the commit index.

    The later entries, up to ``last``, are not known to be committed, but may have been acknowledged to clients.
    """
    voters: tuple[NodeId, ...]
    missing: range
    """The indexes of entries that some node's log is known to have had, but that the rebuilt state lacks."""


def commit_index_of(state: GroupState) -> int:
    """Return the greatest index that ``state`` proves to be committed."""
    return max(state.commit_index, state.first_index + 1)


def unknown_log(entries: Mapping[int, Entry]) -> LogRemains:
    """Return the remains of a log whose metadata is lost, so that none of its entries is known to be committed."""
    last = entries[max(entries)] if entries else GENESIS[-1]
    state = GroupState(last.term, None, 0, (), GENESIS[0].index, last.index)
    return LogRemains(state, entries, is_end_proven=False, has_state=False)


def without_leftovers(log: LogRemains, checkpoint: CheckpointHeader | None, *, has_checkpoint_file: bool) -> LogRemains:
    """Drop the entries that a snapshot may have replaced, if the log's metadata is lost.

    Only the metadata tells such entries from those that the snapshot began with. All of them precede the node's newest
    ``checkpoint``, which is None if it is missing or damaged. No entry can be trusted if it is damaged.

    A group without any checkpoint file has probably never had a snapshot, so its log is used from the beginning.
    """
    if log.has_state:
        return log
    if not has_checkpoint_file:
        return replace(log, entries=_unbroken_beginning(log.entries))
    first_index = log.state.last_index + 1 if checkpoint is None else checkpoint.last.index
    return replace(log, entries={index: entry for index, entry in log.entries.items() if index >= first_index})


def _unbroken_beginning(entries: Mapping[int, Entry]) -> dict[int, Entry]:
    """Return a log's entries from its beginning up to the first hole, or the first sign of a deleted snapshot.

    Each leader begins its term with an empty entry. If the term changes at another entry, a snapshot has put it there.
    """
    kept = {entry.index: entry for entry in GENESIS}
    last = GENESIS[-1]
    while (entry := entries.get(last.index + 1)) is not None:
        if last != GENESIS[-1] and entry.term != last.term and entry.command != NO_OP:
            break
        kept[entry.index] = entry
        last = entry
    return kept


def ranked(copies: Sequence[Copy]) -> list[int]:
    """Return the indexes into ``copies``, sorted with the most up-to-date log first.

    Logs are compared as in a Raft election: by the last entry's term, and then by its index.
    """
    return sorted(range(len(copies)), key=lambda position: _newest_possible(copies[position]), reverse=True)


def choose(copies: Sequence[Copy]) -> Choice:
    """Return the newest state that can be assembled from several nodes' copies of one group's files.

    Normally only the newest copy is used. All copies are combined in two cases: if the newest copy lacks entries, or if
    another copy may have later entries than those that are still readable in the newest copy.
    """
    newest, *others = order = ranked(copies)
    alone = _assemble(copies, [newest])
    if not alone.missing and all(_newest_possible(copies[other]) <= _place(alone.last) for other in others):
        return alone
    return _assemble(copies, order)


def is_outvoted(voters: Collection[NodeId], proven: Collection[NodeId]) -> bool:
    """Whether the nodes in ``proven``, whose logs are known to be complete, are a majority of ``voters``.

    If so, their logs hold every acknowledged entry, because any two majorities share a voter. It then does not matter
    which entries the other nodes have lost.
    """
    return 2 * len(set(voters).intersection(proven)) > len(voters)


def _assemble(copies: Sequence[Copy], sources: Sequence[int]) -> Choice:
    """Choose the checkpoint and entries for a group's state, using only ``copies[i]`` for each ``i`` in ``sources``.

    Start with the newest checkpoint of these copies. Add the committed entries, each from any copy that has it. Then
    add the newest sequence of further entries, all taken from a single copy.
    """
    headers = [(header, source) for source in sources for header in copies[source].checkpoints]
    checkpoint, checkpoint_from = max(headers, key=lambda each: each[0].last.index, default=(None, sources[0]))
    committed = GENESIS[-1] if checkpoint is None else checkpoint.last
    entries = list[Entry]()
    last_from = checkpoint_from
    while found := _committed_at(copies, sources, committed.index + 1):
        committed, last_from = found
        entries.append(committed)
    last = committed
    tail = list[Entry]()
    for source in sources:
        if (other := _tail(copies[source].log, committed)) and _place(other[-1]) > _place(last):
            last = other[-1]
            last_from = source
            tail = other
    entries += tail
    base_voters = copies[last_from].log.state.base_voters if checkpoint is None else checkpoint.voters
    lacking = [indexes for copy in copies if (indexes := _beyond(copy, committed, last))]
    missing = range(min(each.start for each in lacking), max(each.stop for each in lacking)) if lacking else range(0)
    voters = fold(base_voters, entries)
    return Choice(checkpoint, checkpoint_from, entries, last, last_from, committed.index, voters, missing)


def _committed_at(copies: Sequence[Copy], sources: Sequence[int], index: int) -> tuple[Entry, int] | None:
    """Return the committed entry at ``index`` and the position of a copy that has it, or None.

    All logs agree on a committed entry, so any copy can fill a hole in another.
    """
    for source in sources:
        log = copies[source].log
        if index <= log.commit_index and index in log.entries:
            return log.entries[index], source
    return None


def _tail(log: LogRemains, committed: Entry) -> list[Entry]:
    """Return the consecutive entries of ``log`` after the entry ``committed``.

    The result is empty unless these entries provably continue the history that ends with ``committed``.
    """
    tail: list[Entry] = []
    while (entry := log.entries.get(committed.index + 1 + len(tail))) is not None:
        tail.append(entry)
    if not tail or _contradicts(log, committed):
        return []
    # One leader wrote all entries of a term, so the next entry of the same term follows this one (Raft §5.3).
    is_proven = committed.index in log.entries or committed.index <= log.commit_index or tail[0].term == committed.term
    return tail if is_proven else []


def _contradicts(log: LogRemains, committed: Entry) -> bool:
    """Whether ``log`` has a different entry at the index of ``committed``. If so, none of its later entries was ever
    acknowledged.
    """
    return log.entries.get(committed.index, committed).term != committed.term


def _beyond(copy: Copy, committed: Entry, last: Entry) -> range:
    """Return the indexes of the entries that the copy once had, and that a state ending with ``last`` lacks."""
    log = copy.log
    if _newest_possible(copy) <= _place(last) or _contradicts(log, committed):
        return range(0)
    shared = last.index if log.state.last_index > last.index else committed.index + len(_tail(log, committed))
    return range(shared + 1, log.state.last_index + 1)


def _newest_possible(copy: Copy) -> tuple[int, int]:
    """Return the greatest term and index that the copy may have reached, in its log or in a checkpoint.

    If the log's last entry is lost, the node's term is used as an upper bound of that entry's term.
    """
    state = copy.log.state
    last = copy.log.entries.get(copy.log.state.last_index)
    log_end = (state.term, state.last_index) if last is None else _place(last)
    return max([log_end, *(_place(header.last) for header in copy.checkpoints)])


def _place(entry: Entry) -> tuple[int, int]:
    return entry.term, entry.index
