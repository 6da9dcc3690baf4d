"""Keeps a *duplicate*, a process that runs on a copy of a running node's data directory, away from the cluster.

Before a node gossips or dials a peer, it tries a handshake at its own recorded Raft address. If another process proves
the same identity there, this one is the duplicate. It keeps running, but only reports itself to the original. If it
exited, a supervisor would restart it until the original happened to be down, and it would then vote with old data.

A copy from before a move of the node has an outdated address on record. So until a leader contacts it, a node also asks
its peers where they reach its identity, and tries a handshake there. Even if the original is down, a peer that has
recorded the move (``dkv.cluster.moves``) shows that this process is a copy. That peer must pass a handshake too.

The handshake is made as ``NAME.duplicate.RANDOM.ADDRESS``, which displaces no link, also at older versions. Duplicates
that this check misses are refused by their peers (``dkv.net.door``).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dkv.cluster.member_queries import Call
from dkv.cluster.precedence import Listed, Move, Nodes
from dkv.directory import MemberInfo
from dkv.errors import DkvError
from dkv.net.handshake import NAME_BYTES_MAX, HandshakeRefused
from dkv.runtime.clock import Clock

PROBE_S: Final = 2.0
"""The timeout of a handshake, enough for TLS between continents. A start takes that much longer if the node has moved,
and its old address is silent.
"""

OWN_ADDRESS_PROBE_S: Final = 0.05
"""How long a start waits for a handshake at the address that this process advertises, which is enough on a local
network. A TCP proxy there may hold the connection until this very process listens. The handshake is repeated then.
"""

RETRY_S: Final = 1.0
"""The pause before each later search. A node that has only restarted hears its leader sooner, and asks no peer."""

ASKED_MAX: Final = 3
"""How many peers are asked in one search."""

REPORT_INTERVAL_S: Final = 4.0
REPORT_VALID_S: Final = 3 * REPORT_INTERVAL_S
REPORTS_MAX: Final = 16
"""An original names at most this many duplicates."""

_DUPLICATE: Final = ".duplicate."


class Original(NamedTuple):
    """The node of which this process is a duplicate: its Raft address, and whether it has answered there."""

    raft: str
    has_answered: bool = True


class DuplicateCheck:
    """Finds out whether this process is a duplicate, and collects the reports of its own duplicates."""

    def __init__(
        self,
        me: MemberInfo,
        cluster: str,
        hints: Sequence[MemberInfo],
        moves: int | None,
        prove: Callable[[MemberInfo, str, str, str], Awaitable[None]],
        call: Call,
        clock: Clock,
    ) -> None:
        """``hints`` are the members of the last run, with this node's recorded address. ``moves`` is its own count."""
        self._recorded = next((each.raft for each in hints if each.identity == me.identity), me.raft)
        self.members: Callable[[], Sequence[MemberInfo]] = lambda: hints
        """Returns the members to ask. Once gossip runs, the node supplies newer addresses here."""
        self._asked_count = 0
        self._me = me
        self._moves = moves
        self._cluster = cluster
        self._prove = prove
        self._call = call
        self._clock = clock
        caller = f"{me.name}{_DUPLICATE}{secrets.token_hex(4)}.{me.rest}"
        self._caller = replace(me, identity=caller.encode("ascii", "replace").decode()[:NAME_BYTES_MAX])
        self._has_moved = self._recorded != me.raft
        self._has_timed_out = False
        """Whether the last probe got no answer in time."""
        self._has_reached_itself = False
        self._reported_at: dict[str, float] = {}

    async def find_at_start(self) -> Original | None:
        """Return the original if it answers at the recorded one. ``find_later`` must follow."""
        return await self._probe(self._recorded, PROBE_S if self._has_moved else OWN_ADDRESS_PROBE_S)

    async def find_anywhere(self) -> Original | None:
        """Return the original if it answers at the recorded one, or if the peers know where it has moved."""
        return await self._probe(self._recorded) or await self._probe_listed()

    async def find_later(self, is_accepted: Callable[[], bool]) -> Original | None:
        """Keep looking until the cluster has accepted this node at its address: the original may be cut off from it."""
        found = await self._probe(self._recorded) if self._has_timed_out else None
        while found is None:
            await asyncio.sleep(RETRY_S)
            if is_accepted():
                return None
            found = await (self.find_anywhere() if self._has_moved else self._probe_listed())
        return found

    async def keep_reporting(self, original: str) -> None:
        """As a duplicate, repeat the handshake until cancelled."""
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            await self._probe(original)

    async def _probe(self, address: str, timeout_s: float = PROBE_S) -> Original | None:
        """Return the original if another process proves this node's identity at ``address``."""
        self._has_reached_itself = False
        has_passed = await self._passes_handshake(address, self._me.identity, timeout_s)
        return Original(address) if has_passed and not self._has_reached_itself else None

    async def _passes_handshake(self, address: str, identity: str, timeout_s: float) -> bool:
        self._has_timed_out = False
        try:
            async with asyncio.timeout(timeout_s):
                await self._prove(self._caller, address, self._cluster, identity)
        except (HandshakeRefused, OSError, ValueError) as error:
            self._has_timed_out = isinstance(error, TimeoutError)
            return False
        return True

    async def _probe_listed(self) -> Original | None:
        """Ask some peers about this node. Probe the address that they list, if it is a third one. They take turns."""
        peers = self._peers()
        first = self._asked_count % max(1, len(peers))
        asked = [*peers[first:], *peers[:first]][:ASKED_MAX]
        self._asked_count += ASKED_MAX
        answers = await asyncio.gather(*map(self._listed_by, asked))
        listings = {peer: listed for peer, listed in zip(asked, answers, strict=True) if listed is not None}
        for address in {listed.raft for listed in listings.values()} - {"", self._me.raft, self._recorded}:
            if original := await self._probe(address):
                return original
        for peer, listed in listings.items():
            move = listed.last_move
            if move is None or not move.supersedes(self._me.raft, self._moves):
                continue
            if await self._passes_handshake(peer.raft, peer.identity, PROBE_S):
                return Original(move.raft, has_answered=False)
        return None

    async def recorded_moves(self) -> list[Move]:
        """Return this node's last move, as each peer that answers has recorded it."""
        answers = await asyncio.gather(*map(self._listed_by, self._peers()))
        return [listed.last_move for listed in answers if listed is not None and listed.last_move is not None]

    def _peers(self) -> list[MemberInfo]:
        return [each for each in self.members() if each.identity != self._me.identity]

    async def _listed_by(self, peer: MemberInfo) -> Listed | None:
        try:
            answer = await self._call(peer.rest, "GET", "/nodes", None, self._clock.now() + PROBE_S)
            members = msgspec.convert(answer, Nodes).members
        except (DkvError, msgspec.ValidationError):
            return None
        return next((member for member in members if member.identity == self._me.identity), None)

    def called_by(self, caller: str) -> None:
        """Note a peer that has passed the handshake."""
        if caller == self._caller.identity:  # The address is another name of this host, or a proxy for it.
            self._has_reached_itself = True
        elif caller.startswith(self._me.name + _DUPLICATE):
            address = caller.split(".", 3)[-1]
            self._reported_at = {each: self._reported_at[each] for each in self.duplicates()[: REPORTS_MAX - 1]}
            self._reported_at[address] = self._clock.now()

    def duplicates(self) -> list[str]:
        """Return the REST addresses that this node's duplicates advertise."""
        return sorted(address for address, at in self._reported_at.items() if self._clock.now() - at < REPORT_VALID_S)
