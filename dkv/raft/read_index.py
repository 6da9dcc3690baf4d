"""Linearizable reads by ReadIndex (Raft §8, thesis §6.4), on the leader and on followers.

The leader notes its commit index, and then asks a majority to confirm that it is still the leader. It does so in a
*round* of probe messages, which must start after the read arrived (``ReadRounds``). A follower asks the leader for that
index (``RemoteReads``). In both cases the read then waits until the index is applied on its own node (``Readers``).

A follower's request itself counts as that follower's confirmation, because the follower sent it after the read had
arrived, and knew of no higher term then. So a round that serves only that follower need not probe it. With three
voters, such a round needs no probe at all. This does not hold for reads from other nodes, which may have arrived after
the request was sent.

A node that is close to its peers has one round or request in flight at a time. If the peers are far away, several
overlap (``next_round_at``).

Invariant: an answer confirms only reads that arrived before its probe or request was first sent. So round and request
numbers only increase, and no read joins a round that has already begun. Clocks affect only when a round begins, so
correctness does not depend on them.

A leader answers only after its term's first entry is committed, because until then it does not know what earlier
leaders committed.
"""

import heapq
from collections.abc import Callable, Collection
from typing import Final

from dkv.errors import NoLeader
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.election import is_majority
from dkv.raft.messages import Message, ReadIndexReply, ReadIndexRequest, ReadProbe
from dkv.raft.options import Options
from dkv.raft.quickest import FAR_S, Quickest
from dkv.raft.thrifty_quorum import ThriftyQuorum
from dkv.runtime.clock import NEVER

NO_LEADER_RETRY_S: Final = 0.2
"""The retry delay that a node without a leader suggests to clients: a third of the shortest election timeout."""

FREE_ROUNDS: Final = 8
ROUNDS_PER_TRIP: Final = 32
ROUNDS_MAX: Final = 64
"""The maximum number of ReadIndex rounds (confirmations of the leadership for reads) in flight at once.

The limit is reached only if no peer answers. Normally one round runs at a time, and rounds overlap only if the peers
are far away. In that case up to ``FREE_ROUNDS`` rounds start without delay. Further rounds are spaced by the round-trip
time divided by ``ROUNDS_PER_TRIP``, which adds at most 3 % to a read's latency.
"""


def next_round_at(running: int, last_began_at: float, round_trip_s: float) -> float:
    """Return the earliest time at which another ReadIndex round may start while others are still in flight.

    ``running`` is the number of rounds in flight, and must be at least 1. Returns ``NEVER`` if one of them must end
    first.
    """
    if round_trip_s <= FAR_S or running >= ROUNDS_MAX:
        return NEVER
    if running < FREE_ROUNDS:
        return last_began_at
    return last_began_at + round_trip_s / ROUNDS_PER_TRIP


class _Round[R]:
    def __init__(self, number: int, commit_index: int, readers: list[R], confirmed_by: set[NodeId], now: float) -> None:
        self.number = number
        self.commit_index = commit_index
        self.readers = readers
        self.confirmed_by = confirmed_by
        self.began_at = now
        self.is_answered = False


