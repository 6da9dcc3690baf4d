"""Finds this node's *cut* links: links that are down although the peer is running.

Replica placement, ``/status`` and ``/readyz`` use the result. The monitor runs on every node, whether or not the
cluster is sharded.

A voter is *suspect* if a connection to or from it is down, or if this node is its leader and gets no replies from it.
The monitor pings each suspect, both directly and through other nodes, as SWIM does. ``dkv.leadership.cuts`` evaluates
the answers. In a healthy cluster no pings are sent.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Final

from dkv.directory import name_in
from dkv.errors import Unimplemented
from dkv.leadership.cuts import DISCONNECTED_S, CutDetector
from dkv.placement.flapping import FlapDamper
from dkv.raft.contracts import GroupId, NodeId
from dkv.sharding.routing import Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import outcomes, successes

POLL_INTERVAL_S: Final = 0.5
"""The time between the starts of two rounds of link checks. It equals the ping interval of the peer links."""

PING_TIMEOUT_S: Final = 1.0
"""The timeout of one round of pings.

A ping through another node needs two round trips. This is long enough for those even between continents.
"""

SILENT_S: Final = 1.0
"""The time without a reply after which a leader suspects its link to a follower.

It is twice the interval between an idle follower's replies.
"""

INDIRECT_PINGS: Final = 3
"""The number of other nodes that are asked in each round to ping the unresponsive peers, as in memberlist."""

PADDING_BYTES: Final = 10_000
"""The padding of a ping that tests whether a broken link works again. It is larger than a jumbo frame.

