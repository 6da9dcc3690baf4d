"""Chooses the checkpoint from which a replica starts: the newest one that matches its log.

If the log and a checkpoint disagree, the log is right, because of the order in which the files are written:

- A node's own checkpoint at index i is begun only after entry i is on disk. So i lies in the log, and the checkpoint
  matches it.
- A snapshot's file is durable *before* the log is reset, in one transaction, to exactly the snapshot's last two
  entries. So a checkpoint beyond the log's end, or with another term at its index, is a snapshot that was received but
  never installed.
- Older checkpoints are deleted, and the log is trimmed, only after a newer checkpoint is durable, and the log keeps the
  two entries that a checkpoint ends with. So a log that no longer begins with ``GENESIS`` always has a matching
  checkpoint.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final

from dkv.raft.contracts import GENESIS, NO_OP, CheckpointHeader, CheckpointStore, Damaged, Entry, LoggedState

LOST_TERM: Final = -1
"""The term of the placeholder for an entry that could not be read at startup. See ``without_lost``."""


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """The checkpoint and commit index from which a replica starts.

    If ``checkpoint`` is None, the replica starts from the empty state and applies every entry after ``GENESIS``.
    """

    checkpoint: CheckpointHeader | None
    commit_index: int
    """The best known lower bound of the commit index.

    It is the greater of the log's stored commit index and the checkpoint's index, since a checkpoint holds only
    committed entries.
    """
    discarded: tuple[int, ...]
    """Indexes of the checkpoints that are to be deleted."""

    @property
    def applied_index(self) -> int:
        """The index of the last entry that is already applied in the state from which the replica starts."""
        return self.checkpoint.last.index if self.checkpoint else GENESIS[-1].index


def recovery_point(logged: LoggedState, checkpoints: Sequence[CheckpointHeader]) -> RecoveryPoint:
    """Choose the starting point, given the headers of all complete checkpoints in any order.

    Raises ``Damaged`` if the log has been trimmed and no checkpoint matches it.
    """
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
    """Trim the log to a checkpoint that covers all its unreadable entries. Return None if there is no such checkpoint.

    The checkpoint must provably match this log, because it could be a snapshot that was received but never installed.
    The log's entries would not follow from such a snapshot. A checkpoint matches if the log is committed up to the
    checkpoint's index. It also matches if the log has an entry of the checkpoint's term at that index or right after it
    (Raft §5.3, Log Matching).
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
    """Return a stub of two entries to replace the damaged log of a replica whose group has left this node.

    See ``closed_replicas``. No checkpoint matches the stub, so if the replica is opened again, ``recovery_point``
    raises ``Damaged`` in every version of dkv.
    """
    last_index = max(logged.entries[-1].index, len(GENESIS))
    return replace(logged, entries=[Entry(NO_OP, last_index - 1, 0), Entry(NO_OP, last_index, 0)])


def read_through(checkpoints: CheckpointStore, index: int) -> Iterator[int]:
    """Verify the checkpoint at ``index`` one block at a time, and yield each block's size in bytes.

    Raises ``CheckpointCorrupt`` or ``DiskFull``.
    """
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