class ReadRounds[R]:
    """The leader's side of ReadIndex: rounds of probes in which a majority confirms the leader's term.

    A round serves all reads that arrived before it was first sent. Reads that arrive later share a later round. ``R``
    is the type of a waiting reader.
    """

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self._waiting: list[R] = []
        self._running: list[_Round[R]] = []
        self._last_number = 0
        self._sent_at = 0.0
        self._quickest = Quickest()
        self.asker: NodeId | None = None
        """If all reads that are waiting for the next round of probes come from one follower, that follower. Otherwise
        None.

        The round need not probe that follower, because its requests already confirm the leader's term.
        """

    def begin(self, reader: R, asker: NodeId | None = None) -> None:
        """Queue a read for the next round of probes.

        ``asker`` is the follower that requested the read, if it did so in the leader's current term.
        """
        if not self._waiting:
            self.asker = asker
        elif asker != self.asker:
            self.asker = None
        self._waiting.append(reader)

    @property
    def overlap_at(self) -> float:
        """The time at which a new round may start for the waiting reads while other rounds are still running, or
        ``NEVER``.
        """
        if not self._waiting or not self._running:
            return NEVER
        return next_round_at(len(self._running), self._running[-1].began_at, self._quickest.duration_s)

    def next_round(self, commit_index: int, now: float) -> int | None:
        """Start a new round of probes to confirm the leadership for the waiting reads, and return its number.

        Returns None if no read is waiting, or if it is too early for another round.
        """
        if not self._waiting or (self._running and now < self.overlap_at):
            return None
        if not self._running:
            self._sent_at = now
        self._last_number += 1
        confirmed_by = {self.me} if self.asker is None else {self.me, self.asker}
        self._running.append(_Round(self._last_number, commit_index, self._waiting, confirmed_by, now))
        self._waiting = []
        self.asker = None
        return self._last_number

    def resend(self, now: float, timeout_s: float) -> int | None:
        """Return the number of the newest round of probes if it has gone unanswered for ``timeout_s``, otherwise None.

        The caller should then resend that round, because a probe or a reply may have been lost.
        """
        if not self._running or now - self._sent_at < timeout_s:
            return None
        self._sent_at = now
        return self._running[-1].number

    def confirm(self, node: NodeId, number: int) -> None:
        """Record that ``node`` has answered the probe of round ``number`` in the current term.

        The answer also counts for all earlier rounds that are still running.
        """
        for running in self._running:
            if not running.number <= number <= self._last_number:
                break
            running.confirmed_by.add(node)
            running.is_answered = True

    def awaits(self, number: int) -> bool:
        """Return whether the probe round ``number`` is within the range of rounds that are still running."""
        return bool(self._running) and self._running[0].number <= number <= self._running[-1].number

    def lacks_majority(self, voters: Collection[NodeId]) -> bool:
        """Return whether the waiting reads can make no progress until more replies to the leader's probes arrive.

        That is the case if the oldest round of probes lacks a majority, and no further round is scheduled to start.
        """
        if not self._running or self.overlap_at < NEVER:
            return False
        return not is_majority(self._running[0].confirmed_by, voters)

    def take_served(self, voters: Collection[NodeId], now: float) -> tuple[int, list[R]] | None:
        """Remove one round of probes that a majority has confirmed, and return its read index and its reads.

        Returns None if no round is confirmed. Rounds normally end in order, but the newest one may end first. That
        happens if all its reads come from one follower, and that follower and the leader already form a majority.
        """
        running = self._running
        if running and is_majority(running[0].confirmed_by, voters):
            done = running.pop(0)
        elif len(running) > 1 and is_majority(running[-1].confirmed_by, voters):
            done = running.pop()
        else:
            return None
        if done.is_answered:
            self._quickest.record(now - done.began_at, now)
        return done.commit_index, done.readers

    def take_all(self) -> list[R]:
        """Remove and return all waiting readers, when the leadership ends."""
        readers: list[R] = []
        for running in self._running:
            readers += running.readers
        readers += self._waiting
        self._waiting = []
        self._running = []
        return readers

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    @property
    def idle(self) -> bool:
        """Whether no reader waits."""
        return not self._running and not self._waiting


class _Question[R]:
    """A follower's request for a read index that is in flight. ``readers`` holds (arrival time, reader) pairs."""

    def __init__(self, ticket: int, readers: list[tuple[float, R]], now: float) -> None:
        self.ticket = ticket
        self.readers = readers
        self.began_at = now


