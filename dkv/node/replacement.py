"""Stops returning nodes of a cluster that ``dkv recover`` has replaced, before they serve a client.

A recovery builds a new cluster (the *successor*) from the surviving members, and gives the other members up as lost.
Either side may have changed its addresses since, so each searches for the other. An old node asks at its members'
addresses and searches gossip (``SuccessorDetector``). The successor connects to the lost nodes' addresses
(``ReplacementNotifier``).

Only a handshake at a Raft address counts as proof. So stopping a node requires the cluster's secret and a certificate,
where these are configured. There are two such proofs:

- The old node connects, and the peer proves a cluster id that names the cluster that it replaces
  (``dkv.cluster.identity``).
- The notifier connects with the old cluster's id, and authenticates as ``NAME.replaced-by.CLUSTER``. No node uses such
  a name for any other purpose, so no node can be tricked into producing this proof for an attacker.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec

from dkv.cluster.discovery import Gossip, sightings
from dkv.cluster.identity import is_recovered, own_part, replaces
from dkv.cluster.lost import Lost, lost_in
from dkv.cluster.member_queries import Call
from dkv.cluster.precedence import Nodes
from dkv.directory import MemberInfo
from dkv.errors import DkvError
from dkv.net.handshake import HandshakeRefused, Refusal
from dkv.node.status import Components
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders

DIAL_S: Final = 0.25
"""The pause between two attempts to connect to a member that ``dkv recover`` has left out of the new cluster.

The new cluster connects to such a member to tell it to stop. The pause is the same as for any member that is down.
"""

POLL_INTERVAL_S: Final = 0.025
SEARCHES: Final = 40
"""How many times a restarted node checks whether ``dkv recover`` has replaced its cluster, before it serves.

The checks end early once the node has links to all members. They are ``POLL_INTERVAL_S`` apart, and take one second in
total. A replacing cluster would try to connect to this node four times in that second.

The limit is a count and not a duration, because a node that is applying a long log receives nothing meanwhile.
"""

CALL_S: Final = 2.0
"""The timeout for one request or handshake. A healthy node takes milliseconds."""

WATCH_S: Final = 1.0
"""The pause between two checks, while the node serves, of whether ``dkv recover`` has replaced its cluster."""

CLAIMS_MAX: Final = 16
"""The maximum number of nodes that are checked by a handshake in one search for a cluster that replaces this one.

The candidates are the nodes that claim in gossip to belong to such a cluster. The limit is needed because any gossip
agent can make that claim.
"""

ANSWERED_S: Final = 2.0
"""The longer pause before the next attempt to contact a member that ``dkv recover`` has left out.

It applies if something answered at the member's address, or if its host name did not resolve.
"""

EAGER_MS: Final = 30 * 86_400_000
LATE_S: Final = 10.0
"""The pause between attempts to contact a member that ``dkv recover`` left out over a month ago (``EAGER_MS``).

