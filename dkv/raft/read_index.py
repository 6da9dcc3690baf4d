"""All who read at this replica, whoever leads: from the first word to the moment when the state is new enough.

At the leader a reader takes part in a round (``ReadRounds``); elsewhere the leader is asked for an index
(``RemoteReads``). With the index known, it waits until so much is applied here.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Generic, TypeVar

from dkv.errors import NoLeader
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.election import is_majority
from dkv.raft.messages import Message, ReadIndexReply, ReadIndexRequest, ReadProbe
from dkv.raft.options import Options
from dkv.raft.thrifty_quorum import ThriftyQuorum
from dkv.runtime.clock import NEVER

# ReadIndex: who waits for which index, confirmed by whom (Raft §8, thesis §6.4).
#
# A read that arrives at the leader notes the commit index; it may be served once a majority confirmed, *after* it
# came, that the leader's term still stands. One round is under way at a time and serves all reads that began before
# it was sent; the next round takes everybody who came meanwhile. A leader answers only after its term's first entry
# committed, because until then it does not know what was committed before it.


R = TypeVar("R")


class _Round(Generic[R]):
    def __init__(self, number: int, commit_index: int, readers: list[R], confirmed_by: set[NodeId], now: float) -> None:
        self.number, self.commit_index, self.readers = number, commit_index, readers
        self.confirmed_by, self.sent_at = confirmed_by, now


class ReadRounds(Generic[R]):
    """The leader's side. ``R``: whoever waits for an index."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self._waiting: list[R] = []
        self._running: _Round[R] | None = None
        self._last_number = 0

    def begin(self, reader: R) -> None:
        """A read arrived; the next round serves it."""
        self._waiting.append(reader)

    def next_round(self, commit_index: int, now: float) -> int | None:
        """The number of the round to send now, if readers wait and none is under way."""
        if self._running is not None or not self._waiting:
            return None
        self._last_number += 1
        self._running = _Round(self._last_number, commit_index, self._waiting, {self.me}, now)
        self._waiting = []
        return self._last_number

    def resend(self, now: float, patience_s: float) -> int | None:
        """The number of a round that got no majority for ``patience_s``: a probe or a reply was lost."""
        if self._running is None or now - self._running.sent_at < patience_s:
            return None
        self._running.sent_at = now
        return self._running.number

    def confirm(self, node: NodeId, number: int) -> None:
        """``node`` answered round ``number`` in our term."""
        if self._running is not None and number == self._running.number:
            self._running.confirmed_by.add(node)

    def awaits(self, number: int) -> bool:
        """Whether this round is the one under way."""
        return self._running is not None and number == self._running.number

    def take_served(self, voters: Collection[NodeId]) -> tuple[int, list[R]] | None:
        """(index, readers) of the round under way, once a majority confirmed it."""
        if self._running is None or not is_majority(self._running.confirmed_by, voters):
            return None
        done, self._running = self._running, None
        return done.commit_index, done.readers

    def take_all(self) -> list[R]:
        """Everybody who waits, because we lead no longer."""
        running = self._running.readers if self._running is not None else []
        waiting, self._waiting, self._running = self._waiting, [], None
        return running + waiting

    @property
    def idle(self) -> bool:
        """Nobody waits."""
        return self._running is None and not self._waiting


class RemoteReads(Generic[R]):
    """The follower's side: one question to the leader at a time serves all that came before it was asked."""

    def __init__(self, first_ticket: int) -> None:
        self._ticket = first_ticket
        """Of the last question; begins where no earlier life of this node was."""
        self._waiting: list[tuple[float, R]] = []
        self._asked: list[tuple[float, R]] = []
        self._asked_at = 0.0

    def begin(self, reader: R, now: float) -> None:
        """A read arrived at this follower."""
        self._waiting.append((now, reader))

    def next_question(self, now: float, patience_s: float) -> int | None:
        """The ticket to ask the leader with, if readers wait and no question is under way.

        A question without an answer for ``patience_s`` is repeated under its old ticket: an answer to any of its copies
        serves, however slow the link is, because all were asked after these readers came.
        """
        if self._asked and now - self._asked_at >= patience_s:
            self._asked_at = now
            return self._ticket
        if self._asked or not self._waiting:
            return None
        self._ticket += 1
        self._asked, self._waiting, self._asked_at = self._waiting, [], now
        return self._ticket

    def ask_again(self) -> None:
        """Another leader is there: all wait for the next question."""
        self._waiting, self._asked = self._asked + self._waiting, []

    def answered(self, ticket: int) -> list[R]:
        """The readers that the answer to ``ticket`` serves; none if it is an old one."""
        if ticket != self._ticket:
            return []
        served, self._asked = [reader for _, reader in self._asked], []
        return served

    def take_older_than(self, time: float) -> list[R]:
        """Readers that began before ``time`` and are not under way: nobody leads whom one could ask."""
        old = [reader for began, reader in self._waiting if began <= time]
        if old:
            self._waiting = [(began, reader) for began, reader in self._waiting if began > time]
        return old

    def take_all(self) -> list[R]:
        """Everybody who waits, because we lead ourselves now."""
        everybody = [reader for _, reader in self._asked + self._waiting]
        self._asked, self._waiting = [], []
        return everybody

    @property
    def idle(self) -> bool:
        """Nobody waits."""
        return not self._asked and not self._waiting