class RemoteReads[R]:
    """The follower's side of ReadIndex: asks the leader for a read index.

    A request serves all reads that arrived before it was first sent.
    """

    def __init__(self, first_ticket: int) -> None:
        self._ticket = first_ticket
        """The number of the last read index request that was sent.

        The numbering starts at a random value, so that an answer from before a restart matches no new request (see
        ``TICKET_BITS``).
        """
        self._waiting: list[tuple[float, R]] = []
        self._asked: list[_Question[R]] = []
        self._asked_at = 0.0
        self._quickest = Quickest()

    def begin(self, reader: R, now: float) -> None:
        """Queue a reader for the next request."""
        self._waiting.append((now, reader))

    @property
    def overlap_at(self) -> float:
        """The time at which a new request may be sent for the waiting reads while others are in flight, or
        ``NEVER``.
        """
        if not self._waiting or not self._asked:
            return NEVER
        return next_round_at(len(self._asked), self._asked[-1].began_at, self._quickest.duration_s)

    def next_question(self, now: float, timeout_s: float) -> int | None:
        """Return the number of the read index request to send to the leader now, or None if no request is due.

        If the newest request times out, it is resent with the same number. So a late answer to an earlier copy is still
        accepted, which matters on a slow link. That is safe, because every copy was sent after the reads that it serves
        had arrived.
        """
        if self._waiting and (not self._asked or now >= self.overlap_at):
            self._ticket += 1
            self._asked.append(_Question(self._ticket, self._waiting, now))
            self._waiting = []
        elif not self._asked or now - self._asked_at < timeout_s:
            return None
        self._asked_at = now
        return self._ticket

    def ask_again(self) -> None:
        """After a change of leader, put the reads of all unanswered requests back into the queue for a new request."""
        while self._asked:
            self._waiting = self._asked.pop().readers + self._waiting
        self._quickest = Quickest()

    def answered(self, ticket: int, now: float) -> list[R]:
        """Handle the leader's answer to the request numbered ``ticket``: remove and return the reads that it serves.

        These are the reads of that request and of all earlier ones. The list is empty if that request is not in flight.
        """
        served: list[R] = []
        while self._asked and self._asked[0].ticket <= ticket <= self._ticket:
            question = self._asked.pop(0)
            self._quickest.record(now - question.began_at, now)
            served += [reader for _, reader in question.readers]
        return served

    def take_older_than(self, time: float) -> list[R]:
        """Remove and return the queued reads that arrived at or before ``time``.

        This is used to fail reads that have waited too long while no leader is known.
        """
        old = [reader for began, reader in self._waiting if began <= time]
        if old:
            self._waiting = [(began, reader) for began, reader in self._waiting if began > time]
        return old

    def take_all(self) -> list[R]:
        """Remove and return all waiting readers, when this replica becomes the leader or is closed."""
        self.ask_again()
        everybody = [reader for _, reader in self._waiting]
        self._waiting = []
        return everybody

    @property
    def idle(self) -> bool:
        """Whether no reader waits."""
        return not self._asked and not self._waiting


TICKET_BITS = 62
"""The number of bits in the random value from which a replica starts numbering its read index requests.

The start is random because an answer to a request from before a restart may still arrive, with an outdated index. It
must not be mistaken for the answer to a new request.
"""


class RemoteReader:
    """A follower's request for a read index, while it waits on the leader for a majority to confirm the
    leader's term.
    """

    __slots__ = ("node", "ticket")

    def __init__(self, node: NodeId, ticket: int) -> None:
        self.node = node
        self.ticket = ticket


