"""Keeps a *duplicate*, a process that runs on a copy of a running node's data directory, away from the cluster.

Before a node gossips or dials a peer, it tries a handshake at its own recorded Raft address. If another process proves
the same identity there, this one is the duplicate. It keeps running, but only reports itself to the original. If it
exited, a supervisor would restart it until the original happened to be down, and it would then vote with old data.

The handshake is made as ``NAME.duplicate.RANDOM.ADDRESS``, which displaces no link, also at older versions. Duplicates
that this check misses are refused by their peers (``dkv.net.door``).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dkv.directory import Directory, MemberInfo
from dkv.net.handshake import NAME_BYTES_MAX, HandshakeRefused
from dkv.runtime.clock import Clock

PROBE_S: Final = 2.0
"""The timeout of a handshake, enough for TLS between continents. A start takes that much longer if the node has moved,
and its old address is silent.
"""

REPORT_INTERVAL_S: Final = 4.0
REPORT_VALID_S: Final = 3 * REPORT_INTERVAL_S
REPORTS_MAX: Final = 16
"""An original names at most this many duplicates."""

_DUPLICATE: Final = ".duplicate."


class DuplicateCheck:
    """Finds out whether this process is a duplicate, and collects the reports of its own duplicates."""

    def __init__(
        self,
        me: MemberInfo,
        cluster: str,
        hints: Iterable[MemberInfo],
        prove: Callable[[MemberInfo, str, str, str], Awaitable[None]],
        clock: Clock,
    ) -> None:
        """``hints`` are the members of the last run, with this node's recorded address."""
        self.recorded = next((each.raft for each in hints if each.identity == me.identity), me.raft)
        self._me = me
        self._cluster = cluster
        self._prove = prove
        self._clock = clock
        caller = f"{me.name}{_DUPLICATE}{secrets.token_hex(4)}.{me.rest}"
        self._caller = replace(me, identity=caller.encode("ascii", "replace").decode()[:NAME_BYTES_MAX])
        self._has_reached_itself = False
        self._reported_at: dict[str, float] = {}

    async def finds_original(self) -> bool:
        try:
            async with asyncio.timeout(PROBE_S):
                await self._prove(self._caller, self.recorded, self._cluster, self._me.identity)
        except (HandshakeRefused, OSError, ValueError):
            return False
        return not self._has_reached_itself

    async def finds_original_later(self, directory: Directory) -> bool:
        """Keep looking until the cluster has recorded this node's new address: the original may be cut off from it."""
        while self.recorded != self._me.raft and directory.row(self._me.identity) != self._me:
            if await self.finds_original():
                return True
            await asyncio.sleep(PROBE_S)
        return False

    async def keep_reporting(self) -> None:
        """As a duplicate, repeat the handshake until cancelled."""
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            await self.finds_original()

    def called_by(self, caller: str) -> None:
        """Note a peer that has passed the handshake."""
        if caller == self._caller.identity:  # The recorded address is another name of this host.
            self._has_reached_itself = True
        elif caller.startswith(self._me.name + _DUPLICATE):
            address = caller.split(".", 3)[-1]
            self._reported_at = {each: self._reported_at[each] for each in self.duplicates()[: REPORTS_MAX - 1]}
            self._reported_at[address] = self._clock.now()

    def duplicates(self) -> list[str]:
        """Return the REST addresses that this node's duplicates advertise."""
        return sorted(address for address, at in self._reported_at.items() if self._clock.now() - at < REPORT_VALID_S)
