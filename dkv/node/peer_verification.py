"""Prevents the root token from being sent to a foreign program that has taken over a member's REST address.

Without TLS, a REST call cannot verify who answers. The Raft handshake can, because it proves the cluster id and the
cluster's secret. ``PeerCalls`` consults this module before every call that would carry the token unencrypted.

Invariant: an address is accepted only if it belongs to a node to which this node has a Raft link, or to a node that has
just passed a handshake.
"""

from __future__ import annotations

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
"""How many nodes that have passed the verification are remembered.

This is needed by a joining node whose name is already taken: it pauses its gossip, and then calls a verified node
again.
"""


class Claim(NamedTuple):
    """A node's addresses and the id of its cluster, as gossip or the member list reports them."""

    member: MemberInfo
    cluster: str


def claims_at(rest: str, listed: Iterable[Claim], seen: Iterable[Sighting]) -> list[Claim]:
    """Return the nodes that, according to gossip or the member list, have the REST address ``rest``.

    Only each node's newest addresses count. Otherwise a node that changed only its REST address would still make its
    old address look trustworthy. So gossip (``seen``) overrides ``listed``, and within ``listed`` later items override
    earlier ones.
    """
    gossiped = [Claim(each.member, each.cluster) for each in seen if each.is_alive and each.cluster]
    newest = {claim.member.identity: claim for claim in (*listed, *gossiped)}
    return [claim for claim in newest.values() if claim.member.rest == rest]


class PeerVerifier:
    """Verifies that a REST address belongs to a node that knows this node's cluster secret.

    A starting node learns about the other nodes in three steps: from its last run (``recall``), from ``gossip``, and
    then from its ``components``.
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
        """Return "" if the node at ``rest`` may get the root token, and otherwise why it may not."""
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
        """Verify the node in ``claim`` by a Raft handshake.

        The handshake may use at most half of the time left until ``deadline``, so that the REST call can still be made
        without the token if it fails.
        """
        # A handshake replaces any connection with the same identity, such as this node's link.
        caller = MemberInfo(f"{self._name}.verifies.{secrets.token_hex(4)}", self._name, "", "")
        async with asyncio.timeout((deadline - self._clock.now()) / 2):
            await self._prove(caller, claim.member.raft, claim.cluster, claim.member.identity)

    def _remember(self, claim: Claim) -> None:
        if claim in self._verified:
            self._verified.remove(claim)
        self._verified.append(claim)