class Readers:
    """Tracks all reads at one replica, in any role, from their arrival until their read index is applied.

    ``send(node, message)`` queues a message in the replica's ``Outbox``. A read is represented by its ``Ticket``, the
    callback for its outcome. ``take_served`` returns the reads that may now be answered.
    """

    def __init__(
        self, me: NodeId, options: Options, send: Callable[[NodeId, Message], None], *, first_ticket: int
    ) -> None:
        self._options = options
        self._send = send
        self._rounds: ReadRounds[Ticket | RemoteReader] = ReadRounds(me)
        self._remote: RemoteReads[Ticket] = RemoteReads(first_ticket)
        self._awaiting: list[tuple[int, int, Ticket]] = []
        self._thrifty_quorum = ThriftyQuorum(options)
        self._sequence = 0
        self._leader: NodeId | None = None

    def begin(self, ticket: Ticket, *, leading: bool, now: float) -> None:
        """Queue a linearizable read that arrived at this node."""
        if leading:
            self._rounds.begin(ticket)
        else:
            self._remote.begin(ticket, now)

    def asked(self, node: NodeId, request: ReadIndexRequest, term: int) -> None:
        """On the leader, queue a follower's request for a read index for the next round of probes.

        ``term`` is the leader's current term.
        """
        self._rounds.begin(RemoteReader(node, request.ticket), node if request.term == term else None)

    def confirmed(self, node: NodeId, number: int) -> None:
        """Count a voter's reply to the probe of round ``number``."""
        if self._rounds.awaits(number):
            self._thrifty_quorum.answered(node)
        self._rounds.confirm(node, number)

    def lacks_majority(self, voters: Collection[NodeId]) -> bool:
        return self._rounds.lacks_majority(voters)

    def next_timer(self) -> float:
        """Return when the leader must next send probes for the waiting reads.

        It must either start a new round of probes, or send the current round to the voters that it has skipped so far.
        """
        return NEVER if self._rounds.idle else min(self._rounds.overlap_at, self._thrifty_quorum.due)

    def next_question_at(self) -> float:
        """Return when this follower sends its next request for a read index, unless an answer arrives before then."""
        return self._remote.overlap_at

    @property
    def is_asking(self) -> bool:
        """Whether reads at this follower wait for a read index."""
        return not self._remote.idle

    def awaits(self, index: int) -> bool:
        """Whether a read waits for ``index``, or for a lower one, to be applied."""
        return bool(self._awaiting) and self._awaiting[0][0] <= index

    def answered(self, ticket: int, index: int, now: float) -> None:
        """Handle the leader's answer to the read index request numbered ``ticket``.

        The reads of that request now wait until the log is applied up to ``index``.
        """
        for reader in self._remote.answered(ticket, now):
            self.await_applied(index, reader)

    def await_applied(self, index: int, ticket: Ticket) -> None:
        """Complete ``ticket`` once ``index`` is applied here."""
        self._sequence += 1
        heapq.heappush(self._awaiting, (index, self._sequence, ticket))

    def lead(self, term: int, commit_index: int, voters: Collection[NodeId], me: NodeId, now: float) -> None:
        """On the leader, serve the reads whose probe round a majority has confirmed, and start or resend a round.

        Call this only after the first entry of the leader's term is committed.
        """
        if self._rounds.idle:
            return
        if self._serve(term, voters, now) or not self._rounds.is_running:
            self._thrifty_quorum.reached_majority(now)
        asker = self._rounds.asker
        number = self._rounds.next_round(commit_index, now)
        if number is not None:
            self._serve(term, voters, now)  # The leader, alone or with the asker, may be a majority.
        needed: list[NodeId] | None = None
        if number is not None and self._rounds.awaits(number):
            needed = self._thrifty_quorum.begin(voters, now, asker)
        else:
            number = self._rounds.resend(now, 0.0 if now >= self._thrifty_quorum.due else 2 * self._options.heartbeat_s)
        if number is not None:
            self._thrifty_quorum.addressed(now, everybody=needed is None)
            for voter in [voter for voter in voters if voter != me] if needed is None else needed:
                self._send(voter, ReadProbe(term, number))

    def _serve(self, term: int, voters: Collection[NodeId], now: float) -> bool:
        """Serve the reads of all probe rounds that a majority has confirmed, and return whether there were any."""
        has_served = False
        while (served := self._rounds.take_served(voters, now)) is not None:
            has_served = True
            index, readers = served
            for reader in readers:
                if isinstance(reader, RemoteReader):
                    self._send(reader.node, ReadIndexReply(term, reader.ticket, index))
                else:
                    self.await_applied(index, reader)
        return has_served

    def follow(self, term: int, leader: NodeId | None, now: float) -> list[Ticket]:
        """On a follower, ask the leader for a read index if reads are waiting for one.

        If no leader is known, remove and return the reads that have waited longer than ``read_patience_s``, so that the
        caller can fail them.
        """
        if leader != self._leader:
            self._leader = leader
            self._remote.ask_again()
        if leader is None:
            return self._remote.take_older_than(now - self._options.read_patience_s)
        question = self._remote.next_question(now, 2 * self._options.heartbeat_s)
        if question is not None:
            self._send(leader, ReadIndexRequest(term, question))
        return []

    def deposed(self, now: float) -> None:
        """Handle the waiting reads after this replica has lost the leadership.

        Reads from this node's own clients are queued for a read index request to the next leader. Requests from
        followers are dropped, because the followers resend them.
        """
        for reader in self._rounds.take_all():
            if not isinstance(reader, RemoteReader):
                self._remote.begin(reader, now)

    def became_leader(self) -> None:
        """After winning an election, take over the reads that were waiting for a read index from the previous leader.

        This node now confirms those reads itself, with its own probes.
        """
        for reader in self._remote.take_all():
            self._rounds.begin(reader)

    def abandon(self) -> list[Ticket]:
        """Remove and return all readers of this node, because the replica is being closed."""
        self.deposed(0.0)
        awaiting, self._awaiting = self._awaiting, []
        return [*self._remote.take_all(), *[ticket for _, _, ticket in awaiting]]

    def take_served(self, applied_index: int) -> list[tuple[Ticket, int]]:
        """Remove and return (ticket, read index) for every reader whose index is applied."""
        served = []
        while self._awaiting and self._awaiting[0][0] <= applied_index:
            index, _, ticket = heapq.heappop(self._awaiting)
            served.append((ticket, index))
        return served


def no_leader() -> NoLeader:
    """Return the error for a read or write at a node that knows of no leader."""
    return NoLeader(
        "This node knows of no leader at the moment: an election is running, or too few nodes are up. "
        "Nothing was changed; try again shortly.",
        retry_after_s=NO_LEADER_RETRY_S,
    )
