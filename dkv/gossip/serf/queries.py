"""Serf's queries: sending them, answering them, and the vote that resolves a name conflict.

A query is gossiped to all members. Each member sends its answer once, over UDP, directly to the member that started the
query. If the query requests it, the answer is also relayed through other members. Internal queries (``_serf_*``) are
answered here and are not shown to users.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.serf import internal
from dkv.gossip.serf.events import (
    Level,
    NameConflictSettled,
    Note,
    QueryAcked,
    QueryAnswered,
    QueryFinished,
    QueryKey,
    QueryReceived,
    Rekey,
    SendUserMessage,
    SerfEvent,
)
from dkv.gossip.serf.expressions import STATES_MAX, BadExpression, Expression
from dkv.gossip.serf.lamport import LamportClock
from dkv.gossip.serf.outflow import Outflow
from dkv.gossip.serf.roster import Roster
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.internal_queries import InternalQuery, Member, Status, decode_member
from dkv.gossip.wire.limits import QUERY_BYTES_MAX, QUERY_RESPONSE_BYTES_MAX, BadPacket, TooLarge
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.serf_messages import (
    RESPONSE_ACK,
    Filter,
    NodeFilter,
    Query,
    QueryFlag,
    QueryResponse,
    Relay,
    SerfType,
    TagFilter,
    encode,
)

if TYPE_CHECKING:
    import random


SLOTS: Final = 512
"""The size of the buffer that detects duplicate queries (Serf's QueryBuffer).

It has one slot per Lamport time, so it remembers the queries of the latest 512 Lamport times.
"""

QUERIES_PER_TIME_MAX: Final = 256
"""The maximum number of queries accepted with the same Lamport time.

The limit is reached only if this many members send a query at the same moment.
"""

PENDING_MAX: Final = 1024
"""The maximum number of received queries that wait for a user's answer. Beyond it, the oldest is dropped."""

TIMEOUT_MAX_S: Final = 600.0
"""The maximum timeout of a query. A longer timeout requested by the query's sender is reduced to this value."""

_NS: Final = 1_000_000_000


class ResponseRefused(Exception):
    """A query cannot be answered.

    The error message copies Serf's wording, which mentions keys even if the query is not about encryption keys.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"failed to respond to key query: {reason}")


class QueryRing:
    """Detects duplicates among the queries of the last 512 Lamport times, and advances the query ``clock``."""

    def __init__(self, clock: LamportClock) -> None:
        self._clock = clock
        self._slots: dict[int, tuple[int, set[int]]] = {}
        self._ltime_min = 0

    def skip_before(self, ltime: int) -> None:
        """Ignore queries with a Lamport time below ``ltime``, because they were sent before this member restarted."""
        self._ltime_min = max(self._ltime_min, ltime)

    def take(self, key: QueryKey) -> bool:
        """Record a query, and return whether it is new. The Lamport clock advances past its time even if it
        is not new.
        """
        self._clock.witness(key.ltime)
        if key.ltime < max(self._ltime_min, self._clock.time - SLOTS):
            return False
        ltime, seen = self._slots.get(key.ltime % SLOTS, (key.ltime, set[int]()))
        if ltime != key.ltime:  # The slot holds a time that is too old to matter, so reuse it.
            seen = set()
        if key.id in seen or len(seen) >= QUERIES_PER_TIME_MAX:
            return False
        seen.add(key.id)
        self._slots[key.ltime % SLOTS] = key.ltime, seen
        return True


def is_for(filters: Sequence[Filter], name: str, tags: Mapping[str, str]) -> bool:
    """Return whether the member with this name and these tags matches all filters of a query.

    A filter that is unknown, invalid or too expensive to evaluate counts as not matching.
    """
    budget = STATES_MAX
    for each in filters:
        match each:
            case NodeFilter():
                if name not in each.names:
                    return False
            case TagFilter():
                try:
                    expression = Expression(each.expression, states_max=budget)
                except BadExpression:
                    return False
                budget -= expression.states
                if not expression.found_in(tags.get(each.tag, "")):
                    return False
            case _:
                return False
    return True


class Pending(msgspec.Struct, frozen=True, kw_only=True):
    """A received query that may still be answered. ``deadline`` is on our own clock."""

    key: QueryKey
    address: Address
    source_node: str
    relay_factor: int
    deadline: float


class PendingQueries:
    """The received queries that users may still answer."""

    def __init__(self) -> None:
        self._by_key: dict[QueryKey, Pending] = {}

    def __len__(self) -> int:
        return len(self._by_key)

    def add(self, pending: Pending) -> None:
        """Add a query, and drop the oldest if there are too many."""
        self._by_key[pending.key] = pending
        if len(self._by_key) > PENDING_MAX:
            del self._by_key[next(iter(self._by_key))]

    def expire(self, now: float) -> None:
        """Drop the queries whose deadline has passed."""
        self._by_key = {key: pending for key, pending in self._by_key.items() if now <= pending.deadline}

    def settle(self, key: QueryKey, name: str, payload: bytes, now: float) -> tuple[Pending, QueryResponse]:
        """Build this member's answer to a query, and remove the query from the pending ones.

        Raises ``ResponseRefused`` if the answer is not allowed. Nothing is removed in that case.
        """
        pending = self._by_key.get(key)
        if pending is None:
            raise ResponseRefused("response already sent")
        if now > pending.deadline:
            raise ResponseRefused("response is past the deadline")
        try:
            answer = response(pending, name, payload)
        except TooLarge as error:
            raise ResponseRefused(str(error)) from None
        del self._by_key[key]
        return pending, answer


def pending(query: Query, now: float) -> Pending:
    """Extract what is needed to answer a query that has just arrived."""
    return Pending(
        key=QueryKey(query.ltime, query.id),
        address=query.address,
        source_node=query.source_node,
        relay_factor=query.relay_factor,
        deadline=now + min(query.timeout_ns / _NS, TIMEOUT_MAX_S),
    )


def wants_ack(query: Query) -> bool:
    return bool(query.flags & QueryFlag.ACK)


def is_gossiped_on(query: Query) -> bool:
    return not query.flags & QueryFlag.NO_BROADCAST


def response(query: Pending, name: str, payload: bytes | None, flags: int = 0) -> QueryResponse:
    """Build our response to a query. Raises ``TooLarge`` with Serf's wording."""
    answer = QueryResponse(ltime=query.key.ltime, id=query.key.id, from_node=name, flags=flags, payload=payload)
    if len(encode(answer)) > QUERY_RESPONSE_BYTES_MAX:
        raise TooLarge(f"response exceeds limit of {QUERY_RESPONSE_BYTES_MAX} bytes")
    return answer


QUERY_TIMEOUT_MULT: Final = 16
"""The factor in the default query timeout (Serf's QueryTimeoutMult).

The timeout is this factor * gossip interval * ceil(log10(members + 1)). A query reaches all members within a few gossip
rounds, and the answers are sent back directly.
"""

OPEN_MAX: Final = 1024
"""The maximum number of unfinished queries started by this member. Further queries are refused until one ends."""

ANSWERERS_MAX: Final = 16 * 1024
"""The maximum number of members whose answers to one query are accepted.

Without a limit, forged answers could use any amount of memory.
"""


class TooManyQueries(Exception):
    """A query is refused because ``OPEN_MAX`` queries of ours are open."""


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a query that this member wants to send.

    A ``timeout_s`` of 0 selects the default timeout. Each answer is sent directly, and is also relayed through
    ``relay_factor`` other members.
    """

    name: str
    payload: bytes = b""
    filters: tuple[Filter, ...] = ()
    wants_acks: bool = False
    relay_factor: int = 0
    timeout_s: float = 0.0


def default_timeout_s(profile: Profile, members: int) -> float:
    """Return Serf's default query timeout. It grows with the cluster, because a query then needs more gossip rounds."""
    return profile.gossip_interval_s * QUERY_TIMEOUT_MULT * math.ceil(math.log10(members + 1))


def query_of(question: Question, key: QueryKey, address: Address, name: str, timeout_s: float) -> Query:
    """Build the query message of the member ``name`` at ``address``. Raises ``TooLarge`` with Serf's wording."""
    query = Query(
        ltime=key.ltime,
        id=key.id,
        address=address,
        source_node=name,
        name=question.name,
        payload=question.payload,
        filters=question.filters,
        flags=QueryFlag.ACK if question.wants_acks else 0,
        relay_factor=question.relay_factor,
        timeout_ns=round(timeout_s * _NS),
    )
    if len(encode(query)) > QUERY_BYTES_MAX:
        raise TooLarge(f"query exceeds limit of {QUERY_BYTES_MAX} bytes")
    return query


class _Open:
    """An open query's deadline, and the members that have acknowledged or answered it."""

    __slots__ = ("acked", "answered", "deadline")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.acked: set[str] = set()
        self.answered: set[str] = set()


class OpenQueries:
    """The unfinished queries that this member started.

    Until its deadline, each query accepts one ack and one answer from each member.
    """

    def __init__(self) -> None:
        self._by_key: dict[QueryKey, _Open] = {}

    def open(self, key: QueryKey, deadline: float) -> None:
        """Begin to accept responses to a query. Raises ``TooManyQueries``."""
        if len(self._by_key) >= OPEN_MAX:
            raise TooManyQueries(f"{OPEN_MAX} queries are already in progress, which is the limit")
        self._by_key[key] = _Open(deadline)

    def take(self, response: QueryResponse) -> QueryAcked | QueryAnswered | None:
        """Convert a response to one of this member's queries into an event.

        Returns None if the query is unknown or has ended, or if the response is a duplicate. Duplicates occur because a
        response may also be relayed through other members.
        """
        key = QueryKey(response.ltime, response.id)
        query = self._by_key.get(key)
        if query is None:
            return None
        is_ack = bool(response.flags & RESPONSE_ACK)
        heard = query.acked if is_ack else query.answered
        if response.from_node in heard or len(heard) >= ANSWERERS_MAX:
            return None
        heard.add(response.from_node)
        if is_ack:
            return QueryAcked(key, response.from_node)
        return QueryAnswered(key, response.from_node, response.payload or b"")

    def next_deadline(self) -> float | None:
        return min((query.deadline for query in self._by_key.values()), default=None)

    def close_due(self, now: float) -> Iterator[QueryKey]:
        """Close the queries whose deadline has passed, and yield their keys."""
        for key in [key for key, query in self._by_key.items() if query.deadline <= now]:
            del self._by_key[key]
            yield key


class Vote:
    """A vote on whether this member may keep its name, which another member also uses.

    The query ``key`` asks all members which address they have on record for the name. By Serf's rule, this member keeps
    the name if a majority of the answers (``n // 2 + 1`` of ``n``) give its ``address``. If there are no answers, it
    loses the name.
    """

    def __init__(self, key: QueryKey, address: Address) -> None:
        self.key = key
        self._address = address
        self._responses = self._matching = 0

    def count(self, payload: bytes) -> None:
        """Count one member's answer. An unreadable answer is ignored."""
        try:
            member = decode_member(payload)
        except BadPacket:
            return
        # A nil answer ("name unknown") counts as a response that does not match, as it does in Serf's agents.
        self._responses += 1
        self._matching += member is not None and member.address == self._address

    def close(self) -> NameConflictSettled:
        """Return the result, after the query's deadline."""
        majority = self._responses // 2 + 1
        return NameConflictSettled(self._matching < majority, self._matching, self._responses)


RELAYS_MAX: Final = 8
"""The maximum number of other members through which one answer to a query is relayed.

A forged query could request 255 relays, and each relay costs one packet.
"""

_RELAYING_PROTOCOL: Final = 5


class Inquiries:
    """Sends and answers Serf queries on behalf of the member ``name``. ``keyring`` is None if encryption is off."""

    def __init__(
        self,
        name: str,
        address: Address,
        *,
        rng: random.Random,
        profile: Profile,
        roster: Roster,
        outflow: Outflow,
        keyring: Keyring | None,
        emit: Callable[[SerfEvent], None],
    ) -> None:
        self.clock = LamportClock()
        self.ring = QueryRing(self.clock)
        self.keyring = keyring
        self._name = name
        self._address = address
        self._rng = rng
        self._profile = profile
        self._roster = roster
        self._outflow = outflow
        self._emit = emit
        self._open = OpenQueries()
        self._pending = PendingQueries()
        self._vote: Vote | None = None

    # --- asking -------------------------------------------------------------------------------------------------------

    def ask(self, question: Question, now: float) -> QueryKey:
        """Send a query to all members, including this one. Raises ``TooLarge`` or ``TooManyQueries``."""
        key = QueryKey(self.clock.time, self._rng.getrandbits(31))
        present = len(self._roster.with_status(Status.ALIVE, Status.LEAVING))
        timeout_s = min(question.timeout_s or default_timeout_s(self._profile, present), TIMEOUT_MAX_S)
        query = query_of(question, key, self._address, self._name, timeout_s)
        self._open.open(key, now + timeout_s)
        self.take_query(query, encode(query), now)
        return key

    def take_response(self, answer: QueryResponse) -> None:
        """Handle an ack or an answer to one of our queries, whether it came directly or through a relay."""
        event = self._open.take(answer)
        if event is None:
            return
        if self._vote is not None and event.key == self._vote.key:
            if isinstance(event, QueryAnswered):
                self._vote.count(event.payload)
            return
        self._emit(event)

    def settle_name(self, now: float) -> None:
        """Start a cluster-wide vote on whether this member may keep its name, which another member also uses.

        This does nothing if a vote is already running. If the vote cannot be started, no retry is scheduled, because
        the name conflict will be reported again.
        """
        if self._vote is not None:
            return
        question = Question(name=InternalQuery.CONFLICT, payload=self._name.encode())
        try:
            self._vote = Vote(self.ask(question, now), self._address)
        except TooManyQueries as error:
            self._emit(Note(Level.ERR, f"cannot query the members to resolve a name conflict: {error}"))

    # --- answering ----------------------------------------------------------------------------------------------------

    def take_query(self, query: Query, encoded: bytes, now: float) -> None:
        """Handle a query. A new query is broadcast again, and is delivered if this member matches its filters."""
        if not self.ring.take(QueryKey(query.ltime, query.id)):
            return
        if is_gossiped_on(query):
            self._outflow.query(encoded)
        ourselves = self._roster.get(self._name)
        if not is_for(query.filters, self._name, ourselves.member.tags if ourselves else {}):
            return
        asked = pending(query, now)
        if wants_ack(query):
            self._send(asked, response(asked, self._name, None, RESPONSE_ACK))
        if query.name.startswith(internal.PREFIX):
            self._answer_internally(query, asked)
            return
        self._pending.add(asked)
        self._emit(QueryReceived(asked.key, query.name, query.payload, query.source_node, asked.deadline))

    def respond(self, key: QueryKey, payload: bytes, now: float) -> None:
        """Send a user's answer to a query. Raises ``ResponseRefused``."""
        asked, answer = self._pending.settle(key, self._name, payload, now)
        self._send(asked, answer)

    def relay(self, message: Relay) -> None:
        """Forward another member's answer to the member that started the query.

        Serf's agents relay only answers to queries, so any other kind of message is dropped.
        """
        if message.message[0] == SerfType.QUERY_RESPONSE and message.address.port:
            self._emit(SendUserMessage(message.address, message.message))

    # --- time ---------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        deadline = self._open.next_deadline()
        return math.inf if deadline is None else deadline

    def fire_timer(self, now: float) -> None:
        """Close the queries, both received ones and our own, whose deadline has passed."""
        self._pending.expire(now)
        for key in self._open.close_due(now):
            if self._vote is not None and key == self._vote.key:
                self._emit(self._vote.close())
                self._vote = None
            else:
                self._emit(QueryFinished(key))

    # --- internals ----------------------------------------------------------------------------------------------------

    def _answer_internally(self, query: Query, asked: Pending) -> None:
        reply = internal.reply(query.name, query.payload, us=self._name, member_of=self._member, ring=self.keyring)
        if reply.keyring is not None:
            self.keyring = reply.keyring
            self._emit(Rekey(reply.keyring))
        if reply.payload is None:
            return
        answer = QueryResponse(ltime=query.ltime, id=query.id, from_node=self._name, payload=reply.payload)
        if len(encode(answer)) > QUERY_RESPONSE_BYTES_MAX:
            self._emit(Note(Level.WARN, f"no answer to {query.name}: it would exceed {QUERY_RESPONSE_BYTES_MAX} bytes"))
            return
        self._send(asked, answer)

    def _member(self, name: str) -> Member | None:
        entry = self._roster.get(name)
        return entry.member if entry else None

    def _send(self, asked: Pending, answer: QueryResponse) -> None:
        if asked.address == self._address:  # our own query
            self.take_response(answer)
            return
        payload = encode(answer)
        if asked.address.port:
            self._emit(SendUserMessage(asked.address, payload))
        wrapped = encode(Relay(address=asked.address, node=asked.source_node, message=payload))
        if asked.relay_factor and asked.address.port and len(wrapped) <= QUERY_RESPONSE_BYTES_MAX:
            for member in self._relays(asked.relay_factor):
                self._emit(SendUserMessage(member.address, wrapped))

    def _relays(self, factor: int) -> list[Member]:
        """Choose up to ``factor`` random members to relay an answer. Return none if the cluster is too small."""
        if len(self._roster) < factor + 1:
            return []
        others = [
            member
            for member in self._roster.with_status(Status.ALIVE)
            if member.node != self._name and member.versions.protocol_max >= _RELAYING_PROTOCOL
        ]
        return self._rng.sample(others, min(factor, len(others), RELAYS_MAX))
