"""``LockedRegisters`` is the client of the lock workload for an adapter: ``dkv_lock`` says what that workload shows.

A lease that was asked for at some moment cannot end earlier than its time to live after that. A change is made only
within that time, so a holder that is merely slow causes no violation, and a system that grants a lock twice does.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from dkv_harness.system import Client, Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapted_client import AdaptedClient
from dkv_harness.systems.dkv_lock import FencedRegisters

WORK_S = 0.02
"""Between a look and the change: long enough for two holders to overlap at some tens of operations a second."""
TTL_S = 2
"""The shortest that etcd grants. A lock whose release was lost keeps its register from the others for so long."""
TRUSTED_S = 0.9 * TTL_S
"""It leaves room for a system that rounds times, or whose clock is a little fast."""


class LockedRegisters:
    """See ``system.Client``."""

    def __init__(self, registers: FencedRegisters, client: Client) -> None:
        assert isinstance(client, AdaptedClient), "dkv has a client of its own for this workload"
        self.node: str | None = None
        self._registers, self._client = registers, client

    async def read(self, key: str) -> Version:
        self.node = None
        return self._registers.get(key)

    async def write(self, key: str, value: str) -> Version:
        return (await self._change(key, value, None))[1]

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return (await self._change(key, value, expected))[1]

    async def delete(self, key: str) -> bool:
        return (await self._change(key, None, None))[0].value is not None

    async def close(self) -> None:
        await self._client.close()

    async def _change(self, key: str, value: str | None, expected: Version | None) -> tuple[Version, Version]:
        """Returns what was there, and what is. The outcome is always known, whatever becomes of the lock."""
        try:
            held, asked_s = await self._client.lock(key, TTL_S)
        except Unknown as error:
            raise NotApplied(error.code, error.node) from error
        self.node, seen = self._client.node, self._registers.get(key)
        await asyncio.sleep(WORK_S)
        is_held = asyncio.get_running_loop().time() < asked_s + TRUSTED_S
        matches = expected is None or expected.value == seen.value
        written = self._registers.put(key, value) if is_held and matches else None
        with suppress(NotApplied, Unknown):  # Its lease will end.
            await self._client.unlock(held)
        if written is None:
            raise Mismatch(node=self.node) if is_held else NotApplied("LOCK_LOST", self.node)
        return seen, written