TICKET_BITS = 62
"""A life's questions start at a random number of so many bits: an answer to a question of an earlier life of this node
must not be taken for the answer to one of this life's (it may come over the new link, and its index may be too old)."""


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower that asked on behalf of its own readers."""

    node: NodeId
    ticket: int


class Readers:
    """``send(node, message)`` queues for after the commit; served tickets are returned by ``take_served``."""

    def __init__(
        self, me: NodeId, options: Options, send: Callable[[NodeId, Message], None], *, first_ticket: int
    ) -> None:
        self._options, self._send = options, send
        self._rounds: ReadRounds[Ticket | RemoteReader] = ReadRounds(me)
        self._remote: RemoteReads[Ticket] = RemoteReads(first_ticket)
        self._awaiting: list[tuple[int, int, Ticket]] = []
        self._thrifty_quorum = ThriftyQuorum(options)
        self._sequence = 0
        self._leader: NodeId | None = None

    def begin(self, ticket: Ticket, *, leading: bool, now: float) -> None:
        """A linearizable read arrived at this node."""
        if leading:
            self._rounds.begin(ticket)
        else:
            self._remote.begin(ticket, now)

    def asked(self, node: NodeId, ticket: int) -> None:
        """A follower asks us, the leader."""
        self._rounds.begin(RemoteReader(node, ticket))

    def confirmed(self, node: NodeId, number: int) -> None:
        """A voter stands by our term."""
        if self._rounds.awaits(number):
            self._thrifty_quorum.answered(node)
        self._rounds.confirm(node, number)

    def next_timer(self) -> float:
        """When the round under way goes to those who were left out of it."""
        return NEVER if self._rounds.idle else self._thrifty_quorum.due

    def is_late(self, number: int) -> bool:
        """Whether this round has had its majority already."""
        return not self._rounds.awaits(number)

    def answered(self, ticket: int, index: int) -> None:
        """The leader's answer to our question."""
        for reader in self._remote.answered(ticket):
            self.await_applied(index, reader)

    def await_applied(self, index: int, ticket: Ticket) -> None:
        """Complete ``ticket`` once ``index`` is applied here."""
        self._sequence += 1
        heapq.heappush(self._awaiting, (index, self._sequence, ticket))

    def lead(self, term: int, commit_index: int, voters: Collection[NodeId], me: NodeId, now: float) -> None:
        """One step of a leader whose term's first entry is committed."""
        if self._rounds.idle:
            return
        self._serve(term, voters)
        needed: list[NodeId] | None = None
        number = self._rounds.next_round(commit_index, now)
        if number is not None:
            needed = self._thrifty_quorum.begin(voters, now)
        else:
            number = self._rounds.resend(now, 0.0 if now >= self._thrifty_quorum.due else 2 * self._options.heartbeat_s)
        if number is not None:
            self._thrifty_quorum.addressed(now, everybody=needed is None)
            for voter in [voter for voter in voters if voter != me] if needed is None else needed:
                self._send(voter, ReadProbe(term, number))
            self._serve(term, voters)  # a lone voter is its own majority

    def _serve(self, term: int, voters: Collection[NodeId]) -> None:
        served = self._rounds.take_served(voters)
        if served is None:
            return
        index, readers = served
        for reader in readers:
            if isinstance(reader, RemoteReader):
                self._send(reader.node, ReadIndexReply(term, reader.ticket, index))
            else:
                self.await_applied(index, reader)

    def follow(self, term: int, leader: NodeId | None, now: float) -> list[Ticket]:
        """One step of a replica that does not lead; the readers that waited too long for a leader."""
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
        """We lead no longer: our own readers ask the next leader; other nodes ask again by themselves."""
        for reader in self._rounds.take_all():
            if not isinstance(reader, RemoteReader):
                self._remote.begin(reader, now)

    def crowned(self) -> None:
        """We lead now: whoever waited for another leader's answer takes part in our rounds."""
        for reader in self._remote.take_all():
            self._rounds.begin(reader)

    def abandon(self) -> list[Ticket]:
        """Everybody who waits at this node, because its replica is closed."""
        self.deposed(0.0)
        awaiting, self._awaiting = self._awaiting, []
        return [*self._remote.take_all(), *[ticket for _, _, ticket in awaiting]]

    def take_served(self, applied_index: int) -> list[tuple[Ticket, int]]:
        """(ticket, its index) of everybody whose index is applied."""
        served = []
        while self._awaiting and self._awaiting[0][0] <= applied_index:
            index, _, ticket = heapq.heappop(self._awaiting)
            served.append((ticket, index))
        return served


def no_leader() -> NoLeader:
    """What a reader or writer is told while nobody leads."""
    return NoLeader(
        "This node knows of no leader at the moment: an election is running, or too few nodes are up. "
        "Nothing was changed; try again shortly.",
        retry_after_s=0.2,
    )