With a small ping, a link that drops only large packets would appear to work.
"""

log = logging.getLogger(__name__)


class Ping(Request, frozen=True):
    """A request that only checks whether the receiver can be reached. The answer is empty.

    If ``unreached_by`` is set, it names a node whose connection to the receiver is down.
    """

    unreached_by: NodeId | None = None
    padding: bytes = b""


class IndirectPing(Request, frozen=True):
    """Asks a node to ping the peers in ``suspects`` on behalf of ``sender``, and to return those that answer.

    ``unreached`` lists the voters to which the sender's connection is down.
    """

    sender: NodeId
    suspects: tuple[NodeId, ...]
    unreached: tuple[NodeId, ...]


class LinkMonitor:
    """Monitors this node's links to the other voters.

    ``cut`` lists the voters that are running, but whose link to this node is down. ``on_change`` is called when that
    list changes.
    """

    def __init__(self, routing: Routing, on_change: Callable[[], None]) -> None:
        self._routing = routing
        self._on_change = on_change
        self._rpc = routing.rpc
        self._clock = routing.clock
        self._detector = CutDetector()
        self._damper = FlapDamper(excuses_first=False)
        self._rotation = 0
        self._asked_at = float("-inf")
        self.cut: tuple[NodeId, ...] = ()
        self._rpc.on_lost = self._note_disconnected
        self._rpc.serve(Ping, self._on_ping)
        self._rpc.serve(IndirectPing, self._on_indirect_ping)

    @property
    def has_doubts(self) -> bool:
        """Return whether some link in the cluster may be broken.

        That is the case if a link of this node is broken, or if another node has recently asked this one to ping an
        unresponsive peer.
        """
        return bool(self.cut) or self._clock.now() - self._asked_at < DISCONNECTED_S

    def had_cut_lately(self) -> bool:
        """Return whether a link of this node is broken, or recovered too recently to count as stable (see
        ``flapping``).
        """
        return bool(self._damper.held(self._clock.now()))

    def unreached(self) -> tuple[NodeId, ...]:
        """Return the voters to which this node's connection is down, whether or not they are running."""
        return tuple(node for node in self._peers() if not self._rpc.reaches(node))

    def groups_behind_cuts(self) -> list[GroupId]:
        """Return the Raft groups that own slots, and whose leader this node cannot reach because of a broken link."""
        routing = self._routing
        groups = []
        for group in sorted(routing.table.owners()):
            leader = routing.leader(group) or routing.table.groups[group].leader
            if leader in self.cut:
                groups.append(group)
        return groups

    async def run(self) -> None:
        while True:
            next_at = self._clock.now() + POLL_INTERVAL_S
            await self._check_suspects()
            self._publish(self._detector.cut(self._clock.now()))
            self._damper.observe(self.cut, self._clock.now())
            await asyncio.sleep(self._clock.until(next_at))

    def _peers(self) -> list[NodeId]:
        return [node for node in self._routing.home.replica.voters if node != self._routing.me]

    def _note_disconnected(self, node: NodeId) -> None:
        self._detector.note_disconnected(node, self._clock.now())

    def _suspects(self) -> tuple[NodeId, ...]:
        suspects = self._detector.disconnected(self._clock.now())
        for local in self._routing.local.values():
            if local.replica.is_leader:
                followers = local.replica.status().peers
                suspects.update(node for node, each in followers.items() if each.last_contact_s >= SILENT_S)
        return tuple(node for node in self._peers() if node in suspects)

    async def _check_suspects(self) -> None:
        sent_at = self._clock.now()
        deadline = sent_at + PING_TIMEOUT_S
        unreached = self.unreached()
        for node in unreached:
            self._note_disconnected(node)
        suspects = self._suspects()
        unanswered = set(suspects)
        running = self._rpc.take_senders()  # This is the only evidence of a node that can dial nobody.
        if suspects:
            pings = {node: Ping(padding=bytes(PADDING_BYTES)) if node in self.cut else Ping() for node in suspects}
            direct, indirect = await asyncio.gather(
                self._ping(pings, deadline),
                self._ping_indirectly(IndirectPing(self._routing.me, suspects, unreached), deadline),
            )
            unanswered.difference_update(direct)
            running.update(indirect)
        ended_at = min(self._clock.now(), deadline)  # A pause of this process is not the peer's silence.
        self._detector.note_pings(unanswered, running, sent_at, ended_at)

    async def _ping(self, pings: dict[NodeId, Ping], deadline: float) -> list[NodeId]:
        """Send each node its ping, and return the nodes that answer.

        An older dkv version replies with an ``Unimplemented`` error, which also counts as an answer.
        """
        ends = await outcomes({node: self._rpc.ask(node, ping, type(None), deadline) for node, ping in pings.items()})
        return [node for node, end in ends.items() if end is None or isinstance(end, Unimplemented)]

    async def _ping_indirectly(self, request: IndirectPing, deadline: float) -> set[NodeId]:
        others = self._next_intermediaries(request.unreached)
        ends = await outcomes({node: self._rpc.ask(node, request, list[NodeId], deadline) for node in others})
        return {node for answered in successes(ends).values() for node in answered}

    def _next_intermediaries(self, unreached: Collection[NodeId]) -> Sequence[NodeId]:
        """Choose the nodes that are asked to ping the unresponsive peers on our behalf in this round.

        They are taken from the connected voters. The choice rotates from round to round, because some voters may be
        unable to reach those peers too.
        """
        connected = [node for node in self._peers() if node not in unreached]
        if len(connected) <= INDIRECT_PINGS:
            return connected
        self._rotation += INDIRECT_PINGS
        return [connected[(self._rotation + step) % len(connected)] for step in range(INDIRECT_PINGS)]

    async def _on_ping(self, request: Ping, deadline: float) -> None:
        if request.unreached_by is not None:
            self._note_disconnected(request.unreached_by)

    async def _on_indirect_ping(self, request: IndirectPing, deadline: float) -> list[NodeId]:
        self._asked_at = self._clock.now()
        pings = {node: Ping(request.sender if node in request.unreached else None) for node in request.suspects}
        half_time = (self._clock.now() + deadline) / 2  # A frozen suspect must not delay the answer about the others.
        return await self._ping(pings, half_time)

    def _publish(self, cut: tuple[NodeId, ...]) -> None:
        if cut == self.cut:
            return
        self.cut = cut
        if cut:
            log.warning("links to running nodes are down: %s", ", ".join(map(name_in, cut)))
        else:
            log.info("all links to running nodes are up again")
        self._on_change()
