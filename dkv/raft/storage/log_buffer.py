"""Buffers the changes to one group's log until the next disk commit, as at most one truncation and one append.

Everything stays in the buffer until ``written`` says that it is on disk, so a commit that found the disk full is simply
tried again. The assertions check Raft's invariants: a term never falls, a node votes once per term, and committed
entries are never truncated.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Final

import msgspec

from dkv.raft.contracts import GENESIS, Change, Entry, GroupId, GroupState, LoggedState, NodeId

COMMIT_INDEX_TURNS_MAX: Final = 64
"""A changed commit index is written to disk after this many turns, even if there is nothing else to write.

A turn is one iteration of the node's Raft loop. With only heartbeats to handle, this many turns take a few seconds. The
commit index is not written at once because it is not worth an fsync: it only speeds up the next startup.
"""


class ChangeKind(StrEnum):
    """A kind of change that a disk commit makes to a group's log, such as an append or a vote.

    Tests can inject a crash before or after a commit. These crash points are named after the kinds of change.
    """

    APPEND = "append"
    VOTE = "vote"
    """The term or the vote changes."""
    TRIM = "trim"
    INSTALL = "install"
    """The log is replaced with the last two entries of an installed snapshot."""


def genesis_state(base_voters: Sequence[NodeId]) -> GroupState:
    """Return the metadata of a new log, which holds only the two initial entries (``GENESIS``)."""
    first, last = GENESIS
    return GroupState(0, None, last.index, tuple(base_voters), first.index, last.index)


class LogBuffer:
    """A ``GroupLog`` that collects changes in memory, for ``Storage`` to commit.

    ``state`` is the log's metadata on disk, and ``read()`` fetches its entries from there.
    """

    def __init__(self, group: GroupId, state: GroupState, read: Callable[[], list[Entry]]) -> None:
        self.group = group
        self.state = state
        """The metadata as it will be after the next commit."""
        self.appended: list[Entry] = []
        self._read = read
        self._dirty = False
        self._commit_index_turns = 0
        self._stored = state

    # ---- dkv.raft.contracts.GroupLog

    def load(self) -> LoggedState:
        """Read the log from disk. Allowed only before any change was buffered."""
        assert not self._dirty, f"group {self.group}: the log must be loaded once, before it is changed"
        state = self.state
        return LoggedState(self._read(), state.term, state.vote, state.commit_index, state.base_voters)

    def append(self, entry: Entry) -> None:
        """Add an entry at the end."""
        assert entry.index == self.state.last_index + 1, (
            f"group {self.group}: entry {entry.index} does not follow {self.state.last_index}"
        )
        self.appended.append(entry)
        self._update_state(last_index=entry.index)

    def truncate_from(self, index: int) -> None:
        """Drop the entries from ``index`` on (a conflict with the leader's log, Raft §5.3)."""
        state = self.state
        assert max(state.commit_index, state.first_index + 1) < index <= state.last_index + 1, (
            f"group {self.group}: cannot cut at {index}: the log is {state.first_index}..{state.last_index}, "
            f"committed up to {state.commit_index}"
        )
        self.appended = [entry for entry in self.appended if entry.index < index]
        self._update_state(last_index=index - 1)

    def trim_to(self, index: int, base_voters: Sequence[NodeId]) -> None:
        """Drop the entries before ``index``, which a checkpoint covers. ``base_voters`` are the voters at ``index``."""
        state = self.state
        assert state.first_index <= index < state.last_index, (
            f"group {self.group}: cannot trim to {index}: two entries stay of {state.first_index}..{state.last_index}"
        )
        self._update_state(first_index=index, base_voters=tuple(base_voters))

    def reset(self, base: Sequence[Entry], base_voters: Sequence[NodeId]) -> None:
        """Replace the log with ``base``, the last two entries that an installed snapshot covers."""
        previous, last = base
        assert previous.index + 1 == last.index, f"group {self.group}: {previous.index}, {last.index} are no base"
        assert last.index >= max(self.state.commit_index, self.state.first_index + 1), (
            f"group {self.group}: a snapshot up to {last.index} would take back what is committed up to "
            f"{self.state.commit_index}"
        )
        self.appended = [previous, last]
        self._update_state(
            first_index=previous.index,
            last_index=last.index,
            commit_index=last.index,
            base_voters=tuple(base_voters),
        )

    def set_hard_state(self, term: int, vote: NodeId | None) -> None:
        """Record the current term, and this node's vote in it."""
        state = self.state
        assert term >= state.term, f"group {self.group}: the term cannot fall from {state.term} to {term}"
        assert term > state.term or state.vote is None or vote == state.vote, (
            f"group {self.group}: a second vote in term {term}: {vote} after {state.vote}"
        )
        if (term, vote) != (state.term, state.vote):
            self._update_state(term=term, vote=vote)

    def set_commit_index(self, index: int) -> None:
        """Record a lower bound of the commit index.

        An index below the stored one is ignored. Such indexes are normal after a restart, while the replica's commit
        index is rising to its old value.

        This is the only method that may be called while another thread writes the buffer to disk. That write stores
        either the old index or the new one.
        """
        assert index <= self.state.last_index, (
            f"group {self.group}: commit index {index} beyond the log's end {self.state.last_index}"
        )
        if index > self.state.commit_index:
            self.state = msgspec.structs.replace(self.state, commit_index=index)

    # ---- called by the storage

    @property
    def is_due(self) -> bool:
        """Whether the buffer has to be written to disk in this turn (the current pass of the node's Raft work)."""
        return self._dirty or self._commit_index_turns + 1 >= COMMIT_INDEX_TURNS_MAX

    def end_turn(self) -> bool:
        """Record the end of a turn (one iteration of the Raft loop). Return whether the buffer must be written now."""
        is_due = self.is_due
        if self.state is not self._stored:
            self._commit_index_turns += 1
        return is_due

    def change_kinds(self) -> list[ChangeKind]:
        """Return the kinds of change that the next commit will make, in a fixed order."""
        now = self.state
        stored = self._stored
        is_install = bool(self.appended) and self.appended[0].index == now.first_index
        kinds = [ChangeKind.APPEND] if self.appended and not is_install else []
        if now.term != stored.term or now.vote != stored.vote:
            kinds.append(ChangeKind.VOTE)
        if is_install:
            kinds.append(ChangeKind.INSTALL)
        elif now.first_index > stored.first_index:
            kinds.append(ChangeKind.TRIM)
        return kinds

    def change(self) -> Change:
        """Return the change that the next commit has to write."""
        return Change(self.group, self.state, self.appended)

    def written(self) -> None:
        """Empty the buffer, because its changes are on disk."""
        self.appended = []
        self._dirty = False
        self._commit_index_turns = 0
        self._stored = self.state

    def _update_state(self, **changes: object) -> None:
        self.state = msgspec.structs.replace(self.state, **changes)
        self._dirty = True
