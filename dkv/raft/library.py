"""The adapter to pysyncobj: it translates messages in both directions, and skips ticks that would do nothing.

This file can be compiled with mypyc. Subclasses of pysyncobj's classes cannot, so they are in ``pysyncobj_engine``.
"""

from collections.abc import Callable, Collection, Sequence
from queue import SimpleQueue
from typing import Any, Final

from mypy_extensions import mypyc_attr

from dkv.errors import FatalError
from dkv.raft.contracts import CheckpointHeader, Entry, NodeId
from dkv.raft.link_rate import LIMIT_BYTES_MIN
from dkv.raft.log import Log
from dkv.raft.messages import AppendEntries, AppendReply, RequestVote, SnapshotNotice, TimeoutNow, Vote
from dkv.raft.options import Options
from dkv.raft.pysyncobj_engine import FAIL_REASON, FRAGMENT_BYTES, LEADER, Peer, assemble
from dkv.runtime.clock import NEVER, Clock

IDLE_TICK_S: Final = 0.02
"""A leader that can commit nothing skips a tick if the last one was less than this long ago. All that such a tick could
do is notice that the leader has lost its quorum.
"""

LibraryMessage = AppendEntries | AppendReply | RequestVote | Vote | TimeoutNow | SnapshotNotice
"""The message types that have a counterpart in pysyncobj."""


def from_library(message: dict[str, Any], term: int) -> LibraryMessage | None:
    """Translate a pysyncobj message into a dkv message, or return None if it must not be sent.

    pysyncobj's replies to appends have no term. They get ``term``, the replica's term at the time of their creation.
    """
    kind = message["type"]
    if kind == "append_entries":
        if "prevLogIdx" not in message:
            return SnapshotNotice(message["term"])
        if "transmission" in message or message["prevLogIdx"] is None:
            return None
        return AppendEntries(
            message["term"],
            message["prevLogIdx"],
            message["prevLogTerm"],
            message["commit_index"],
            message["entries"],
        )
    if kind == "next_node_idx":
        return AppendReply(term, message["next_node_idx"], message["success"], message["reset"])
    if kind == "request_vote":
        return RequestVote(message["term"], message["last_log_index"], message["last_log_term"], transfer=False)
    if kind == "response_vote":
        return Vote(message["term"])
    if kind == "timeout_now":
        return TimeoutNow(message["term"])
    # What is left is apply_command and its response, by which the library forwards commands to the leader. That
    # forwarding can acknowledge a command that never reached a log. In dkv only leaders propose, so it is not needed.
    return None


def to_library(message: LibraryMessage) -> dict[str, Any]:
    """Translate a dkv message into the dict that pysyncobj expects."""
    match message:
        case AppendEntries():
            return {
                "type": "append_entries",
                "term": message.term,
                "commit_index": message.commit_index,
                "entries": message.entries,
                "prevLogIdx": message.previous_index,
                "prevLogTerm": message.previous_term,
            }
        case SnapshotNotice():
            # This makes the library recognise the leader. commit_index is 0, because a notice proves nothing about our
            # log.
            return {"type": "append_entries", "term": message.term, "commit_index": 0, "serialized": None}
        case AppendReply():
            return {
                "type": "next_node_idx",
                "next_node_idx": message.next_index,
                "success": message.success,
                "reset": message.reset,
            }
        case RequestVote():
            return {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": message.last_index,
                "last_log_term": message.last_term,
            }
        case Vote():
            return {"type": "response_vote", "term": message.term}
        case TimeoutNow():
            return {"type": "timeout_now", "term": message.term}


