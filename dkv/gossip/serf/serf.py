"""The Serf state machine of one member: it takes SWIM's events and users' commands, and returns events.

SWIM, the layer below, tracks the members and carries all messages. Serf adds *intents* (announcements of a join or a
leave), user events and queries. The Serf layer does not deal with packets or streams. The SWIM layer calls
``get_broadcasts`` for messages to gossip, ``local_state`` for Serf's part of a *push/pull* (an exchange of whole
states), and ``receive`` to pass on incoming data. Each new message is delivered once, and is broadcast again unchanged.
``Kernel`` connects the two layers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dkv.gossip.memberlist import events
from dkv.gossip.memberlist.profiles import LAN, Profile
from dkv.gossip.serf.events import (
    Advertise,
    Level,
    Note,
    QueryKey,
    SerfEvent,
    UserEventReceived,
)
from dkv.gossip.serf.lamport import LamportClock, is_plausible
from dkv.gossip.serf.outflow import Outflow
from dkv.gossip.serf.presence import Presence, Stage
from dkv.gossip.serf.queries import Inquiries, Question
from dkv.gossip.serf.snapshot_file import Clocks
from dkv.gossip.serf.user_events import EventRing, check_size
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.internal_queries import Member, Status
from dkv.gossip.wire.limits import USER_STATE_BYTES_MAX, BadPacket
from dkv.gossip.wire.particulars import Address, encode_tags
from dkv.gossip.wire.push_pull import SerfState, decode_state, encode_state
from dkv.gossip.wire.serf_messages import (
    JoinIntent,
    LeaveIntent,
    Query,
    QueryResponse,
    Relay,
    SerfMessage,
    UserEvent,
    decode,
    encode,
)

if TYPE_CHECKING:
    import random


class Leaving(Exception):
    """An operation is refused because this member is leaving. The message has Serf's wording."""


