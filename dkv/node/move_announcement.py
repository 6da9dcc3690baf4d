"""Announces this node's last change of address, and delays its readiness until its peers have saved a new one.

Until a peer has saved the move (``dkv.cluster.moves``), it would accept the old host after a power cut. Invariant: only
a node that starts at a new address waits, once, and for at most ``WAIT_S`` after it has caught up.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from dkv.cluster.gossip_agent import GossipAgent
from dkv.cluster.member_queries import Call
from dkv.cluster.moves import save_own_move
from dkv.cluster.precedence import Nodes
from dkv.directory import MemberInfo, key_of
from dkv.errors import DkvError
from dkv.node.status import Components
from dkv.runtime.clock import Clock

WAIT_S: Final = 3.0
"""How long a moved node waits for its peers, which need a few round trips and a flush.

A peer never records the move if gossip is blocked, or if it runs a version before 0.17.
"""

CALL_S: Final = 1.0
"""The timeout of one request to a peer, and so the delay that a dead host causes."""

POLL_INTERVAL_S: Final = 0.025

log = logging.getLogger(__name__)


class MoveAnnouncement:
    """Saves and announces this node's last move. ``hints`` are the members of its last run, with its address then."""

    def __init__(
        self, components: Components, gossip: GossipAgent, hints: Iterable[MemberInfo], call: Call, clock: Clock
    ) -> None:
        self._components = components
        self._directory = components.directory
        self._me = me = components.directory.me
        self._gossip = gossip
        self._call = call
        self._clock = clock
        self._index = 0
        self._announced = asyncio.Event()
        self._done = asyncio.Event()
        if not any(each.identity == me.identity and each.raft != me.raft for each in hints):
            self._done.set()

    def waiting_for(self) -> str:
        """Return the reason that ``/readyz`` shows, or "" if this node does not wait."""
        return "" if self._done.is_set() else "this node has a new address, which its peers have not recorded yet"

    async def wait(self) -> None:
        """Wait until ``waiting_for`` is empty. A node that cannot catch up, as without a leader, waits ``WAIT_S``."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await self._done.wait()
        if self._directory.is_complete:
            await self._done.wait()

    async def announce(self) -> None:
        """Save and announce the last move, as soon as the current member list has this node's addresses."""
        me = self._me
        while not self._directory.is_complete or self._directory.row(me.identity) != me:  # noqa: ASYNC110 - at the start
            await asyncio.sleep(POLL_INTERVAL_S)
        replica = self._components.replica
        row = replica.machine.system[key_of(me.identity)]
        self._index = await save_own_move(self._components.membership.moves, row, replica.applied_index)
        self._gossip.announce_move(self._index)
        self._announced.set()

    async def confirm(self) -> None:
        """If this node has just moved, wait until its reachable peers have saved that, and then let it turn ready."""
        if self._done.is_set():
            return
        while not self._directory.is_complete:  # noqa: ASYNC110 - at the start
            await asyncio.sleep(POLL_INTERVAL_S)
        try:
            async with asyncio.timeout(WAIT_S):
                await self._announced.wait()
                peers = [each for each in self._directory.members() if each.identity != self._me.identity]
                await asyncio.gather(*map(self._tell, peers))
        except TimeoutError:
            text = "not all peers have recorded this node's new address after %g s. Keep its old host from starting"
            log.warning(text, WAIT_S)
        self._done.set()

    async def _tell(self, peer: MemberInfo) -> None:
        self._gossip.call(peer.name)  # The next round of gossip would be later, and might miss this peer.
        while await self._is_awaited(peer):  # noqa: ASYNC110 - another process
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _is_awaited(self, peer: MemberInfo) -> bool:
        try:
            answer = await self._call(peer.rest, "GET", "/nodes", None, self._clock.now() + CALL_S)
            return not msgspec.convert(answer, Nodes).has_saved_move(self._me, self._index)
        except DkvError, msgspec.ValidationError:
            return self._components.peers.is_up(peer.identity)