@mypyc_attr(allow_interpreted_subclasses=True)  # Tests replace this class with a double.
class Library:
    """Wraps the pysyncobj engine of one replica in dkv's types. Callers check messages with ``Guard`` first."""

    def __init__(
        self,
        *,
        me: NodeId,
        log: Log,
        options: Options,
        clock: Clock,
        send: Callable[[NodeId, LibraryMessage], None],
        apply: Callable[[int, bytes], Any],
        peer_joined: Callable[[NodeId], None],
        role_changed: Callable[[int, int], None],
    ) -> None:
        self._send = send
        self.apply = apply
        self.peer_joined = peer_joined
        self.is_leader = False
        """Whether this replica is the leader. It is cached for speed, and pysyncobj reports each change of role at
        once.
        """
        self._role_changed = role_changed
        self._clock = clock
        self._ticked_at = clock.now()
        self._has_new_input = True
        """Whether pysyncobj has received input that it will only process in its next tick."""
        self.proposals: SimpleQueue[tuple[bytes, Callable[[Any, int], None]]] = SimpleQueue()
        """The commands that pysyncobj has yet to append, with their callbacks. The store limits their number."""
        self._log = log
        self._append_bytes = min(options.append_bytes, LIMIT_BYTES_MIN)
        self._engine: Any = assemble(self, me, log, options, clock)
        self._seam = self._engine.seam
        self._engine._onTick()  # no message may be delivered before the first tick: it aligns the library with the log
        assert self.applied_index > log.first_index, "the library did not take the log as it is"

    # ---- state

    def state_changed(self, old: int, new: int) -> None:
        self.is_leader = new == LEADER
        self._role_changed(old, new)

    @property
    def leader(self) -> NodeId | None:
        node = self._engine._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def term(self) -> int:
        term: int = self._engine._SyncObj__raftCurrentTerm
        return term

    @property
    def commit_index(self) -> int:
        index: int = self._engine._SyncObj__raftCommitIndex
        return index

    @property
    def applied_index(self) -> int:
        index: int = self._engine._SyncObj__raftLastApplied
        return index

    @property
    def heartbeat_due(self) -> float:
        """The time at which a leader's next heartbeat is due, which is one heartbeat period after it last
        sent appends.
        """
        return float(self._engine._SyncObj__newAppendEntriesTime)

    @property
    def others(self) -> Collection[NodeId]:
        return {node.id for node in self._engine.otherNodes}

    def may_commit(self) -> bool:
        """Return whether a majority now has an entry that is not committed yet, so that the leader's next tick would
        commit it.
        """
        index = self.commit_index
        holders = 1
        if index >= self._log.last_index:
            return False
        matches: dict[object, int] = self._engine._SyncObj__raftMatchIndex
        others: set[object] = self._engine._SyncObj__otherNodes
        for peer in others:
            holders += matches[peer] > index
        return 2 * holders > len(others) + 1

    def match_indexes(self) -> dict[NodeId, int]:
        """Return each peer's match index on a leader."""
        matches: dict[Any, int] = self._engine._SyncObj__raftMatchIndex
        return {peer.id: index for peer, index in matches.items()}

    # ---- events

    def tick(self, *, applies: bool = True) -> None:
        """Let pysyncobj start a requested election, commit, apply and send heartbeats, and then append proposals.

        If ``applies`` is false, a follower's tick is skipped when it would only apply entries.
        """
        now = self._clock.now()
        if self.is_leader:
            has_work = self.may_commit() or not 0 <= now - self._ticked_at < IDLE_TICK_S
        else:
            has_work = applies and self.applied_index < self.commit_index
        if self._has_new_input or has_work:
            self._has_new_input = False
            self._ticked_at = now
            self._engine._onTick()
        if not self.proposals.empty():
            self._engine.append_proposals()

    def commit(self) -> None:
        """On the leader, make pysyncobj commit and apply the entries that a majority has.

        This runs a pysyncobj tick, but keeps it from sending a heartbeat. No proposal is appended.
        """
        heartbeat_due = self.heartbeat_due
        self._engine._SyncObj__newAppendEntriesTime = NEVER
        self._engine._onTick()
        self._engine._SyncObj__newAppendEntriesTime = heartbeat_due

    def apply_committed(self) -> None:
        """Do only that part of a tick which applies the committed entries."""
        self._engine._SyncObj__applyLogEntries()

    def replicate(self, left_out: Sequence[NodeId] = ()) -> None:
        """As the leader, send each peer the entries that it lacks, or only the commit index if it lacks none. Peers in
        ``left_out`` are skipped.
        """
        connected: set[object] = self._engine._SyncObj__connectedNodes
        self._send_appends(connected, [peer for node in left_out if (peer := Peer(node)) in connected])

    def replicate_to(self, node: NodeId) -> None:
        """On the leader, send one peer the entries that it lacks. The heartbeat to the other peers stays due
        as before.
        """
        connected: set[object] = self._engine._SyncObj__connectedNodes
        only = Peer(node)
        heartbeat_due = self.heartbeat_due
        self._send_appends(connected, list(connected - {only}))
        self._engine._SyncObj__newAppendEntriesTime = heartbeat_due

    def continue_after(self, node: NodeId, index: int) -> None:
        """Make pysyncobj's next append to ``node`` start after ``index``.

        The next index that pysyncobj tracks by itself is wrong in two cases:

        - It assumes that every entry that it produced was sent. If flow control held some back, the next append would
          leave a gap, and the peer would refuse that append and all later ones.
        - After each acknowledgement it goes back to the acknowledged index, and would resend entries that are already
          in flight.
        """
        self._engine._SyncObj__raftNextIndex[Peer(node)] = index + 1

    def heard(self, node: NodeId) -> None:
        """Tell pysyncobj that ``node`` has just answered.

        pysyncobj makes a leader step down if a majority of the voters has not answered recently.
        """
        self._engine._SyncObj__lastResponseTime[Peer(node)] = self._clock.now()

    def _send_appends(self, connected: set[object], hidden: list[object]) -> None:
        connected.difference_update(hidden)
        self._engine._SyncObj__sendAppendEntries()
        connected.update(hidden)

    def propose(self, command: bytes, done: Callable[[Any, int], None]) -> None:
        """Append ``command`` in the next tick. ``done(result, FAIL_REASON)`` follows once it is applied or fails."""
        assert len(command) < FRAGMENT_BYTES, f"a command of {len(command)} bytes would be fragmented"
        self.proposals.put((command, done))

    def connected(self, node: NodeId, *, learner: bool = False) -> None:
        peer = Peer(node)
        self._has_new_input = True
        self._seam._onReadonlyNodeConnected(peer) if learner else self._seam._onNodeConnected(peer)

    def disconnected(self, node: NodeId, *, learner: bool = False) -> None:
        peer = Peer(node)
        self._has_new_input = True
        self._seam._onReadonlyNodeDisconnected(peer) if learner else self._seam._onNodeDisconnected(peer)

    def campaign(self) -> None:
        """Make pysyncobj start an election in its next tick.

        This is done by passing it a TimeoutNow message as if from the current leader, which also works if the leader is
        None.
        """
        self._tell(self._engine._SyncObj__raftLeader, {"type": "timeout_now", "term": self.term})

    def adopt_term(self, node: NodeId, term: int) -> None:
        """Make pysyncobj adopt ``term``, by passing it a vote request that it cannot grant (its last log term
        is -1).
        """
        impossible = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self._tell(Peer(node), impossible)

    def transfer(self, target: NodeId | None) -> bool:
        """Send TimeoutNow to ``target``, or if that is None, to the voter whose log is the most up to date. Return
        False if that voter has not caught up yet.
        """
        reasons: list[int] = []
        node = None if target is None else Peer(target)
        self._engine.transferLeadership(node, lambda _, reason: reasons.append(reason))
        return reasons == [FAIL_REASON.SUCCESS]

    def install(self, leader: NodeId, header: CheckpointHeader) -> None:
        """Replace the log with the snapshot's last two entries, and continue from there (Raft §7). The caller replaces
        the state machine.
        """
        self._engine.journal.snapshot = header
        self._engine.dumps.installing = True
        message = {
            "type": "append_entries",
            "term": self.term,
            "commit_index": header.last.index,
            "serialized": True,
        }
        self._tell(Peer(leader), message)
        if self._engine.journal.snapshot is not None or self.applied_index != header.last.index:
            raise FatalError(f"the snapshot at {header.last.index} was not installed")

    def deliver(self, sender: NodeId, message: LibraryMessage) -> None:
        """Pass a message that ``Guard`` has checked to pysyncobj."""
        self._tell(Peer(sender), to_library(message))

    def _tell(self, sender: object, message: dict[str, Any]) -> None:
        # ``tick`` sees for itself whether a reply to a leader, or an append to a follower, has left it work.
        usual_kind = "next_node_idx" if self.is_leader else "append_entries"
        self._has_new_input = self._has_new_input or message["type"] != usual_kind
        self._engine._SyncObj__onMessageReceived(sender, message)

    # ---- called by pysyncobj

    def outgoing(self, peer: Any, message: dict[str, Any]) -> None:
        """Translate a message that pysyncobj wants to send, and send it."""
        ours = from_library(message, self.term)
        if ours is not None:
            self._send(peer.id, ours)

    def last_index(self) -> int:
        return self._log.last_index

    def entries(self, index: int | None, count: int | None = None, bytes_max: int | None = None) -> list[Entry]:
        """Return ``count`` entries from ``index`` on, by default all. The result is empty if the log begins later.

        Only an append has ``bytes_max``. Flow control needs small appends, but pysyncobj's setting for their size also
        makes it fragment entries. So dkv's own size is used. ``Outbox`` merges appends again on a fast link.
        """
        log = self._log
        if index is None or index < log.first_index:
            return []
        if bytes_max is not None:
            return log.entries_from(index, self._append_bytes)
        begin = index - log.first_index
        return log.entries[begin:] if count is None else log.entries[begin : begin + count]

    def apply_next(self, command: bytes) -> Any:
        """Apply the entry after ``applied_index``, which pysyncobj then advances.

        Configuration entries took effect when they were appended. pysyncobj would execute them again here, which would
        bring removed voters back.
        """
        index = self.applied_index + 1
        try:
            return self.apply(index, command)
        except Exception as error:
            # Stop the node. Otherwise the library would run the command again at every tick, on every node, for ever.
            raise FatalError(f"applying entry {index} failed: {error!r}") from error
