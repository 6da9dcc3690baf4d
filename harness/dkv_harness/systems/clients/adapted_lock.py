"""``LockedRegisters`` is the client of the lock workload for systems that have an adapter.

The workload changes registers in the testbed's own memory, protected only by the system's locks (see ``dkv_lock``).

A client changes a register only within one TTL of requesting the lock, during which its lease cannot have expired. So a
slow client never causes a violation. A violation means that the system granted a lock to two clients at once.
"""

import asyncio
from contextlib import suppress

from dkv_harness.interfaces import Client, Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.clients.adapted_client import AdaptedClient
from dkv_harness.systems.clients.dkv_lock import FencedRegisters

WORK_S = 0.02
"""The pause between reading a register and changing it, while holding its lock.

If the system wrongly grants a lock to two clients, their operations must overlap for the checker to notice. This pause
is long enough for that, and still allows some tens of operations per second.
"""
TTL_S = 2
"""The TTL of a lock's lease, the shortest that etcd grants. If a release is lost, other clients wait this long."""
TRUSTED_S = 0.9 * TTL_S
"""How long a holder relies on its lease. The margin is for a system that rounds times or has a slightly fast clock."""


class LockedRegisters:
    """An ``interfaces.Client`` that changes in-memory registers while it holds the system's lock of the same name."""

    def __init__(self, registers: FencedRegisters, client: Client) -> None:
        assert isinstance(client, AdaptedClient), "this lock client is only for systems with an adapter"
        self.node: str | None = None
        self._registers = registers
        self._client = client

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
        """Change a register while holding its lock, and return the old and the new version.

        The register is in local memory. So it is always known whether it was changed, even if a lock operation fails.
        """
        try:
            held, asked_s = await self._client.lock(key, TTL_S)
        except Unknown as error:
            raise NotApplied(error.code, error.node) from error
        self.node, seen = self._client.node, self._registers.get(key)
        await asyncio.sleep(WORK_S)
        is_held = asyncio.get_running_loop().time() < asked_s + TRUSTED_S
        matches = expected is None or expected.value == seen.value
        written = self._registers.put(key, value) if is_held and matches else None
        with suppress(NotApplied, Unknown):  # If the release fails, the lease expires by itself.
            await self._client.unlock(held)
        if written is None:
            raise Mismatch(node=self.node) if is_held else NotApplied("LOCK_LOST", self.node)
        return seen, written
