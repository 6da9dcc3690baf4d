"""One member of a Raft group. It combines pysyncobj, the ``Guard`` against pysyncobj's bugs, and dkv's additions.

A replica is deterministic, and is driven from outside in *turns*, which are iterations of the Raft loop (``host``). Its
inputs are messages, proposals and link events. The caller runs ``tick``, and then commits the log to disk. After that,
the replica outputs messages, and passes the outcomes of requests to their callbacks (*tickets*). A replica has no
thread, socket or clock of its own, so the simulator can run this same class.

Invariant: the output of ``tick`` and ``receive`` is released only after that disk commit (``take_messages``,
``after_commit``). The only exceptions are messages and outcomes that do not depend on the commit
(``take_early_messages``, ``deliver_outcomes``).
"""

import random
from collections.abc import Callable, Iterator
from typing import Any, Final

from dkv.errors import DkvError, NotLeader
from dkv.faults.points import Hit, pass_by
from dkv.raft import messages as m
from dkv.raft.configuration import ChangeOp, decode_change
from dkv.raft.contracts import CheckpointStore, GroupId, GroupLog, NodeId, StateMachine, Ticket
from dkv.raft.election import Candidate
from dkv.raft.follower import Follower
from dkv.raft.freshness import Freshness
from dkv.raft.guard import Guard
from dkv.raft.leader import Leader, LeadershipTransfer, Proposals
from dkv.raft.library import Library, LibraryMessage
from dkv.raft.link_rate import LinkRate
from dkv.raft.log import Log
from dkv.raft.membership_change import Changes, Learners
from dkv.raft.options import PROPOSAL_BYTES_MAX, Options
from dkv.raft.outbox import Outbox
from dkv.raft.pysyncobj_engine import LEADER
from dkv.raft.read_index import TICKET_BITS, Readers, no_leader
from dkv.raft.snapshots import Background
from dkv.raft.state import State
from dkv.raft.status import CatchUpCounts, ReplicaStatus, Role
from dkv.raft.storage.recovery import recovery_point
from dkv.raft.stragglers import Stragglers
from dkv.runtime.clock import NEVER, Clock


class Dispatch:
    """Routes each incoming message to the part of the replica that handles it.

    ``send(node, message)`` queues a message in the turn's outbox.
    """

    def __init__(
        self,
        library: Library,
        candidate: Candidate,
        follower: Follower[Any],
        leadership: Leader,
        readers: Readers,
        state: State[Any],
        clock: Clock,
        send: Callable[[NodeId, m.Message], None],
    ) -> None:
        self._library = library
        self._candidate = candidate
        self._follower = follower
        self._leadership = leadership
        self._readers = readers
        self._state = state
        self._clock = clock
        self._send = send

    def receive(self, sender: NodeId, message: m.Message) -> None:
        """Handle a message from a member of the cluster. Raises ``FatalError`` if it breaks an invariant."""
        match message:
            case m.AppendEntries():
                self._follower.on_append(sender, message)
            case m.AppendReply():
                self._leadership.on_append_reply(sender, message)
            case m.ReadProbe():
                self._on_read_probe(sender, message)
            case m.ReadProbeReply() if self._leads(message.term):
                self._readers.confirmed(sender, message.round)
            case m.ReadIndexRequest():
                if self._library.is_leader:
                    self._readers.asked(sender, message, self._library.term)
            case m.ReadIndexReply():
                self._readers.answered(message.ticket, message.index, self._clock.now())
            case m.Receiving() if self._leads(message.term):
                self._leadership.on_receiving(sender)
            case m.Receipt() if self._leads(message.term):
                self._leadership.on_receipt(sender, message.index)
            case m.RequestVote():
                self._candidate.on_request_vote(sender, message)
            case m.Vote():
                self._candidate.on_vote(sender, message)
            case m.PreVote():
                self._candidate.on_pre_vote(sender, message)
            case m.PreVoteReply():
                self._candidate.on_pre_vote_reply(sender, message)
            case m.HigherTerm():
                self._candidate.on_higher_term(sender, message.term)
            case m.TimeoutNow():
                self._candidate.on_timeout_now(sender, message)
            case m.SnapshotNotice():
                self._follower.on_snapshot_notice(sender, message)
            case m.SnapshotPull():
                self._state.serve(sender, message, self._library.term, self._clock.now())
            case m.SnapshotChunk():
                self._state.take(sender, message, self._library.term, self._clock.now())

    def _on_read_probe(self, sender: NodeId, probe: m.ReadProbe) -> None:
        if not self._candidate.refuses_old(sender, probe.term) and probe.term == self._library.term:
            self._send(sender, m.ReadProbeReply(probe.term, probe.round))

    def _leads(self, term: int) -> bool:
        return term == self._library.term and self._library.is_leader


