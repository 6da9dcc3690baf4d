"""A complete member of a Serf cluster, without I/O: the SWIM layer, and the Serf layer on top of it.

SWIM tracks the members and detects failures. Serf adds graceful leaves, user events and queries. A *push/pull* is an
exchange of two members' whole states over TCP.

The I/O layer (``dkv.gossip.agent``, also called the *shell*) supplies bytes and time, and collects events with
``next_event``. Requests between the SWIM and Serf layers are handled here, and the I/O layer does not see them. The one
exception is ``Rekey``: its new keyring is already in use, but the I/O layer must save it to disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from dkv.gossip.memberlist.events import AckReceived, JoinFinished, Refuted, StreamRequest
from dkv.gossip.memberlist.profiles import LAN, Profile
from dkv.gossip.memberlist.swim import Swim
from dkv.gossip.serf.events import (
    Advertise,
    JoinSettled,
    LeaveSwim,
    Reconnect,
    Rekey,
    SendUserMessage,
    SerfEvent,
)
from dkv.gossip.serf.serf import Serf
from dkv.gossip.serf.snapshot_file import Clocks
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.limits import BadPacket
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.particulars import Address, decode_tags, encode_tags
from dkv.gossip.wire.streams import StreamMessage

if TYPE_CHECKING:
    import random

KernelEvent = SerfEvent | JoinSettled | Refuted | AckReceived


@dataclass(slots=True)
class _Join:
    """A join of the cluster in progress. ``waiting`` holds the addresses whose exchange of states has not finished."""

    number: int
    replay: bool
    waiting: set[Address]
    joined: int = 0
    refusals: dict[Address, str] = field(default_factory=dict)


def _tag_in(tag: str, meta: bytes) -> str:
    try:
        return decode_tags(meta).get(tag, "") if tag else ""
    except BadPacket:
        return ""


class Kernel:
    """One member's gossip state machine. It starts alive and alone."""

    def __init__(
        self,
        name: str,
        address: Address,
        *,
        rng: random.Random,
        now: float,
        tags: Mapping[str, str],
        new_nonce: Callable[[], bytes],
        profile: Profile = LAN,
        label: bytes = b"",
        keyring: Keyring | None = None,
        recovered: Clocks | None = None,
        ack_payload: Callable[[], bytes] = lambda: b"",
        identity_tag: str = "",
    ) -> None:
        """Create the member. Raises ``limits.TooLarge`` if the tags do not fit.

        ``address`` is the advertised address. ``new_nonce`` returns 12 fresh random bytes. ``recovered`` holds the
        Lamport times saved by the previous run. ``identity_tag`` names the tag by which a member is recognized at a new
        address.
        """
        self.serf = Serf(name, address, rng=rng, now=now, profile=profile, keyring=keyring, recovered=recovered)
        self.swim = Swim(
            name,
            address,
            rng=rng,
            now=now,
            new_nonce=new_nonce,
            meta=encode_tags(tags),
            profile=profile,
            envelope=Envelope(label, keyring),
            get_broadcasts=self.serf.get_broadcasts,
            has_broadcasts=self.serf.has_broadcasts,
            local_state=self.serf.local_state,
            ack_payload=ack_payload,
            identity_in=partial(_tag_in, identity_tag),
        )
        self._events: deque[KernelEvent] = deque()
        self._joins: list[_Join] = []
        self._joins_begun = 0
        self._settle(now)

    # --- packets, streams, timers and events --------------------------------------------------------------------------

    def receive_packet(self, data: bytes, source: Address, now: float) -> None:
        """Handle a datagram."""
        self.swim.receive_packet(data, source, now)
        self._settle(now)

    def packets_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """Remove and return the queued outgoing datagrams, in order, each with its destination."""
        return self.swim.packets_to_send(now)

    def receive_stream(self, request: StreamMessage, source: Address, now: float) -> StreamMessage | None:
        """Handle a TCP request. Returns the answer, or None to close the connection without one."""
        answer = self.swim.receive_stream(request, source, now)
        self._settle(now)
        return answer

    def streams_to_open(self, now: float) -> list[StreamRequest]:
        """Remove and return the queued TCP requests, which the I/O layer must make and may run concurrently.

        The I/O layer must report each result once, by calling ``stream_done`` or ``stream_failed``.
        """
        return self.swim.streams_to_open(now)

    def stream_done(self, stream: int, answer: StreamMessage, now: float) -> None:
        """Handle the answer to a TCP request."""
        self.swim.stream_done(stream, answer, now)
        self._settle(now)

    def stream_failed(self, stream: int, reason: str, now: float) -> None:
        """Handle a failed TCP request. ``reason`` is text for the log."""
        self.swim.stream_failed(stream, reason, now)
        self._settle(now)

    def next_timer(self) -> float:
        """Return the time at which ``fire_timer`` is due."""
        return min(self.swim.next_timer(), self.serf.next_timer())

    def fire_timer(self, now: float) -> None:
        """Run all timers that are due."""
        self.swim.fire_timer(now)
        if self.serf.next_timer() <= now:
            self.serf.fire_timer(now)
        self._settle(now)

    def next_event(self, now: float) -> KernelEvent | None:
        """Remove and return the oldest event, or return None if there is none.

        Commands that were given to the Serf layer are processed first, because they may produce events.
        """
        self._settle(now)
        return self._events.popleft() if self._events else None

    # --- commands -----------------------------------------------------------------------------------------------------

    def join(self, addresses: Iterable[Address], now: float, *, replay: bool = False) -> int:
        """Start joining the cluster by exchanging states with each address, and return an id for this join.

        A ``JoinSettled`` event with that id reports the result. With ``replay``, user events from before the join are
        delivered too. Raises ``serf.Leaving``.
        """
        self.serf.begin_join(replay=replay)
        self._joins_begun += 1
        join = _Join(self._joins_begun, replay, set(addresses))
        self._joins.append(join)
        for address in sorted(join.waiting):
            self.swim.join(address, now)
        self._close_joins(now)
        return join.number

    def exchange(self, now: float) -> None:
        """Start an extra exchange of whole states over TCP (a push/pull) with a random alive member."""
        self.swim.exchange(now)

    # --- passing events between the layers ----------------------------------------------------------------------------

    def _settle(self, now: float) -> None:
        """Pass events between the SWIM layer and the Serf layer until neither has any left."""
        while self._from_swim(now) or self._from_serf(now):
            pass

    def _from_swim(self, now: float) -> bool:
        event = self.swim.next_event()
        if event is None:
            return False
        match event:
            case JoinFinished():
                self._record_join_result(event)
                self._close_joins(now)
            case Refuted() | AckReceived():
                self._events.append(event)
            case _:
                self.serf.receive(event, now)
        return True

    def _from_serf(self, now: float) -> bool:
        self.serf.advance_departure(now, death_is_broadcast=self.swim.leave_is_broadcast)
        event = self.serf.next_event()
        if event is None:
            return False
        match event:
            case SendUserMessage():
                self.swim.send_user_message(event.payload, event.address, now)
            case Reconnect():
                self.swim.join(event.address, now)
            case Advertise():
                self.swim.update_meta(event.meta, now)
            case LeaveSwim():
                self.swim.leave(now)
            case Rekey():
                self.swim.envelope = Envelope(self.swim.envelope.label, event.keyring)
                self._events.append(event)
            case _:
                self._events.append(event)
        return True

    def _record_join_result(self, finished: JoinFinished) -> None:
        for join in self._joins:
            if finished.address in join.waiting:
                join.waiting.discard(finished.address)
                join.joined += not finished.refusal
                if finished.refusal:
                    join.refusals[finished.address] = finished.refusal

    def _close_joins(self, now: float) -> None:
        for join in [join for join in self._joins if not join.waiting]:
            self._joins.remove(join)
            self.serf.end_join(join.joined, now, replay=join.replay)
            self._events.append(JoinSettled(join.number, join.joined, join.refusals))
