"""SWIM's failure detection, which probes one member after another.

1. The target is pinged over UDP.
2. If no ack arrives within the probe timeout, other members (*helpers*) are asked to ping the target, and it is also
   pinged over TCP. A helper that gets no ack either answers with a *nack*.
3. If no ack has arrived by the deadline, the target is suspected of having failed. The deadline is the probe interval,
   stretched by this member's ``Awareness`` score (its estimate of its own slowness).

An ack lowers that score. A failed probe raises it, unless all helpers sent nacks, which show that this member is not at
fault.

A target that is already suspected gets the suspicion together with the ping, so that it can refute it at once
(Lifeguard's "buddy system").
"""

from collections.abc import Callable
from dataclasses import dataclass

from dkv.gossip.memberlist.awareness import Awareness
from dkv.gossip.memberlist.events import AckReceived, Event
from dkv.gossip.memberlist.exchanges import Requests
from dkv.gossip.memberlist.members import Members, described
from dkv.gossip.memberlist.outbox import Outbox
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.memberlist.timers import Timer, Timers
from dkv.gossip.wire.messages import Ack, IndirectPing, Nack, Ping, Suspect
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import NodeState, State

_TCP_PINGS_SINCE = 3
"""The first memberlist protocol version with TCP pings."""
_NACKS_SINCE = 4
"""The first memberlist protocol version with nacks (replies that an indirect ping got no ack)."""


@dataclass(slots=True)
class _Probe:
    target: NodeState
    ping: Ping
    began: float
    deadline: float
    nacks_wanted: int = 0
    nacks: int = 0
    others_asked: bool = False
    reached_over_tcp: bool = False


class Prober:
    """Probes one member at a time, and calls ``suspect`` when a probe fails."""

    def __init__(
        self,
        name: str,
        profile: Profile,
        members: Members,
        timers: Timers,
        outbox: Outbox,
        requests: Requests,
        awareness: Awareness,
        our_ping: Callable[[str], Ping],
        suspect: Callable[[Suspect, float], None],
        emit: Callable[[Event], None],
    ) -> None:
        self._name = name
        self._profile = profile
        self._members = members
        self._timers = timers
        self._outbox = outbox
        self._requests = requests
        self._awareness = awareness
        self._our_ping = our_ping
        self._suspect = suspect
        self._emit = emit
        self._probe: _Probe | None = None
        self._overdue = False
        self.failures = 0
        """The number of probes that ended in a suspicion, since the start."""

    def tick(self, now: float) -> None:
        """Probe the next member. If the previous probe is still running, wait for it to end first."""
        self._timers.set(Timer.PROBE, now + self._profile.probe_interval_s)
        self._overdue = self._probe is not None
        if self._overdue:
            return
        target = self._members.next_to_probe(self._name, self._profile.gossip_to_the_dead_s, now)
        if target is None:
            return
        deadline = now + self._awareness.scale_s(self._profile.probe_interval_s)
        self._probe = _Probe(target, self._our_ping(target.node), now, deadline)
        if target.state is State.SUSPECT:
            self._outbox.send_to(target, self._probe.ping, self._accusation(target))
        else:
            self._outbox.send_to(target, self._probe.ping)
        self._timers.set(Timer.PROBE_TIMEOUT, now + self._profile.probe_timeout_s)

    def ask_others(self, now: float) -> None:
        """Handle a direct ping's timeout: ask other members to ping the target, and ping it over TCP.

        If this timer fired late, the probe's deadline is postponed by the same amount.
        """
        probe = self._running()
        probe.others_asked = True
        probe.deadline += now - (probe.began + self._profile.probe_timeout_s)
        target = probe.target
        for helper in self._members.pick(self._profile.indirect_checks, self._can_help(target.node)):
            nacks = helper.versions is not None and helper.versions.protocol_max >= _NACKS_SINCE
            probe.nacks_wanted += nacks
            self._outbox.send_to(helper, self._indirectly(probe.ping, target, nack=nacks))
        if target.versions is not None and target.versions.protocol_max >= _TCP_PINGS_SINCE:
            self._requests.ping(target.address, probe.ping, probe.deadline, self._reached_over_tcp)
        self._timers.set(Timer.PROBE_DEADLINE, probe.deadline)

    def conclude(self, now: float) -> None:
        """Handle the probe's deadline: suspect the target, unless it answered over TCP."""
        probe = self._running()
        self._end(now)
        if probe.reached_over_tcp:  # The target is alive, and only UDP is not getting through.
            self._awareness.change(-1)
            return
        self._awareness.change(probe.nacks_wanted - probe.nacks if probe.nacks_wanted else 1)
        self.failures += 1
        self._suspect(self._accusation(probe.target), now)

    def acked(self, sequence: int, payload: bytes, now: float) -> bool:
        """Handle an ack, direct or relayed. Returns whether it belongs to the running probe."""
        probe = self._probe
        if probe is None or probe.ping.sequence != sequence:
            return False
        self._end(now)
        self._awareness.change(-1)
        if payload and not probe.others_asked:
            self._emit(AckReceived(described(probe.target), now - probe.began, payload))
        return True

    def nacked(self, sequence: int) -> None:
        """Handle a negative ack (*nack*) from a member that was asked to ping the probe's target.

        The nack means that the sender could not reach the target. It also shows that the sender's link to this member
        works.
        """
        probe = self._probe
        if probe is not None and probe.ping.sequence == sequence and probe.nacks < probe.nacks_wanted:
            probe.nacks += 1

    def _end(self, now: float) -> None:
        self._probe = None
        self._timers.cancel(Timer.PROBE_TIMEOUT)
        self._timers.cancel(Timer.PROBE_DEADLINE)
        if self._overdue:
            self._timers.set(Timer.PROBE, now)

    def _running(self) -> _Probe:
        assert self._probe is not None, "a probe's timer without a probe"
        return self._probe

    def _reached_over_tcp(self, sequence: int) -> None:
        if self._probe is not None and self._probe.ping.sequence == sequence:
            self._probe.reached_over_tcp = True

    def _accusation(self, target: NodeState) -> Suspect:
        return Suspect(incarnation=target.incarnation, node=target.node, from_node=self._name)

    def _indirectly(self, ping: Ping, target: NodeState, *, nack: bool) -> IndirectPing:
        return IndirectPing(
            sequence=ping.sequence,
            node=target.node,
            target=target.address,
            nack=nack,
            source=ping.source,
            source_node=ping.source_node,
        )

    def _can_help(self, target: str) -> Callable[[NodeState], bool]:
        return lambda node: node.state is State.ALIVE and node.node not in (target, self._name)


