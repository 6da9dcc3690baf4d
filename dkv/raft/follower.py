"""Handles the leader's AppendEntries and SnapshotNotice messages on a follower.

``Guard`` checks each append before it is passed to pysyncobj. A *turn* is one iteration of the node's Raft loop
(``host``), in which the replica is ticked once.
"""

from collections.abc import Callable
from typing import Final

from dkv.raft.contracts import NodeId, StateMachine
from dkv.raft.election import Candidate
from dkv.raft.guard import Guard, Judged
from dkv.raft.lag import Lag
from dkv.raft.library import Library
from dkv.raft.log import Log
from dkv.raft.messages import AppendEntries, AppendReply, Message, SnapshotNotice
from dkv.raft.snapshots import ReadySnapshot
from dkv.raft.state import State
from dkv.runtime.clock import NEVER, Clock

RECENT_READ_S: Final = 1.0
"""How long a follower keeps its state fully up to date after a client has watched or read locally there.

A local read is one that does not ask the leader. Further such reads are expected during this time. So the follower
applies entries at once, and asks the leader not to delay its appends.
"""


APPLIED_FIRST_BYTES_MAX: Final = 1024
"""The size limit up to which a follower applies committed entries before it acknowledges newly received ones.

Above this size it acknowledges first, because the leader is waiting. Applying the entries then needs an extra iteration
of the Raft loop. The limit is a handful of sets, which take no longer to apply than that iteration would.
"""


