"""The SWIM state machine of one member, without I/O: bytes and time go in, bytes and events come out.

SWIM detects failures by probing members, and spreads news by gossip. A suspected member *refutes* the suspicion by
announcing that it is alive. A *push/pull* exchanges two members' whole states over TCP.

The interface follows aioquic: ``receive_packet``, ``packets_to_send``, ``next_timer``, ``fire_timer``, ``next_event``,
and their counterparts for TCP. After each call, the I/O layer takes all packets, streams and events, and sets its timer
again. After a pause it should read its sockets before it fires timers, because the awaited acks may be there.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dkv.gossip.memberlist.awareness import Awareness
from dkv.gossip.memberlist.claims import Claims, Moves
from dkv.gossip.memberlist.events import Event, Member, StreamRequest, UserMessage
from dkv.gossip.memberlist.exchanges import Exchanges, Requests
from dkv.gossip.memberlist.members import GONE, Members, described
from dkv.gossip.memberlist.outbox import Broadcasts, GetBroadcasts, Outbox
from dkv.gossip.memberlist.probing import Prober, Relays
from dkv.gossip.memberlist.profiles import LAN, Profile
from dkv.gossip.memberlist.timers import Timer, Timers
from dkv.gossip.wire.limits import META_BYTES_MAX, BadPacket
from dkv.gossip.wire.messages import Ack, Alive, Dead, IndirectPing, Message, Nack, Ping, Suspect, User
from dkv.gossip.wire.packets import PLAIN, Envelope, decode_packet
from dkv.gossip.wire.particulars import OUR_VERSIONS, U32_MAX, Address, Versions
from dkv.gossip.wire.push_pull import NodeState, PushPull, State
from dkv.gossip.wire.streams import StreamMessage

if TYPE_CHECKING:
    import random


@dataclass(slots=True)
class Counters:
    """Counts the packets received since the start.

    ``refused`` counts rejected packets by their ``BadPacket.kind``. If only one message inside a packet is rejected, it
    is counted under the key "part". ``last_refusal`` is the error message of the latest rejection.
    """

    packets_received: int = 0
    packets_refused: int = 0
    parts_refused: int = 0
    last_refusal: str = ""
    refused: Counter[str] = field(default_factory=Counter)


class Swim:
    """One member's SWIM layer. It starts alive and alone."""

    def __init__(
        self,
        name: str,
        address: Address,
        *,
        rng: random.Random,
        now: float,
        new_nonce: Callable[[], bytes] = lambda: b"",
        meta: bytes = b"",
        versions: Versions = OUR_VERSIONS,
        profile: Profile = LAN,
        envelope: Envelope = PLAIN,
        get_broadcasts: GetBroadcasts = lambda overhead_bytes, limit_bytes: [],
        has_broadcasts: Callable[[], bool] = lambda: False,
        local_state: Callable[[bool], bytes] = lambda join: b"",
        ack_payload: Callable[[], bytes] = lambda: b"",
        identity_in: Callable[[bytes], str] = lambda meta: "",
    ) -> None:
        """Create the member at its advertised ``address``.

        If encryption is on, ``new_nonce`` must return 12 fresh bytes on each call. The Serf layer supplies the other
        callbacks:

        - ``get_broadcasts`` returns Serf's messages to gossip, and ``has_broadcasts`` says whether there are any.
        - ``local_state(join)`` returns Serf's state, for an exchange of states with a peer (a push/pull).
        - ``ack_payload()`` returns the payload that this member attaches to its acks.
        - ``identity_in(meta)`` extracts a member's identity from its metadata. The identity lets a member be recognized
          after its address has changed.
        """
        assert address.port, "the advertised port must not be 0"
        _check_meta(meta)
        self.counters = Counters()
        self.awareness = Awareness(profile.awareness_max_multiplier)
        self._profile = profile
        self._rng = rng
        self._name = name
        self._address = address
        self._ack_payload = ack_payload
        self._identity_in = identity_in
        self._has_broadcasts = has_broadcasts
        self._silent_since: float | None = None
        """The time of the last gossip round before gossip was paused, or None if gossip is running.

        Gossip is paused while no broadcast is queued.
        """
        self._events: deque[Event] = deque()
        self._sequence = rng.getrandbits(31)
        self._timers = Timers()
        self._members = Members(rng)
        self._broadcasts = Broadcasts()
        self._requests = Requests(self._timers)
        self._outbox = Outbox(envelope, self._broadcasts, get_broadcasts, new_nonce, self._transmits_max)
        ourselves = NodeState(
            incarnation=1, node=name, address=address, state=State.ALIVE, meta=meta, versions=versions
        )
        self._compose(ourselves, local_state, now)
        self._stagger(now)

    # --- datagrams ------------------------------------------------------------------------------------------------

    def receive_packet(self, data: bytes, source: Address, now: float) -> None:
        """Handle a datagram. Malformed packets and parts are counted and ignored."""
        self.counters.packets_received += 1
        try:
            packet = decode_packet(data, self._outbox.envelope)
        except BadPacket as bad:
            self.counters.packets_refused += 1
            self.counters.refused[bad.kind] += 1
            self.counters.last_refusal = str(bad)
            return
        if packet.rejected:
            self.counters.parts_refused += len(packet.rejected)
            self.counters.refused["part"] += len(packet.rejected)
            self.counters.last_refusal = packet.rejected[-1]
        for message in packet.messages:
            self._receive(message, source, now)

    def packets_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """Remove and return the queued outgoing datagrams, in order, each with its destination."""
        self._resume_gossip(now)
        return self._outbox.drain()

    def send_user_message(self, payload: bytes, address: Address, now: float) -> None:
        """Send ``payload`` once to ``address``, in a UDP packet of its own. The address may be this member's own."""
        self._outbox.send_alone(User(payload=payload), address)

    # --- streams --------------------------------------------------------------------------------------------------

    def receive_stream(self, request: StreamMessage, source: Address, now: float) -> StreamMessage | None:
        """Handle a TCP request. Returns the answer, or None to close the connection without one."""
        if isinstance(request, PushPull):
            answer = self.push_pull_state(request.join, now)  # Taken before the merge, as Serf's agents do.
            self.merge(request, source, now)
            return answer
        if isinstance(request, Ping):
            if (request.source_node, request.source) == (self._name, self._address):
                return None  # Our own ping to our former address has arrived here, so no copy of us runs there.
            return Ack(sequence=request.sequence) if request.node in ("", self._name) else None
        if isinstance(request, User):
            self._events.append(UserMessage(request.payload))
        return None

    def push_pull_state(self, join: bool, now: float) -> PushPull:
        """Return this member's whole state, to be sent to a peer in an exchange of states over TCP (a push/pull)."""
        return self._exchanges.state(join)

    def merge(self, theirs: PushPull, source: Address, now: float) -> str:
        """Merge a peer's whole state and return "". If the state is incompatible, merge nothing and return
        the reason.
        """
        return self._exchanges.merge(theirs, now)

    def streams_to_open(self, now: float) -> list[StreamRequest]:
        """Remove and return the queued TCP requests, which the I/O layer must make and may run concurrently.

        The I/O layer must report each result once, by calling ``stream_done`` or ``stream_failed``.
        """
        return self._requests.drain()

    def stream_done(self, stream: int, answer: StreamMessage, now: float) -> None:
        """Handle the answer to a TCP request from ``streams_to_open``."""
        self._requests.finish(stream, answer, "it did not answer with its state", now)

    def stream_failed(self, stream: int, reason: str, now: float) -> None:
        """Handle a failed TCP request. ``reason`` is text for the log."""
        self._requests.finish(stream, None, reason, now)

    # --- time and events ------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        """Return when ``fire_timer`` must be called next. Periodic probes ensure that there always is such a time."""
        return self._timers.next_due()

    def fire_timer(self, now: float) -> None:
        """Run all timers that are due."""
        while (key := self._timers.pop(now)) is not None:
            self._fire(*key, now)

    def next_event(self) -> Event | None:
        """Take the oldest event, if there is one."""
        return self._events.popleft() if self._events else None

    # --- commands -------------------------------------------------------------------------------------------------

    def join(self, address: Address, now: float) -> None:
        """Start joining the cluster by exchanging whole states with the member at ``address``.

        A ``JoinFinished`` event reports the result.
        """
        self._exchanges.join(address, now)

    def exchange(self, now: float) -> None:
        """Exchange whole states with a random alive member now, if there is one.

        The timer for the regular exchanges (push/pulls) is restarted.
        """
        self._exchanges.tick(now)

    def update_meta(self, meta: bytes, now: float) -> None:
        """Announce this member's new metadata (its encoded tags) to all members."""
        _check_meta(meta)
        assert not self._claims.leaving, "the metadata were updated after leave"
        self._claims.restate(meta, now)

    def leave(self, now: float) -> None:
        """Announce that this member is leaving the cluster.

        The caller should keep the member running until ``leave_is_broadcast`` is true. It should then wait a little
        longer, so that the member still answers pings.
        """
        if not self._claims.leaving:
            self._claims.leave(now)

    @property
    def leave_is_broadcast(self) -> bool:
        """Whether the announcement that this member is leaving needs no further transmissions.

        This is true once it has been sent as often as every broadcast is, or if no other member remains.
        """
        nobody = not any(node.state not in GONE for node in self._members)
        return self._claims.leaving and (nobody or self._name not in self._broadcasts)

    # --- state and counters ---------------------------------------------------------------------------------------

    @property
    def ourselves(self) -> Member:
        """This member's name, address and metadata, as it currently announces them to the cluster."""
        return described(self._claims.ourselves)

    @property
    def members(self) -> Members:
        """The member table. Callers must not change it."""
        return self._members

    @property
    def suspected(self) -> int:
        """How many members are suspected now."""
        return self._claims.suspected

    @property
    def suspicions(self) -> int:
        """How many times a member has been suspected of having failed, whether by this member or by another one."""
        return self._claims.suspicions

    @property
    def refutations(self) -> int:
        """How often this member has refuted a wrong message about itself, such as a suspicion that it has failed."""
        return self._claims.refutations

    @property
    def probe_failures(self) -> int:
        """The number of this member's probes that ended in a suspicion."""
        return self._prober.failures

    @property
    def broadcasts_queued(self) -> int:
        """The number of SWIM's queued broadcasts, without Serf's."""
        return len(self._broadcasts)

    @property
    def turned_away(self) -> int:
        """The number of alive messages that were ignored because the member table was full."""
        return self._claims.turned_away

    @property
    def envelope(self) -> Envelope:
        """The cluster label and the encryption keyring that are applied to packets. Key rotation replaces
        this value.
        """
        return self._outbox.envelope

    @envelope.setter
    def envelope(self, envelope: Envelope) -> None:
        self._outbox.envelope = envelope

    # --- internals ------------------------------------------------------------------------------------------------

    def _compose(self, ourselves: NodeState, local_state: Callable[[bool], bytes], now: float) -> None:
        profile = self._profile
        members = self._members
        timers = self._timers
        emit = self._events.append
        moves = Moves(self._identity_in, self._ping_namesake)
        self._claims = Claims(ourselves, profile, members, self._broadcasts, timers, self.awareness, emit, moves, now)
        self._exchanges = Exchanges(profile, members, self._claims, self._requests, timers, local_state, emit)
        self._relays = Relays(profile, timers, self._outbox, self._our_ping)
        self._prober = Prober(
            self._name,
            profile,
            members,
            timers,
            self._outbox,
            self._requests,
            self.awareness,
            self._our_ping,
            self._claims.suspect,
            emit,
        )

    def _stagger(self, now: float) -> None:
        """Start each periodic timer at a random phase, so that members that start together do not stay in step."""
        intervals = {
            Timer.GOSSIP: self._profile.gossip_interval_s,
            Timer.PROBE: self._profile.probe_interval_s,
            Timer.PUSH_PULL: self._profile.push_pull_interval_s,
        }
        for timer, interval_s in intervals.items():
            self._timers.set(timer, now + interval_s * (1 + self._rng.random()))

    def _receive(self, message: Message, source: Address, now: float) -> None:
        match message:
            case Alive():
                self._claims.alive(message, now)
            case Suspect():
                self._claims.suspect(message, now)
            case Dead():
                self._claims.dead(message, now)
            case User():
                self._events.append(UserMessage(message.payload))
            case Ping() if message.node in ("", self._name):
                ack = Ack(sequence=message.sequence, payload=self._ack_payload())
                self._outbox.send(ack, address=message.source or source)
            case Ack():
                if not self._prober.acked(message.sequence, message.payload, now):
                    self._relays.acked(message.sequence)
            case Nack():
                self._prober.nacked(message.sequence)
            case IndirectPing():
                self._relays.begin(message, self._claims.completed(message.target), source, now)

    def _fire(self, timer: Timer, subject: str | int, now: float) -> None:
        match timer, subject:
            case Timer.GOSSIP, _:
                self._gossip(now)
            case Timer.PROBE, _:
                self._prober.tick(now)
            case Timer.PROBE_TIMEOUT, _:
                self._prober.ask_others(now)
            case Timer.PROBE_DEADLINE, _:
                self._prober.conclude(now)
            case Timer.PUSH_PULL, _:
                self._exchanges.tick(now)
            case Timer.SUSPICION, str(name):
                self._claims.suspicion_is_over(name, now)
            case Timer.RELAY, int(sequence):
                self._relays.is_over(sequence)
            case Timer.STREAM, int(stream):
                self._requests.finish(stream, None, "no answer in time", now)

    def _gossip(self, now: float) -> None:
        """Send the queued broadcasts to a few random members.

        Members that were recently declared dead are included, because they may be alive and can then refute their
        death.
        """
        if not self._has_gossip():
            self._silent_since = now  # Pause the gossip timer, or an idle node would wake for each empty round.
            return
        self._timers.set(Timer.GOSSIP, now + self._profile.gossip_interval_s)

        def listens(node: NodeState) -> bool:
            if node.node == self._name or node.state is State.LEFT:
                return False
            return self._members.gone_for_s(node.node, now) <= self._profile.gossip_to_the_dead_s

        for node in self._members.pick(self._profile.gossip_nodes, listens):
            if not self._outbox.gossip_to(node):
                break

    def _has_gossip(self) -> bool:
        return bool(self._broadcasts) or self._has_broadcasts()

    def _resume_gossip(self, now: float) -> None:
        """Restart the gossip timer if it is paused and a broadcast has been queued.

        The timer keeps the phase that it had before the pause. Otherwise all members that receive the same message
        would forward it at the same moment.
        """
        if self._silent_since is not None and self._has_gossip():
            interval_s = self._profile.gossip_interval_s
            self._timers.set(Timer.GOSSIP, now + interval_s - (now - self._silent_since) % interval_s)
            self._silent_since = None

    def _our_ping(self, target: str) -> Ping:
        self._sequence = (self._sequence + 1) & U32_MAX
        return Ping(sequence=self._sequence, node=target, source=self._address, source_node=self._name)

    def _ping_namesake(self, address: Address, now: float, then: Callable[[bool, float], None]) -> None:
        """Check whether a copy of this member runs at ``address``, by sending a ping addressed to this member's name.

        The ping uses TCP, because TCP retransmits lost packets and fails at once if the port is closed.
        """
        ping = self._our_ping(self._name)
        deadline = now + self._profile.probe_interval_s
        self._requests.open(address, ping, deadline, lambda answer, _, now: then(isinstance(answer, Ack), now))

    def _transmits_max(self) -> int:
        return self._profile.retransmit_limit(len(self._members))


def _check_meta(meta: bytes) -> None:
    assert len(meta) <= META_BYTES_MAX, f"tags of {len(meta)} bytes, members are limited to {META_BYTES_MAX}"