RELAYS_MAX = 1024
"""The maximum number of pings in progress on behalf of other members (memberlist's HandoffQueueDepth).

Each such ping lasts at most one probe timeout.
"""


@dataclass(frozen=True, slots=True)
class _Relay:
    sequence: int
    asker: Address
    nack: bool


class Relays:
    """The pings that this member sends on behalf of other members (SWIM's indirect pings), by sequence number.

    The target's ack is forwarded to the requesting member. If no ack arrives, the requesting member gets a negative ack
    (*nack*) instead. From the nack, the requesting member can tell that its own network connection works.
    """

    def __init__(self, profile: Profile, timers: Timers, outbox: Outbox, our_ping: Callable[[str], Ping]) -> None:
        self._profile = profile
        self._timers = timers
        self._outbox = outbox
        self._our_ping = our_ping
        self._relays: dict[int, _Relay] = {}

    def __len__(self) -> int:
        return len(self._relays)

    def begin(self, request: IndirectPing, target: Address, source: Address, now: float) -> None:
        """Ping ``target`` on behalf of the member that sent ``request``.

        The result is sent to the reply address in ``request``, or to ``source`` if the request has none.
        """
        if len(self._relays) >= RELAYS_MAX:
            return
        ping = self._our_ping(request.node)
        self._relays[ping.sequence] = _Relay(request.sequence, request.source or source, request.nack)
        self._timers.set(Timer.RELAY, now + self._profile.probe_timeout_s, ping.sequence)
        self._outbox.send(ping, address=target)

    def acked(self, sequence: int) -> None:
        """If the ack belongs to a ping sent on behalf of another member, forward it to that member."""
        relay = self._relays.pop(sequence, None)
        if relay is not None:
            self._timers.cancel(Timer.RELAY, sequence)
            self._outbox.send(Ack(sequence=relay.sequence), address=relay.asker)

    def is_over(self, sequence: int) -> None:
        """Handle the timeout of a ping sent for another member: send that member a negative ack, if it
        requested one.
        """
        relay = self._relays.pop(sequence)
        if relay.nack:
            self._outbox.send(Nack(sequence=relay.sequence), address=relay.asker)
