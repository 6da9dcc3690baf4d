"""Prevents a node from sending a token to a foreign program that listens at a member's REST address.

Nodes authenticate their REST calls to each other with the root token, and forward requests with the clients'
tokens. Without TLS, a REST call cannot verify who answers. A Raft handshake can, because it proves the cluster id and
the cluster's secret. So a node consults this module before every request that would carry a token unencrypted.

Invariant: a token is sent only to the address of a node that has a Raft link with this node, or that has just passed
a handshake.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from dkv.cluster.discovery import Gossip, Sighting, sightings
from dkv.directory import MemberInfo
from dkv.net.handshake import HandshakeRefused
from dkv.node.replacement import Prove
from dkv.node.status import Components
from dkv.runtime.clock import Clock

REMEMBERED_MAX: Final = 16
"""How many nodes are remembered after a handshake has verified that they belong to the cluster.

Normally a node's addresses are looked up in gossip. But a joining node whose name is already taken pauses its gossip,
and must still be able to call a node that it has verified.
"""


class Claim(NamedTuple):
    """A node's addresses and the id of its cluster, as gossip or the member list reports them."""

    member: MemberInfo
    cluster: str


def claims_at(rest: str, listed: Iterable[Claim], seen: Iterable[Sighting]) -> list[Claim]:
    """Return the nodes whose current REST address is ``rest``, according to gossip or the member list.

    If the sources disagree about a node, only its newest addresses are used: gossip (``seen``) overrides ``listed``,
    and later items of ``listed`` override earlier ones. Otherwise a node that has changed only its REST address would
    pass the Raft handshake, and its old REST address would be trusted.
    """
    gossiped = [Claim(each.member, each.cluster) for each in seen if each.is_alive and each.cluster]
    newest = {claim.member.identity: claim for claim in (*listed, *gossiped)}
    return [claim for claim in newest.values() if claim.member.rest == rest]


class PeerVerifier:
    """Verifies that a REST address belongs to a node that knows this node's cluster secret.

    To do so, it must know the other nodes' addresses. A starting node supplies three sources as they become available:
    the member list of its last run (``recall``), then ``gossip``, and finally its running ``components``.
    """

    def __init__(self, name: str, prove: Prove, clock: Clock) -> None:
        self._name = name
        self._prove = prove
        self._clock = clock
        self._recalled: list[Claim] = []
        self._verified: deque[Claim] = deque(maxlen=REMEMBERED_MAX)
        self.gossip: Gossip | None = None
        self.components: Components | None = None

    def recall(self, members: Sequence[MemberInfo], cluster: str) -> None:
        """Note the members that this node's ``cluster`` had in its last run."""
        self._recalled = [Claim(member, cluster) for member in members]

    async def verify(self, rest: str, deadline: float) -> str:
        """Check whether it is safe to send a token to the REST address ``rest``.

        Returns "" if it is safe, and otherwise the reason why it is not.
        """
        if self._has_link_to(rest):
            return ""
        seen = [] if self.gossip is None else sightings(self.gossip.members())
        reason = "no known node has that address"
        for claim in claims_at(rest, [*self._verified, *self._listed()], seen):
            try:
                await self._shake_hands(claim, deadline)
            except (HandshakeRefused, OSError, ValueError) as error:
                reason = f"the handshake at its Raft address {claim.member.raft} failed: {str(error) or 'no answer'}"
            else:
                self._remember(claim)
                return ""
        return reason

    def _has_link_to(self, rest: str) -> bool:
        if self.components is None:
            return False
        peers = self.components.peers
        return any(each.rest == rest and peers.is_up(each.identity) for each in self.components.directory.members())

    def _listed(self) -> list[Claim]:
        if self.components is None:
            return self._recalled
        return [Claim(member, self.components.cluster) for member in self.components.directory.members()]

    async def _shake_hands(self, claim: Claim, deadline: float) -> None:
        """Check by a Raft handshake that the node described in ``claim`` belongs to the cluster and knows its secret.

        This check precedes a REST call to that node, and decides whether the call may carry a token. If the check
        fails, a node's own call is still made, but without the token. To leave time for that call, the handshake may
        use only half of the time until ``deadline``.
        """
        # A handshake replaces any connection with the same identity, such as this node's link.
        caller = MemberInfo(f"{self._name}.verifies.{secrets.token_hex(4)}", self._name, "", "")
        async with asyncio.timeout((deadline - self._clock.now()) / 2):
            await self._prove(caller, claim.member.raft, claim.cluster, claim.member.identity)

    def _remember(self, claim: Claim) -> None:
        if claim in self._verified:
            self._verified.remove(claim)
        self._verified.append(claim)