class Serf:
    """The Serf layer of one member, which handles graceful joins and leaves, user events and queries.

    ``recovered`` holds the Lamport clocks saved before a restart. Events older than those clocks are not delivered
    again.
    """

    def __init__(
        self,
        name: str,
        address: Address,
        *,
        rng: random.Random,
        now: float,
        profile: Profile = LAN,
        keyring: Keyring | None = None,
        recovered: Clocks | None = None,
    ) -> None:
        """Create the layer. ``address`` is the one that SWIM advertises for this member."""
        self._events: deque[SerfEvent] = deque()
        emit = self._events.append
        self._outflow = Outflow(profile)
        self._event_clock = LamportClock()
        self._ring = EventRing(self._event_clock)
        self._joins_without_history = 0
        self._last_conflict: tuple[str, Address] | None = None
        self._presence = Presence(name, rng=rng, now=now, outflow=self._outflow, emit=emit)
        self._inquiries = Inquiries(
            name,
            address,
            rng=rng,
            profile=profile,
            roster=self._presence.roster,
            outflow=self._outflow,
            keyring=keyring,
            emit=emit,
        )
        if recovered is not None:
            self._recover(recovered)

    # --- events and timers --------------------------------------------------------------------------------------------

    def next_event(self) -> SerfEvent | None:
        """Take the oldest pending event, if there is one."""
        return self._events.popleft() if self._events else None

    def next_timer(self) -> float:
        """Return when ``fire_timer`` must be called."""
        return min(self._presence.next_timer(), self._inquiries.next_timer())

    def fire_timer(self, now: float) -> None:
        """Run the timers that are due, except those of a leave, which ``advance_departure`` handles."""
        self._inquiries.fire_timer(now)
        self._presence.fire_timer(now)

    def receive(self, event: events.Event, now: float) -> None:
        """Handle an event of SWIM. Events that do not concern Serf are ignored."""
        match event:
            case events.MemberJoined() | events.MemberUpdated() | events.MemberFailed() | events.MemberLeft():
                self._presence.on_swim_event(event, now)
            case events.NameConflict():
                self._conflict(event, now)
            case events.UserMessage():
                self._receive_message(event.payload, now)
            case events.StateReceived():
                self._merge(event.user_state, event.join, now)

    # --- for SWIM -----------------------------------------------------------------------------------------------------

    def get_broadcasts(self, overhead_bytes: int, limit_bytes: int) -> list[bytes]:
        """Return encoded messages to gossip in one packet, and count them as sent.

        Their sizes, plus ``overhead_bytes`` for each message, add up to at most ``limit_bytes``.
        """
        return self._outflow.take(overhead_bytes, limit_bytes, max(1, len(self._presence.roster)))

    def has_broadcasts(self) -> bool:
        return not self._outflow.is_empty

    def local_state(self, join: bool) -> bytes:
        """Encode the Serf layer's state for an exchange of whole states with a peer (a push/pull).

        If the full state is too large, only the Lamport clocks are encoded.
        """
        roster = self._presence.roster
        state = SerfState(
            ltime=self._presence.clock.time,
            event_ltime=self._event_clock.time,
            query_ltime=self._inquiries.clock.time,
            status_ltimes={entry.member.node: entry.status_ltime for entry in roster},
            left_members=tuple(member.node for member in roster.with_status(Status.LEFT)),
            events=self._ring.told(),
        )
        encoded = encode_state(state)
        if len(encoded) <= USER_STATE_BYTES_MAX:
            return encoded
        self._events.append(
            Note(Level.WARN, "our state is too large for a push/pull: sending it without intents and events")
        )
        return encode_state(
            SerfState(ltime=state.ltime, event_ltime=state.event_ltime, query_ltime=state.query_ltime, status_ltimes={})
        )

    # --- commands -----------------------------------------------------------------------------------------------------

    def user_event(self, name: str, payload: bytes, *, coalesce: bool) -> None:
        """Broadcast a user event, and deliver it here too. Raises ``limits.TooLarge``."""
        event = UserEvent(ltime=self._event_clock.time, name=name, payload=payload, coalesce=coalesce)
        check_size(event)
        self._receive_event(event, encode(event))

    def ask(self, question: Question, now: float) -> QueryKey:
        """Send a query to all members, including this one. The answers come as events.

        Raises ``limits.TooLarge`` or ``TooManyQueries``.
        """
        return self._inquiries.ask(question, now)

    def respond(self, key: QueryKey, payload: bytes, now: float) -> None:
        """Answer a ``QueryReceived``. Raises ``queries.ResponseRefused``."""
        self._inquiries.respond(key, payload, now)

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace this member's tags. Raises ``limits.TooLarge`` or ``Leaving``."""
        self._require_not_leaving("change tags")
        self._events.append(Advertise(encode_tags(tags)))

    def begin_join(self, *, replay: bool) -> None:
        """Record that a join of the cluster is starting. Call this before exchanging states with the join addresses.

        With ``replay``, user events from before the join are delivered too.
        """
        self._require_not_leaving("join")
        self._joins_without_history += not replay

    def end_join(self, joined: int, now: float, *, replay: bool) -> None:
        """Record that a join of the cluster has ended. ``joined`` is the number of successful state exchanges."""
        self._joins_without_history -= not replay
        if joined:
            self._presence.broadcast_join_intent(now)

    def force_leave(self, name: str, now: float, *, prune: bool = False) -> None:
        """Mark the failed member ``name`` as left in the whole cluster. With ``prune``, also drop it from the list."""
        self._presence.force_leave(name, now, prune=prune)

    def leave(self, now: float) -> None:
        """Begin a graceful leave, which ends with a ``Departed`` event. Calling it again has no effect."""
        self._presence.leave(now)

    def advance_departure(self, now: float, *, death_is_broadcast: bool) -> None:
        """Advance a graceful leave to its next stage, if the current stage is complete or has timed out.

        Call this after packets were sent, and at the time given by ``next_timer``. Pass ``Swim.leave_is_broadcast`` as
        ``death_is_broadcast``.
        """
        self._presence.advance_departure(now, death_is_broadcast=death_is_broadcast)

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        return self._presence.name

    @property
    def stage(self) -> Stage:
        """The stage of this member's graceful leave."""
        return self._presence.stage

    @property
    def keyring(self) -> Keyring | None:
        return self._inquiries.keyring

    @property
    def ourselves(self) -> Member | None:
        """This member's own entry. It is None until SWIM's first event, which reports this member."""
        entry = self._presence.roster.get(self.name)
        return entry.member if entry else None

    def members(self) -> list[Member]:
        """Return all members of any status, including this one."""
        return self._presence.roster.members()

    @property
    def roster_version(self) -> int:
        """A number that changes whenever the result of ``members`` does."""
        return self._presence.roster.version

    def status_ltime(self, name: str) -> int | None:
        """Return the Lamport time of the last join or leave announcement of the member ``name``.

        Returns 0 if there was no announcement, and None if the member is unknown.
        """
        entry = self._presence.roster.get(name)
        return entry.status_ltime if entry else None

    def clocks(self) -> Clocks:
        """Return the last Lamport times seen, for the snapshot file."""
        return Clocks(self._presence.clock.time - 1, self._event_clock.time - 1, self._inquiries.clock.time - 1)

    def stats(self) -> dict[str, int]:
        """Return the statistics that ``serf info`` shows, keyed by the names that this command uses."""
        return {
            "members": len(self._presence.roster),
            "failed": len(self._presence.roster.with_status(Status.FAILED)),
            "left": len(self._presence.roster.with_status(Status.LEFT)),
            "member_time": self._presence.clock.time,
            "event_time": self._event_clock.time,
            "query_time": self._inquiries.clock.time,
            "intent_queue": len(self._outflow.intents),
            "event_queue": len(self._outflow.events),
            "query_queue": len(self._outflow.queries),
        }

    # --- messages -----------------------------------------------------------------------------------------------------

    def _receive_message(self, payload: bytes, now: float) -> None:
        try:
            message = decode(payload)
        except BadPacket as bad:
            self._events.append(Note(Level.DEBUG, f"a Serf message was not understood: {bad}"))
            return
        if not isinstance(message, Relay) and not is_plausible(message.ltime):
            self._events.append(Note(Level.WARN, "a Serf message with an impossible Lamport time was ignored"))
            return
        self._dispatch(message, payload, now)

    def _dispatch(self, message: SerfMessage, payload: bytes, now: float) -> None:
        match message:
            case JoinIntent() | LeaveIntent():
                self._presence.hear(message, payload, now)
            case UserEvent():
                self._receive_event(message, payload)
            case Query():
                self._inquiries.take_query(message, payload, now)
            case QueryResponse():
                self._inquiries.take_response(message)
            case Relay():
                self._inquiries.relay(message)

    def _receive_event(self, event: UserEvent, payload: bytes | None) -> None:
        if not self._ring.take(event):
            return
        self._events.append(UserEventReceived(event.ltime, event.name, event.payload, event.coalesce))
        if payload is not None:
            self._outflow.event(payload)

    # --- merging a peer's state ---------------------------------------------------------------------------------------

    def _merge(self, user_state: bytes, join: bool, now: float) -> None:
        """Merge a peer's Serf state into this member's.

        The peer's list of members that have left is merged before its table of Lamport times. Each time in that table
        is applied as a join announcement, so in the opposite order a member that has left would seem to have joined.
        """
        if not user_state:
            return  # The peer runs memberlist without Serf.
        try:
            state = decode_state(user_state)
        except BadPacket as bad:
            self._events.append(Note(Level.WARN, f"the state of a push/pull was not understood: {bad}"))
            return
        self._witness(state)
        left = ((name, state.status_ltimes.get(name, 0)) for name in state.left_members)
        for name, ltime in filter(_plausible, left):
            self._presence.merge_left(name, ltime, now)
        # Left members are already up to date, so their times are ignored here.
        for name, ltime in filter(_plausible, state.status_ltimes.items()):
            self._presence.hear(JoinIntent(ltime=ltime, node=name), None, now)
        if join and self._joins_without_history and is_plausible(state.event_ltime):
            self._ring.skip_before(state.event_ltime)
        for past in state.events:
            if is_plausible(past.ltime):
                for each in past.events:
                    self._receive_event(UserEvent(ltime=past.ltime, name=each.name, payload=each.payload), None)

    def _witness(self, state: SerfState) -> None:
        """Advance this member's Lamport clocks to the times in a peer's state.

        ``LamportClock.witness`` adds one to its argument, so it is called with the peer's time minus one.
        """
        clocks = (state.ltime, self._presence.clock), (state.event_ltime, self._event_clock)
        for ltime, clock in (*clocks, (state.query_ltime, self._inquiries.clock)):
            if ltime > 0 and is_plausible(ltime):
                clock.witness(ltime - 1)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _require_not_leaving(self, to: str) -> None:
        if self.stage is not Stage.STAYING:
            raise Leaving(f"Serf can't {to} after Leave or Shutdown")

    def _recover(self, clocks: Clocks) -> None:
        for ltime, clock in (
            (clocks.members, self._presence.clock),
            (clocks.events, self._event_clock),
            (clocks.queries, self._inquiries.clock),
        ):
            clock.witness(ltime)
        self._ring.skip_before(clocks.events + 1)
        self._inquiries.ring.skip_before(clocks.queries + 1)

    def _conflict(self, conflict: events.NameConflict, now: float) -> None:
        name = conflict.existing.name
        ours = conflict.existing.address
        other = conflict.other.address
        if (name, other) != self._last_conflict:  # Log a conflict once, although gossip repeats it.
            text = f"name conflict: {name} is at {ours.host}:{ours.port} and at {other.host}:{other.port}"
            self._events.append(Note(Level.WARN, text))
            self._last_conflict = name, other
        if name == self.name and self.stage is Stage.STAYING:
            self._inquiries.settle_name(now)


def _plausible(name_and_ltime: tuple[str, int]) -> bool:
    return is_plausible(name_and_ltime[1])