The attempts are rare by then, because the member's address has probably been reassigned.
"""

_REPLACED_BY: Final = ".replaced-by."

Prove = Callable[[MemberInfo, str, str, str], Awaitable[None]]
"""``prove(me, raft, cluster, identity)`` verifies the node at ``raft`` by a handshake (``dkv.net.strangers``)."""

log = logging.getLogger(__name__)


class SuccessorDetector:
    """Finds out whether ``dkv recover`` has replaced this node's cluster with a new one."""

    def __init__(self, components: Components, gossip: Gossip, call: Call, prove: Prove, clock: Clock) -> None:
        self._components = components
        self._gossip = gossip
        self._call = call
        self._prove = prove
        self._clock = clock
        self._successor = ""
        self._is_found = asyncio.Event()
        self._reminders = Reminders()

    def called_by(self, caller: str) -> None:
        """Handle an inbound connection that has passed the handshake under the identity ``caller``.

        An identity of the form ``NAME.replaced-by.CLUSTER`` announces that CLUSTER has replaced this node's cluster,
        which is then recorded.
        """
        if successor := caller.partition(_REPLACED_BY)[2]:
            self._record_successor(successor)

    async def successor(self) -> str:
        """Search until a cluster has proven that it replaces this one, and return its id."""
        search = asyncio.create_task(self._search())
        search.add_done_callback(lambda _: self._is_found.set())
        try:
            await self._is_found.wait()
            if search.done():
                search.result()
            return self._successor
        finally:
            search.cancel()

    async def may_serve(self) -> bool:
        """Return whether this restarted node may serve, which it must not if ``dkv recover`` has replaced its cluster.

        The method waits briefly for proof of a replacement, so call it while ``successor`` is searching for one. The
        wait ends early once this node has links to all members. A recovery would have taken at least one of them into
        the new cluster.
        """
        for _ in range(SEARCHES):
            if self._successor or not self._unlinked_members():
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        if not self._successor:
            await self._search_gossip()
        return not self._successor

    def _record_successor(self, successor: str) -> None:
        self._successor = self._successor or successor
        self._is_found.set()

    def _unlinked_members(self) -> list[MemberInfo]:
        directory = self._components.directory
        peers = self._components.peers
        others = [member for member in directory.members() if member.identity != directory.me.identity]
        return [member for member in others if not peers.is_up(member.identity)]

    async def _search(self) -> None:
        while True:
            await asyncio.gather(self._search_gossip(), *map(self._ask, self._unlinked_members()))
            await asyncio.sleep(WATCH_S)

    async def _search_gossip(self) -> None:
        ours = self._components.cluster
        claims = [seen for seen in sightings(self._gossip.members()) if seen.is_alive and replaces(seen.cluster, ours)]
        await asyncio.gather(
            *(self._verify_claim(seen.member.raft, seen.cluster, seen.member.identity) for seen in claims[:CLAIMS_MAX])
        )

    async def _ask(self, member: MemberInfo) -> None:
        with suppress(DkvError, msgspec.ValidationError):
            answer = await self._call(member.rest, "GET", "/nodes", None, self._clock.now() + CALL_S)
            theirs = msgspec.convert(answer, Nodes)
            teller = next((each for each in theirs.members if each.id == theirs.node), None)
            if teller is not None and replaces(theirs.cluster, self._components.cluster):
                await self._verify_claim(teller.raft, theirs.cluster, teller.identity)

    async def _verify_claim(self, raft: str, cluster: str, identity: str) -> None:
        try:
            async with asyncio.timeout(CALL_S):
                await self._prove(self._components.directory.me, raft, cluster, identity)
        except (HandshakeRefused, OSError, ValueError) as error:
            if self._reminders.is_due(cluster, self._clock.now()):
                text = "%s says that cluster %s has replaced ours, but gave no valid proof (%s): ignored"
                log.warning(text, raft, cluster, str(error) or "no answer")
        else:
            self._record_successor(own_part(cluster))


class ReplacementNotifier:
    """Tells the members that ``dkv recover`` left out of the new cluster to stop, if they come back.

    It keeps connecting to their old addresses.
    """

    def __init__(self, components: Components, prove: Prove, clock: Clock) -> None:
        self._components = components
        self._prove = prove
        self._clock = clock
        me = components.directory.me
        self._me = msgspec.structs.replace(me, identity=me.name + _REPLACED_BY + own_part(components.cluster))
        self._reminders = Reminders()

    async def run(self) -> None:
        """Keep connecting to the members that ``dkv recover`` left out, until cancelled.

        Returns at once in a cluster that was not created by a recovery.
        """
        while is_recovered(self._components.cluster):
            await asyncio.gather(*map(self._keep_telling, lost_in(self._components.replica.machine.system)))
            await asyncio.sleep(WATCH_S)  # A joiner knows of no lost members until it has received the state.

    async def _keep_telling(self, lost: Lost) -> None:
        while True:
            pause_s = DIAL_S if self._is_ours(lost.raft) else await self._tell(lost)
            await asyncio.sleep(pause_s if self._components.wall_ms() < lost.since_ms + EAGER_MS else LATE_S)

    def _is_ours(self, raft: str) -> bool:
        members = self._components.directory.members()
        peers = self._components.peers
        return raft == self._me.raft or any(each.raft == raft and peers.is_up(each.identity) for each in members)

    async def _tell(self, lost: Lost) -> float:
        """Try to tell one member that ``dkv recover`` left out to stop. Return the seconds until the next attempt."""
        try:
            async with asyncio.timeout(CALL_S):
                await self._prove(self._me, lost.raft, lost.cluster, lost.identity)
        except HandshakeRefused as refused:
            if refused.reason in (Refusal.WRONG_SECRET, Refusal.WRONG_NODE, Refusal.WRONG_NAME):
                self._warn(lost, f"cannot be told to stop ({refused}). Stop it yourself")
        except socket.gaierror, ValueError:
            pass
        except OSError:
            return DIAL_S
        else:
            self._warn(lost, "was told to stop. If it keeps running, its version is too old for that: stop it yourself")
        return ANSWERED_S

    def _warn(self, lost: Lost, outcome: str) -> None:
        if self._reminders.is_due(lost, self._clock.now()):
            log.warning("a node of the replaced cluster %s is back at %s, and %s", lost.cluster, lost.raft, outcome)