ARRIVING_S_MAX: Final = 90.0
"""How long the arriving bytes of incomplete messages may substitute for a peer's heartbeats or replies.

The time counts from the last complete message that the Raft group received from that peer. At 1 Mbit/s, sending a full
flow control window plus the largest entry takes about this long.
"""

_REGULAR: Final = bytes([m.REGULAR])
_ROLES: Final = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)


class Replica[M: StateMachine]:
    """This node's member of one Raft group. ``M`` is the type of its state machine.

    In each iteration of the Raft loop (a *turn*), the caller first passes in messages and requests. It then calls
    ``tick``, ``take_early_messages``, the storage's commit, ``take_messages`` and ``after_commit``, in that order.

    While a slow disk commit runs, the caller may call ``deliver_outcomes``. If ``is_term_durable`` is true, it may then
    also pass in reads and the messages that ``may_receive_during_flush`` allows, and call ``advance`` and
    ``serve_reads``. Reads are also served between two turns: see ``may_receive_between_turns``.

    Only the replica itself changes its ``log``. Everything outside the turn is available through these attributes:

    - ``state``: checkpoints, snapshots and their memory;
    - ``freshness``: whether there is a leader, and how old the applied state may be;
    - ``follower``, ``leadership`` and ``voter_changes``: what the replica is doing in each role.
    """

    def __init__(
        self,
        *,
        cluster: str,
        group: GroupId,
        me: NodeId,
        log: GroupLog,
        checkpoints: CheckpointStore,
        new_machine: Callable[[], M],
        load_machine: Callable[[Iterator[bytes]], M],
        clock: Clock,
        rng: random.Random,
        options: Options,
        background: Background,
        hit: Hit = pass_by,
        is_still_member: Callable[[], bool] = bool,
    ) -> None:
        """Open the log and load the checkpoint. This blocks, and may raise ``Damaged``.

        The log entries after the checkpoint are applied by later ticks.

        The callback ``is_still_member()`` determines the role of a replica that has been removed from the voters. If it
        returns True, the replica is expected to become a voter again, and its role is "learner" instead of "removed".
        """
        self.group = group
        self.me = me
        self._clock = clock
        self._options = options
        self._hit = hit
        logged = log.load()
        start = recovery_point(logged, checkpoints.headers())
        self.log = Log(log, logged)
        self.log.commit_index = start.commit_index
        self.state: State[M] = State(
            cluster=cluster,
            group=group,
            log=self.log,
            start=start,
            checkpoints=checkpoints,
            new_machine=new_machine,
            load_machine=load_machine,
            options=options,
            background=background,
            send=self._send,
        )
        self._up: set[NodeId] = set()
        self._role = Role.FOLLOWER
        self._removed = False
        self._is_still_member = is_still_member
        self._durable_term = logged.term
        self._durable_index = self.log.last_index
        self._ends: list[tuple[Ticket, Any, DkvError | None]] = []

        self._guard = Guard(me)
        self._readers = Readers(me, options, self._readers_send, first_ticket=rng.getrandbits(TICKET_BITS))
        self._outbox = Outbox(options)
        self._library = Library(
            me=me,
            log=self.log,
            options=options,
            clock=clock,
            send=self._library_sends,
            apply=self._apply,
            peer_joined=self._peer_joined,
            role_changed=self._role_changed,
        )
        self._learners = Learners(self._library, self._up.__contains__)
        self._candidate = Candidate(
            me=me,
            log=self.log,
            library=self._library,
            learners=self._learners,
            guard=self._guard,
            clock=clock,
            rng=rng,
            options=options,
            is_connected=lambda: bool(self._up),
            send=self._send,
        )
        self.follower = Follower(
            log=self.log,
            library=self._library,
            guard=self._guard,
            candidate=self._candidate,
            state=self.state,
            clock=clock,
            apply_s=options.apply_s,
            send=self._send,
        )
        self._stragglers = Stragglers()
        self.leadership = Leader(
            log=self.log,
            library=self._library,
            guard=self._guard,
            learners=self._learners,
            outbox=self._outbox,
            catch_up=self.state.catch_up,
            clock=clock,
            up=self._up,
            options=options,
        )
        self.freshness = Freshness(
            me=me,
            log=self.log,
            library=self._library,
            elections=self._candidate.elections,
            follower=self.follower,
            leadership=self.leadership,
            up=self._up,
            clock=clock,
            options=options,
        )
        handlers = (self._candidate, self.follower, self.leadership, self._readers, self.state)
        self._dispatch = Dispatch(self._library, *handlers, clock, self._send)
        self._proposals = Proposals(self._library, self._end)
        self.voter_changes = Changes(
            me, self.log, self._library, self._learners, options, self.leadership.progress, self._finish
        )
        self._leadership_transfer = LeadershipTransfer(self._library, options, self._finish)

    @property
    def machine(self) -> M:
        """The state machine as applied so far. Installing a snapshot replaces it, so do not keep a reference."""
        return self.state.machine

    # ---- links

    def peer_up(self, node: NodeId, rate: LinkRate | None = None) -> None:
        """Record that the outbound link to ``node`` is up.

        ``rate`` holds the link's measured speed. All Raft groups that share the link must pass the same object.
        """
        self._up.add(node)
        self._outbox.link_up(node, rate or LinkRate())
        self._library.connected(node, learner=node in self._learners)

    def peer_down(self, node: NodeId, *, reset: bool) -> None:
        """Note that the sending link to ``node`` is gone. ``reset`` says that the peer closed it, and so may have
        died.
        """
        if node in self._up:
            self._up.discard(node)
            self._outbox.link_down(node)
            self.leadership.lost(node)
            self._library.disconnected(node, learner=node in self._learners)
        if reset:
            self.peer_lost(node)

    def peer_lost(self, node: NodeId) -> None:
        """Handle a peer's process closing its link. If that peer is the leader, start an election early."""
        if node == self._library.leader:
            self._candidate.elections.lost_leader(self._clock.now())

    def _peer_joined(self, node: NodeId) -> None:
        if node in self._up:
            self._library.connected(node)

    # ---- messages

    def receive(self, sender: NodeId, message: m.Message) -> None:
        """Handle a message from a member of the cluster. Raises ``FatalError`` if it breaks an invariant."""
        self._candidate.has_heard = True
        self._dispatch.receive(sender, message)

    def awaits_contact(self, node: NodeId) -> bool:
        """Whether a heartbeat or a reply from ``node`` is overdue. It may be queued behind a large message."""
        now = self._clock.now()
        if self._library.is_leader:
            silent_s = now - self.leadership.contact_at(node)
            is_counted = node in self.log.voters and node in self._up
            return is_counted and self._options.check_quorum_s / 2 < silent_s < ARRIVING_S_MAX
        is_overdue = now - self._candidate.elections.leader_heard_at > 1.5 * self._options.heartbeat_s
        return is_overdue and node == self.leader and now - self.follower.heard_at < ARRIVING_S_MAX

    def bytes_arrived(self, node: NodeId) -> None:
        """Record that part of a large append or snapshot chunk has arrived from ``node``, possibly for another Raft
        group.

        This counts as a sign of life from ``node``, but its only effect is to postpone elections. It confirms no read,
        and does not make this replica's state count as more up to date.
        """
        if not self.awaits_contact(node):
            return
        self._candidate.has_heard = True
        if self._library.is_leader:
            self._library.heard(node)
        else:
            self._candidate.heard_leader()
            self._send(node, m.Receiving(self._library.term))

    # ---- requests

    def may_receive_between_turns(self, sender: NodeId, message: m.Message) -> bool:
        """Return whether ``message`` may be handled outside an iteration of the Raft loop, as it causes no disk write.

        After handling such a message, the caller must check ``needs_turn``. If it was a ReadIndex message, the caller
        must also call ``serve_reads``.
        """
        if isinstance(message, m.AppendReply):
            return self.leadership.can_only_commit(sender, message) and not self._is_reconfiguring
        return isinstance(message, m.OF_READS) and message.term == self._durable_term == self._library.term

    def may_receive_during_flush(self, sender: NodeId, message: m.Message) -> bool:
        """Return whether ``message`` may be handled while the log is being flushed to disk.

        pysyncobj always counts the leader's own copy of an entry towards the majority. So a follower's reply must wait
        if it acknowledges an entry that is not on the leader's own disk yet.
        """
        if not self.is_term_durable:
            return False
        if isinstance(message, m.AppendReply):
            return message.next_index <= self._durable_index + 1 and self.may_receive_between_turns(sender, message)
        return isinstance(message, m.OF_READS)

    def needs_turn(self) -> bool:
        """Return whether the messages handled since the last iteration of the Raft loop require a new iteration.

        That is the case if entries can now be committed, if a read waits for committed entries to be applied, or if a
        message must be sent.
        """
        library = self._library
        if library.is_leader:
            return self.leadership.must_send_commit_index or library.may_commit()
        is_awaited = library.commit_index > library.applied_index and self._readers.awaits(library.commit_index)
        return is_awaited or self.follower.must_request_updates

    def awaits_probes(self) -> bool:
        """Return whether this leader's pending reads need more replies to its probes before they can be served.

        If so, calling ``serve_reads`` now would have no effect.
        """
        return self._readers.lacks_majority(self.log.voters)

    def reads_timer(self) -> float:
        """The clock time at which the pending linearizable reads next need a tick."""
        if not self._library.is_leader:
            return self._readers.next_question_at()
        return self._readers.next_timer() if self.leadership.can_serve_reads else NEVER

    def take_idle_heartbeat(self, sender: NodeId, message: m.AppendEntries) -> bool:
        """Try to handle a plain heartbeat outside the Raft loop, by only restarting the election timer.

        Returns False if the message needs a full iteration of the Raft loop instead.
        """
        is_taken = not self._readers.is_asking and self.follower.take_idle_heartbeat(sender, message)
        if is_taken:
            self.freshness.ticked_at = self.follower.heard_at  # Or the next tick would take the gap for a pause.
        return is_taken

    @property
    def is_term_durable(self) -> bool:
        """Whether the current term is on disk, so that messages of this term may be sent before the next disk flush."""
        return self._durable_term == self._library.term

    def propose(self, payload: bytes, ticket: Ticket) -> None:
        """Append ``payload`` to the log, if this replica is the leader.

        The callback ``ticket`` receives the result of ``StateMachine.apply`` for the entry, or an error.
        """
        assert len(payload) <= PROPOSAL_BYTES_MAX, f"a payload of {len(payload)} bytes is beyond the limit"
        if self._library.is_leader:
            self._proposals.add(_REGULAR + payload, ticket)
        else:
            self._finish(ticket, self._not_leading())

    def read(self, ticket: Ticket) -> None:
        """Begin a linearizable read, on a leader or a follower.

        The callback ``ticket`` receives the read index once this replica has applied the log up to that index.
        """
        self._readers.begin(ticket, leading=self._library.is_leader, now=self._clock.now())

    def wait_applied(self, index: int, ticket: Ticket) -> None:
        """Complete the ticket once ``index`` is applied on this node, which lets a client read its own writes."""
        self.follower.note_local_reader()
        self._readers.await_applied(index, ticket)

    def add_voter(self, node: NodeId, ticket: Ticket) -> None:
        """As the leader, replicate to ``node`` as a learner, and make it a voter once it has caught up."""
        self._change("add", node, ticket)

    def remove_voter(self, node: NodeId, ticket: Ticket) -> None:
        """As the leader, remove ``node`` from the voters, or cancel its addition. It still gets the log for a while, so
        that it learns of its removal.
        """
        self._change("rem", node, ticket)

    def transfer(self, target: NodeId | None, ticket: Ticket, drain_until: float = -NEVER) -> None:
        """As the leader, hand the leadership to ``target``, or if that is None, to the most up-to-date voter.

        Until the clock time ``drain_until``, the transfer waits for the entries in flight to be committed.
        """
        if self._library.is_leader:
            self._leadership_transfer.begin(target, self.log.voters, self.me, ticket, self._clock.now(), drain_until)
        else:
            self._finish(ticket, self._not_leading())

    def _change(self, op: ChangeOp, node: NodeId, ticket: Ticket) -> None:
        if self._library.is_leader:
            self.voter_changes.begin(op, node, ticket, self._clock.now())
        else:
            self._finish(ticket, self._not_leading())

    def _not_leading(self) -> DkvError:
        if self.leader is None:
            return no_leader()
        return NotLeader("This node is not the leader; nothing was changed. Send it to the leader.")

    # ---- the turn

    def tick(self) -> None:
        """Do the turn's work: run timers and elections, commit and apply entries, and queue appends and probes."""
        now = self._clock.now()
        if self.follower.must_request_updates:
            self.follower.request_updates()
        defers = self.follower.defers(now, is_awaited=self._readers.awaits(self._library.commit_index))
        if not defers and self.follower.answers_first():
            return
        self._candidate.step(now, self.freshness.ticked_at)
        for node in self._outbox.take_resumed(now):
            if node in self._up:
                self._library.connected(node)
        if self._library.is_leader:
            self.voter_changes.step(now)
            if not self._leadership_transfer.is_pending:
                self._proposals.hand_over()
        has_led = self._library.is_leader
        self._library.tick(applies=not defers)
        if self._library.is_leader:
            self.leadership.replicate(now, includes_all=self._is_reconfiguring)
        elif has_led:  # No majority has answered. A pre-vote tells the followers that still hear this replica.
            self._candidate.elections.deadline = now
        is_committed = self._library.commit_index >= self.log.last_index
        if self._leadership_transfer.is_pending and not is_committed:
            self._leadership_transfer.wait_for_queue(self.status().caught_up, now)
        self._leadership_transfer.step(now, is_committed=is_committed)
        self._read_step(now)
        if not self.state.catch_up.is_empty:
            self.voter_changes.note_snapshots(self.state.catch_up.sent_share, now)
            self.state.catch_up.observe(self.leadership.progress(), self._library.commit_index, now)
        if now >= self._stragglers.due:
            self._stragglers.observe(self.leadership.progress(), self._up, self._library.commit_index, now)
        self.state.tick(self._library.applied_index, now)
        self.freshness.ticked_at = now
        self.follower.ticked_index = self.log.last_index

    def advance(self) -> None:
        """Commit and apply what is possible while a flush of the log to disk is still running.

        A leader commits the entries that an earlier flush has written and that a majority now has. A follower applies
        committed entries if a read is waiting for them. The log is not changed, and no heartbeat is sent.
        """
        library = self._library
        if not library.is_leader:
            if self._readers.awaits(library.commit_index):
                library.apply_committed()
        elif len(self.log.voters) > 1 and library.may_commit():  # A lone voter would need no reply.
            library.commit()
            assert library.commit_index <= self._durable_index, (
                f"entry {library.commit_index} was committed, but the leader's disk ends at {self._durable_index}"
            )

    def serve_reads(self) -> None:
        """Do the part of a tick that concerns reads. It writes nothing and sends no heartbeat."""
        self._read_step(self._clock.now())

    def take_early_messages(self) -> list[tuple[NodeId, m.Message]]:
        """Return the messages that may be sent before the log is flushed to disk.

        These are mainly appends, so that the leader and the followers write to their disks at the same time. An entry
        cannot be committed too early as a result. A commit needs the followers' replies, and the leader processes those
        only after it has flushed the entry itself.
        """
        return self._outbox.take_early(self._durable_term)

    def take_messages(self) -> list[tuple[NodeId, m.Message]]:
        """Return the remaining outgoing messages. Call this after the log has been flushed to disk."""
        return self._outbox.take()

    def after_commit(self, *, short_of_room: bool = False) -> None:
        """Deliver the outcomes of requests, and write part of a checkpoint if one is due. Call this after the disk
        flush.
        """
        self._durable_term = self.log.term
        self._durable_index = self.log.last_index
        self.deliver_outcomes()
        self.state.after_commit(self._library.applied_index, short_of_room=short_of_room)

    def deliver_outcomes(self) -> None:
        """Pass the outcomes of finished requests to their callbacks, if the current term is on disk.

        This is safe even while the log is being flushed. An outcome depends only on committed entries, which are
        already on a majority of the disks. The entries of the running flush are not counted as being on the leader's
        disk until that flush has finished.
        """
        if self._ends and self.is_term_durable:
            ends, self._ends = self._ends, []
            for ticket, value, error in ends:
                ticket.complete(value) if error is None else ticket.fail(error)

    def has_more_work(self) -> bool:
        """Return whether the Raft loop should run again at once, because this replica can make progress without any
        input.
        """
        alone_and_behind = self._is_alone and self.log.last_index > self._library.commit_index
        is_due = (
            self.follower.has_postponed_tick
            or self.follower.must_request_updates
            or self.leadership.must_send_commit_index
        )
        return alone_and_behind or self.state.has_more_work or is_due

    def next_timer(self) -> float:
        """The clock time at which a tick is due even if nothing comes in."""
        heartbeat_s = self._options.heartbeat_s
        regular = self.freshness.ticked_at + heartbeat_s / 2
        if self._library.is_leader:
            due = min(self.leadership.next_timer(), self.reads_timer())
            return min(due, regular) if self._is_reconfiguring else due
        # The leader's next heartbeat will cause a turn anyway, so the timer needs to fire only if that is late.
        due = min(max(regular, self.follower.heard_at + 1.25 * heartbeat_s), self.follower.apply_due)
        due = min(due, self.reads_timer())
        return min(due, self._candidate.elections.deadline) if self.me in self.log.voters else due

    @property
    def _is_alone(self) -> bool:
        return len(self.log.voters) == 1 and self.log.voters[0] == self.me

    @property
    def _is_reconfiguring(self) -> bool:
        """Whether a leadership transfer or a change of voters is in progress, or there are learners."""
        return self._leadership_transfer.is_pending or self.voter_changes.is_pending or not self._learners.is_empty

    def _read_step(self, now: float) -> None:
        leading = self._library.is_leader
        if leading and self.leadership.can_serve_reads:
            self._readers.lead(self._library.term, self._library.commit_index, self.log.voters, self.me, now)
        elif not leading:
            for ticket in self._readers.follow(self._library.term, self.leader, now):
                self._finish(ticket, no_leader())
        for ticket, index in self._readers.take_served(self._library.applied_index):
            self._end(ticket, index, None)

    # ---- callbacks from the library

    def _library_sends(self, node: NodeId, message: LibraryMessage) -> None:
        match message:
            case m.AppendEntries() | m.SnapshotNotice():
                if not self._candidate.hears_nobody:
                    self.leadership.send(node, message)
            case m.AppendReply():
                reply = self.follower.judge(message)
                if reply is not None:
                    self._send(node, reply)
            case m.RequestVote() | m.Vote():
                self._candidate.sends(node, message)
            case m.TimeoutNow():
                self._send(node, message)

    def _apply(self, index: int, command: bytes) -> Any:
        kind = command[0]
        if kind == m.CONFIGURATION:
            self._removed = decode_change(command) == ("rem", self.me) or (
                self._removed and decode_change(command) != ("add", self.me)
            )
        if kind != m.REGULAR:
            return None
        self._hit("apply.before")
        result = self.state.apply(index, command[1:])
        self._hit("apply.after")
        return result

    def _role_changed(self, old: int, new: int) -> None:
        self._role = _ROLES[new]
        now = self._clock.now()
        if new == LEADER:
            self.leadership.became_leader()
            self._readers.became_leader()
        elif old == LEADER:
            self.follower.heard_at = now
            if self.leadership.has_committed:
                led_until = min(self.freshness.ticked_at, self.freshness.votes_refused_until(now))
                self.follower.lag.deposed(self._library.commit_index, self.applied_index, led_until)
            self.leadership.deposed()
            self._readers.deposed(now)
            self.voter_changes.deposed()
            self._proposals.deposed()

    def _send(self, node: NodeId, message: m.Message) -> None:
        if node in self._up:
            self._outbox.put(node, message)

    def _readers_send(self, node: NodeId, message: m.Message) -> None:
        if isinstance(message, m.ReadIndexReply):
            self.leadership.send_held_back(node, message.index)
        self._send(node, message)

    def _end(self, ticket: Ticket, value: Any, error: DkvError | None) -> None:
        self._ends.append((ticket, value, error))

    def _finish(self, ticket: Ticket, error: DkvError | None) -> None:
        self._end(ticket, None, error)

    @property
    def is_leader(self) -> bool:
        return self._library.is_leader

    @property
    def term(self) -> int:
        return self._library.term

    @property
    def leader(self) -> NodeId | None:
        """The current leader, or None if its messages have stopped arriving."""
        return self.freshness.leader

    @property
    def applied_index(self) -> int:
        return self._library.applied_index

    @property
    def voters(self) -> tuple[NodeId, ...]:
        return self.log.voters

    def close(self, error: DkvError) -> Iterator[None]:
        """Fail waiting readers with ``error``, and return an iterator that frees the state in steps. The replica must
        not take part in another turn.
        """
        for ticket in self._readers.abandon():
            ticket.fail(error)
        return self.state.close()

    def role(self) -> Role:
        if self._removed and self.me not in self.log.voters and not self._is_still_member():
            return Role.REMOVED
        if self.me not in self.log.voters:
            return Role.LEARNER
        return Role.FOLLOWER if self._role is Role.LEADER and self.leader is None else self._role

    def status(self) -> ReplicaStatus:
        """Return the replica's whole status. Too slow for hot paths."""
        library = self._library
        log = self.log
        now = self._clock.now()
        leader = self.leader
        heard_at = self.freshness.ticked_at if library.is_leader else self.follower.heard_at
        return ReplicaStatus(
            group=self.group,
            me=self.me,
            role=self.role(),
            term=library.term,
            leader=leader,
            vote=log.vote,
            first_index=log.first_index,
            last_index=log.last_index,
            commit_index=library.commit_index,
            applied_index=library.applied_index,
            log_bytes=log.size_bytes,
            checkpoint_index=self.state.checkpoint_index,
            voters=log.voters,
            learners=self._learners.all(),
            peers=self.leadership.progress(),
            can_serve_reads=self.leadership.can_serve_reads,
            leader_contact_s=0.0 if leader == self.me else now - heard_at,
            applied_count=self.state.applied_count,
            is_receiving=self.state.is_receiving,
            snapshot_progress_bytes=self.state.snapshot_progress_bytes,
            stragglers=self._stragglers.at(now) if library.is_leader else (),
            catch_up=CatchUpCounts(
                self.follower.short_appends, self._outbox.full_windows, self.state.retried_snapshots
            ),
        )
