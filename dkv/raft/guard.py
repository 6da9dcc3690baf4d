"""Checks and corrects the messages that go into pysyncobj, and the replies that come out of it.

pysyncobj 0.3.17 truncates entries that match the leader's, trusts commit indexes that it did not check, sends replies
without a term, and counts votes instead of voters. Each of these bugs can lose acknowledged writes. Each rule against
them is one method here, and ``docs/internals/raft.md`` lists the bugs with their rules. pysyncobj still makes the
decisions, but it never receives a message that it would handle wrongly. This module does no I/O.
"""

from collections.abc import Collection
from typing import Protocol

import msgspec

from dkv.errors import FatalError
from dkv.raft.configuration import decode_change, is_change
from dkv.raft.contracts import Damaged, Entry, NodeId
from dkv.raft.messages import CONFIGURATION, NO_OP, REGULAR, AppendEntries, AppendReply, BadMessage


class LogView(Protocol):
    """The part of the log's interface that the guard reads."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...


class Judged(msgspec.Struct, frozen=True, gc=False):
    """An AppendEntries message that ``Guard`` has corrected for pysyncobj, with the facts needed to correct the reply.

    If pysyncobj accepts the append, this replica's log is known to match the leader's up to ``proven_index``.
    ``mismatch`` is true if pysyncobj will refuse the append, because this replica's log differs at ``previous_index``
    or ends before it.
    """

    message: AppendEntries
    proven_index: int
    mismatch: bool
    quiet: bool = False
    """Whether the leader expects no reply if the append is accepted."""


class Guard:
    """Checks and corrects the messages into and out of one replica's pysyncobj engine, to work around its bugs.

    In all methods, the argument ``commit_index`` is this replica's own commit index at the time of the call.
    """

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._votes: set[tuple[int, NodeId]] = set()

    # ---- appends

    def check_entries(self, message: AppendEntries) -> None:
        """Raise ``BadMessage`` unless the entries are consecutive and of a known kind.

        pysyncobj unpickles configuration entries, so these must have the one encoding that
        ``configuration.decode_change`` accepts.
        """
        index = message.previous_index
        term = message.previous_term
        for entry in message.entries:
            index += 1
            if entry.index != index or not term <= entry.term <= message.term:
                raise BadMessage(f"entry {entry.index} of term {entry.term} does not follow {index - 1} of term {term}")
            term = entry.term
            if not entry.command or entry.command[0] not in (REGULAR, NO_OP, CONFIGURATION):
                raise BadMessage(f"entry {entry.index} has an unknown type")
            if is_change(entry.command):
                try:
                    decode_change(entry.command)
                except ValueError as error:
                    raise BadMessage(str(error)) from None

    def check_memory(self, message: AppendEntries, log: LogView, term: int) -> None:
        """Raise ``Damaged`` if this replica has lost log entries or a ``term`` that it had acknowledged to the leader.

        Within a term, a follower never drops entries that it has acknowledged. If they are gone, its files were rolled
        back, for example to a snapshot of a virtual machine. Such files look valid, so the loss can be detected only by
        comparing them with the ``acknowledged_index`` in the leader's message.
        """
        if message.acknowledged_index > log.last_index or (message.acknowledged_index and term < message.term):
            raise Damaged(
                f"it has acknowledged entry {message.acknowledged_index} in term {message.term}, but its log ends at "
                f"entry {log.last_index} and term {term}: its files were rolled back to an earlier state"
            )

    def judge_append(self, message: AppendEntries, log: LogView, commit_index: int) -> Judged:
        """Correct an AppendEntries message before pysyncobj sees it.

        Entries that the log already has are removed, and the commit index is capped at the last index known to match
        the leader's log. Raises ``FatalError`` if the message would change a committed entry.
        """
        proven = message.previous_index + len(message.entries)
        message = self.skip_compacted(message, log)
        if message.previous_index > log.last_index:
            return Judged(message, proven, mismatch=True)
        quiet = message.quiet
        if log.term_at(message.previous_index) != message.previous_term:
            self.refuse_contradiction(message.previous_index, commit_index)
            return Judged(message, proven, mismatch=True)
        message = self.skip_matching(message, log, commit_index)
        return Judged(self.limit_commit(message, proven), proven, mismatch=False, quiet=quiet)

    def skip_compacted(self, message: AppendEntries, log: LogView) -> AppendEntries:
        """Remove from ``message`` the entries at or before the first index of this replica's log.

        They cannot be compared with the log any more. That is not needed, because committed entries are the same on all
        nodes.
        """
        known = log.first_index - message.previous_index
        if known <= 0:
            return message
        term = log.term_at(log.first_index)
        assert term is not None, "the log lacks the entry at its first index"
        return _follower(message, log.first_index, term, message.entries[known:])

    def skip_matching(self, message: AppendEntries, log: LogView, commit_index: int) -> AppendEntries:
        """Remove from the message the entries that the log already has (Raft §5.3, Figure 2 step 3).

        Raft deletes entries only on a conflict, but pysyncobj always deletes everything after ``previous_index`` first.
        So a duplicate of an old message would make it drop entries that it had acknowledged in reply to a later
        message.
        """
        matching = 0
        for entry in message.entries:
            if log.term_at(entry.index) != entry.term:
                break
            matching += 1
        if matching == len(message.entries):
            last_term = log.term_at(log.last_index)
            assert last_term is not None, "the log lacks the entry at its last index"
            return _follower(message, log.last_index, last_term, [])
        conflict = message.entries[matching]
        if conflict.index <= log.last_index:
            self.refuse_contradiction(conflict.index, commit_index)
        term = log.term_at(conflict.index - 1)
        assert term is not None, f"the log lacks the entry before the conflict at {conflict.index}"
        return _follower(message, conflict.index - 1, term, message.entries[matching:])

    def limit_commit(self, message: AppendEntries, proven_index: int) -> AppendEntries:
        """Return ``message`` with its commit index capped at ``proven_index`` (Raft Figure 2, step 5).

        ``proven_index`` is the last index at which this message shows that this replica's log matches the leader's.
        """
        if message.commit_index <= proven_index:
            return message
        return _with_commit(message, proven_index)

    def refuse_contradiction(self, index: int, commit_index: int) -> None:
        """Raise ``FatalError`` if the entry at ``index``, which conflicts with the leader's, is already committed.

        That would violate Raft's Leader Completeness property: a leader always has all committed entries.
        """
        if index <= commit_index:
            raise FatalError(
                f"{self._me}: a leader contradicts entry {index}, which is committed here (up to {commit_index}); "
                "the process stops so that nothing acknowledged is overwritten. This node may hold the only copy of "
                "acknowledged writes, so keep its data directory: dkv restore DIR --data-dir NEW_DIR reads them"
            )

    # ---- replies to appends

    def judge_reply(self, reply: AppendReply, judged: Judged | None, commit_index: int) -> AppendReply:
        """Correct pysyncobj's reply to an AppendEntries message.

        A successful reply is limited to the entries that are known to match the leader's log. A rejection is changed to
        name the first index at which the two logs may differ, so that the leader resends from there.
        """
        if judged is None:
            return reply
        if reply.success:
            return self.claim_proven(reply, judged)
        if reply.reset:
            return self.reset_to_commit(reply, commit_index)
        return reply

    def claim_proven(self, reply: AppendReply, judged: Judged) -> AppendReply:
        """Build a reply that acknowledges entries only up to ``proven_index``, the last index known to match the
        leader's.

        pysyncobj's own reply would also cover entries that this leader never sent.
        """
        return AppendReply(reply.term, judged.proven_index + 1, success=True, reset=False)

    def reset_to_commit(self, reply: AppendReply, commit_index: int) -> AppendReply:
        """Ask the leader to resend from just after the commit index, up to which the two logs are identical.

        That takes one round trip. Without this correction, pysyncobj steps back one entry per heartbeat, or alternates
        between two answers forever.
        """
        return AppendReply(reply.term, commit_index + 1, success=False, reset=True)

    def accepts_reply(self, reply: AppendReply, sender: NodeId, term: int, audience: Collection[NodeId]) -> bool:
        """Whether a reply counts: it must be of this term, and from a peer that the leader replicates to."""
        return reply.term == term and sender in audience

    # ---- votes

    def accepts_vote(self, vote_term: int, sender: NodeId, term: int) -> bool:
        """Return whether a vote counts: it must be for the current term, and the sender's first vote in that term.

        The sender need not be checked against the voters, because only voters are asked for a vote. A candidate asks
        once per term, and asks the voters in its log. Its log, and so the set of voters, cannot change until the term
        ends or it follows a leader. In both cases pysyncobj stops counting votes. The simulator verifies after each
        iteration of the Raft loop that pysyncobj asks exactly those voters.
        """
        ballot = (vote_term, sender)
        if vote_term != term or ballot in self._votes:
            return False
        self._votes = {known for known in self._votes if known[0] == term} | {ballot}
        return True

    # ---- snapshots

    def wants_snapshot(self, last: Entry, log: LogView, applied_index: int) -> bool:
        """Return whether to install a snapshot whose last entry is ``last``.

        The snapshot is needed only if that entry has not been applied and is not in the log. If the log has the entry,
        it may also have later entries that were acknowledged, and installing the snapshot would drop them.
        """
        return last.index > applied_index and log.term_at(last.index) != last.term


def _follower(message: AppendEntries, index: int, term: int, entries: list[Entry]) -> AppendEntries:
    return AppendEntries(message.term, index, term, message.commit_index, entries)


def _with_commit(message: AppendEntries, commit_index: int) -> AppendEntries:
    return AppendEntries(message.term, message.previous_index, message.previous_term, commit_index, message.entries)
