"""The two files' recovery rule: which checkpoint, with this log, is the state that the node stopped with.

Pure. The log is the judge, because its transactions are the decisions: - A node's own checkpoint at i is
begun after the commit that made i durable: i lies in the log, and matches it. - A snapshot's file is durable
*before* the log is reset, in one transaction, to exactly the snapshot's two base entries. So a checkpoint
beyond the log's end, or beside it (another term at its index), is an install that did not happen. - Older
checkpoints are deleted, and the log is trimmed, only after a newer one is durable; the log keeps the two
entries that a checkpoint ends with. So a log that begins above ``GENESIS`` has its checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final

from dkv.raft.contracts import GENESIS, NO_OP, CheckpointHeader, CheckpointStore, Damaged, Entry, LoggedState

LOST_TERM: Final = -1
"""The term of what stands in for an entry that a start could not read, until ``without_lost`` has decided."""


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """Where a replica starts. ``checkpoint`` None: from the empty state, applying everything after
    ``GENESIS``."""

    checkpoint: CheckpointHeader | None
    commit_index: int
    """The best lower bound: what a checkpoint holds was committed."""
    discarded: tuple[int, ...]
    """Indexes of the checkpoints that are to be deleted."""

    @property
    def applied_index(self) -> int:
        """Everything up to here is in the state."""
        return self.checkpoint.last.index if self.checkpoint else GENESIS[-1].index


def recovery_point(logged: LoggedState, checkpoints: Sequence[CheckpointHeader]) -> RecoveryPoint:
    """``checkpoints``: the headers of all complete ones, in any order. ``Damaged`` if none is left to
    start from."""
    entries = logged.entries
    assert len(entries) >= len(GENESIS), f"a log keeps two entries at least, this one has {len(entries)}"
    matching = [header for header in checkpoints if _lies_in(header, entries)]
    chosen = max(matching, key=lambda header: header.last.index, default=None)
    if chosen is None and entries[0].index > GENESIS[0].index:
        raise Damaged(_nothing_to_start_from(entries, checkpoints))
    discarded = sorted(header.last.index for header in checkpoints if header is not chosen)
    commit_index = max(logged.commit_index, chosen.last.index if chosen else GENESIS[-1].index)
    assert commit_index <= entries[-1].index, f"commit index {commit_index} beyond {entries[-1].index}"
    return RecoveryPoint(chosen, commit_index, tuple(discarded))


def without_lost(logged: LoggedState, checkpoints: Sequence[CheckpointHeader]) -> LoggedState | None:
    """The log trimmed to a checkpoint that covers all its lost entries; None if no checkpoint does.

    The checkpoint must be shown to lie in this log, or it might be a snapshot that was never installed, behind which
    the log's entries do not belong. It does if the log is committed that far, or has an entry of the checkpoint's term
    at its index or right behind it (Raft §5.3, Log Matching).
    """
    entries = logged.entries
    lost_index = max(entry.index for entry in entries if entry.term == LOST_TERM)
    for header in sorted(checkpoints, key=lambda each: each.last.index, reverse=True):
        last = header.last
        if lost_index <= last.index <= entries[-1].index:
            at, *behind = entries[last.index - entries[0].index :]
            terms = [entry.term for entry in (at, *behind[:1]) if entry.term != LOST_TERM]
            if last.index <= logged.commit_index or terms[:1] == [last.term]:
                return replace(logged, entries=[header.previous, last, *behind], base_voters=header.voters)
    return None


def emptied(logged: LoggedState) -> LoggedState:
    """What is kept of a closed replica's log that has lost entries: no checkpoint lies in it, so ``recovery_point``
    raises ``Damaged`` if the replica is ever opened again, in every version."""
    last_index = max(logged.entries[-1].index, len(GENESIS))
    return replace(logged, entries=[Entry(NO_OP, last_index - 1, 0), Entry(NO_OP, last_index, 0)])


def read_through(checkpoints: CheckpointStore, index: int) -> Iterator[int]:
    """The sizes of a checkpoint's blocks, as each is read and checked. Raises ``CheckpointCorrupt`` or ``DiskFull``."""
    with closing(checkpoints.open(index)) as file:
        yield from map(len, file.blocks())


def _lies_in(header: CheckpointHeader, entries: Sequence[Entry]) -> bool:
    offset = header.last.index - entries[0].index
    return (
        0 < offset < len(entries)
        and entries[offset].term == header.last.term
        and entries[offset - 1].term == header.previous.term
    )


def _nothing_to_start_from(entries: Sequence[Entry], checkpoints: Sequence[CheckpointHeader]) -> str:
    found = ", ".join(f"{header.last.index} (term {header.last.term})" for header in checkpoints) or "none"
    return (
        f"the log begins at entry {entries[0].index} (term {entries[0].term}), and the checkpoint that holds "
        f"what was before it is missing or damaged: one between {entries[1].index} and {entries[-1].index} is "
        f"needed, complete ones found: {found}"
    )