class Follower[M: StateMachine]:
    """The follower's side of replication: accepts entries and snapshots, and decides when entries are applied.

    ``send(node, message)`` queues a message in the turn's outbox. ``heard_at`` is the clock time of the last message
    from a leader.
    """

    def __init__(
        self,
        *,
        log: Log,
        library: Library,
        guard: Guard,
        candidate: Candidate,
        state: State[M],
        clock: Clock,
        apply_s: float,
        send: Callable[[NodeId, Message], None],
    ) -> None:
        self._log = log
        self._library = library
        self._guard = guard
        self._candidate = candidate
        self._state = state
        self._clock = clock
        self._send = send
        self._answering: Judged | None = None
        self.heard_at = float("-inf")
        self.lag = Lag()
        self.first_commit_index = -1
        """The commit index in the first append that this process got from a leader, or -1 before that."""
        self.was_read = False
        """Whether a client has read at this follower since its last reply to the leader.

        This is a flag and not a timestamp, to avoid reading the clock on every read.
        """
        self._read_at = float("-inf")
        self._lazy_reply: AppendReply | None = None
        """The last reply sent to the leader if it had the ``lazy`` flag, and otherwise None.

        That flag tells the leader that no client reads at this follower, so that it may delay its appends.
        """
        self.apply_s = apply_s
        """The minimum interval between applying entries while no client reads at this follower (``Options.apply_s``).

        Set it to 0 to have entries always applied at once.
        """
        self._applied_at = float("-inf")
        self.deferred_index = 0
        """The commit index at the last tick that postponed applying the committed entries.

        A read at this follower has to wait until the entries up to this index are applied.
        """
        self.short_appends = 0
        self.has_postponed_tick = False
        self.ticked_index = log.last_index
        """The log's last index at the last tick."""

    def defers(self, now: float, *, is_awaited: bool) -> bool:
        """Return whether this tick should postpone applying committed entries, because no client reads at this
        follower.

        ``is_awaited`` is true if a read is waiting for one of those entries.
        """
        library = self._library
        if library.is_leader or library.commit_index <= library.applied_index or self.has_postponed_tick:
            return False
        is_read = is_awaited or self.was_read or now - self._read_at <= RECENT_READ_S
        if is_read or not 0 <= now - self._applied_at < self.apply_s:
            self._applied_at = now
            return False
        self.deferred_index = library.commit_index
        return True

    @property
    def apply_due(self) -> float:
        """Return the latest time at which postponed entries must be applied, or ``NEVER`` if there are none.

        If the leader is busy, its next append causes them to be applied sooner.
        """
        return self._applied_at + 2 * self.apply_s if self.deferred_index > self._library.applied_index else NEVER

    def answers_first(self) -> bool:
        """Return whether this follower should acknowledge new entries before it applies the committed ones.

        The leader is waiting for the acknowledgement, so sending it first lowers the latency of writes. But applying
        the entries then needs a second iteration of the Raft loop. So the result is True only if applying would take
        longer than such an iteration. The result is stored in ``has_postponed_tick``, which makes the next iteration
        start at once.
        """
        self.has_postponed_tick = (
            not self.has_postponed_tick
            and not self._library.is_leader
            and self._log.last_index != self.ticked_index
            and self._log.last_index > self._library.commit_index > self._library.applied_index
            and self._unapplied_bytes() > APPLIED_FIRST_BYTES_MAX
        )
        return self.has_postponed_tick

    def _unapplied_bytes(self) -> int:
        """Return the size of the committed but unapplied entries. Counting stops above ``APPLIED_FIRST_BYTES_MAX``."""
        size_bytes = 0
        index = self._library.applied_index
        while index < self._library.commit_index and size_bytes <= APPLIED_FIRST_BYTES_MAX:
            index += 1
            size_bytes += len(self._log.entry(index).command)
        return size_bytes

    def on_append(self, sender: NodeId, message: AppendEntries) -> None:
        """Check an AppendEntries message and pass it to pysyncobj.

        Raises ``BadMessage`` for invalid entries, which pysyncobj must not see. Raises ``FatalError`` if the leader
        contradicts a committed entry, and ``Damaged`` if this replica has lost entries that it had acknowledged.
        """
        if self._candidate.refuses_old(sender, message.term):
            return
        self._guard.check_entries(message)
        self._guard.check_memory(message, self._log, self._library.term)
        self._heard_append(message)
        judged = self._guard.judge_append(message, self._log, self._library.commit_index)
        if message.entries and not judged.mismatch and judged.proven_index < message.commit_index:
            self.short_appends += 1
        self._answering = judged  # The library replies from within deliver(), so judge() can see what it answers.
        self._library.deliver(sender, judged.message)
        self._answering = None
        self._note_lag(message)

    def take_idle_heartbeat(self, sender: NodeId, message: AppendEntries) -> bool:
        """The fast path for a plain heartbeat. Return True if the message was handled, and otherwise change nothing.

        It applies if the message comes from the known leader and carries nothing new, and no client reads at this
        follower.
        """
        library = self._library
        last = self._log.last_position
        is_idle = (
            message.quiet
            and not (message.entries or message.acknowledged_index or self.was_read)
            and message.previous_index == last.index == message.commit_index == library.applied_index
            and message.previous_term == last.term == message.term == library.term
            and sender == library.leader
            and self.apply_s > 0  # Other groups depend on an eager replica, and judge by its turns whether it is led.
            and self._candidate.refuses_votes
            and self.heard_at - self._read_at > RECENT_READ_S
        )
        if is_idle:
            self._heard_append(message)
            self._note_lag(message)
        return is_idle

    def on_snapshot_notice(self, sender: NodeId, notice: SnapshotNotice) -> None:
        """Handle the leader's notice that this follower needs a snapshot.

        The leader sends it when its log no longer has the entries that the follower needs. If the snapshot has already
        been downloaded, it is installed. Otherwise the download starts.
        """
        if self._candidate.refuses_old(sender, notice.term):
            return
        self._heard_leader()
        self._library.deliver(sender, notice)
        # The library does not answer a notice, and without an answer the leader would think its quorum lost.
        self._send(sender, AppendReply(notice.term, 0, success=False, reset=False))
        ready = self._state.take_ready()
        if ready is None:
            self._state.need(sender, self._library.term, self._clock.now())
        elif self._guard.wants_snapshot(ready.header.last, self._log, self._library.applied_index):
            self._install(sender, notice, ready)
        elif self._log.term_at(ready.header.last.index) == ready.header.last.term:
            # Our log has the snapshot's last entry, and so all entries before it (Log Matching). Acknowledging that
            # lets the leader go on from there; otherwise it would send the same notice for ever.
            last = ready.header.last
            self.on_append(sender, AppendEntries(notice.term, last.index, last.term, last.index, []))

    def _install(self, sender: NodeId, notice: SnapshotNotice, ready: ReadySnapshot[M]) -> None:
        index = ready.header.last.index
        term = ready.header.last.term
        self._answering = Judged(AppendEntries(notice.term, index, term, index, []), index, mismatch=False)
        self._library.install(sender, ready.header)
        self._answering = None
        self._state.install(ready)

    def judge(self, reply: AppendReply) -> AppendReply | None:
        """Return pysyncobj's reply to the current append, corrected by ``Guard``, or None if no reply is needed."""
        if reply.success and self._answering is not None and self._answering.quiet:
            return None
        if self.was_read:
            self.was_read = False
            self._read_at = self.heard_at
        reply = self._guard.judge_reply(reply, self._answering, self._library.commit_index)
        self._lazy_reply = None
        if reply.success and self.heard_at - self._read_at > RECENT_READ_S:
            self._lazy_reply = reply = AppendReply(reply.term, reply.next_index, True, reply.reset, lazy=True)
        return reply

    @property
    def must_request_updates(self) -> bool:
        """Whether this follower must ask the leader to stop delaying its appends.

        The leader may delay appends to a follower that has reported having no readers. This is true if a client has
        begun to watch or read here since that report.
        """
        return self.was_read and self._lazy_reply is not None

    def note_local_reader(self) -> bool:
        """Record that a client watches at this follower, or reads its local state, so that the leader keeps it up to
        date.

        Returns True if the leader still has to be notified of that, which happens in the next iteration of the Raft
        loop.
        """
        self.was_read = True
        return self.must_request_updates

    def request_updates(self) -> None:
        """Ask the leader to send the entries that it has held back, because a client now reads at this follower.

        This resends the last reply, without the ``lazy`` flag that had allowed the leader to delay its appends.
        """
        last = self._lazy_reply
        self._lazy_reply = None
        leader = self._library.leader
        if last is not None and leader is not None and last.term == self._library.term:
            self._send(leader, AppendReply(last.term, last.next_index, True, last.reset))

    def _heard_append(self, message: AppendEntries) -> None:
        if self.first_commit_index < 0:
            self.first_commit_index = message.commit_index
        self._heard_leader()

    def _note_lag(self, message: AppendEntries) -> None:
        """Record the leader's commit index, to estimate how far this follower is behind.

        It is ignored until the leader has committed an entry of its own term, because before that a new leader's commit
        index may be outdated (Raft §8).
        """
        if self._log.term_at(self._library.commit_index) == message.term:
            self.lag.heard(message.commit_index, self._library.applied_index, self.heard_at)

    def _heard_leader(self) -> None:
        self.heard_at = self._clock.now()
        self._candidate.heard_leader()
