"""The lock workload: clients change registers in the testbed's own memory, protected only by locks of the system under
test.

To change a register, a client takes its lock, reads it, pauses, and then writes a value based on what it read. If only
one client at a time holds the lock, the history is linearizable. If two hold it at once, one overwrites a value that it
has not seen, and the checker finds no valid order.

The pause is short, so this would miss many overlaps. ``dkv_harness.checker.leases`` therefore also checks that the
lease periods which dkv has granted do not overlap.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

from dkv.client import DkvError, LockLost
from dkv.client.locking import locks
from dkv_harness.checker.leases import Lease, Leases
from dkv_harness.interfaces import Mismatch, NotApplied, Version
from dkv_harness.systems.clients.dkv_client import DkvClient, as_outcome

TTL_S = 1.0
"""The TTL of a lock. It is about as long as an election, so that some holders lose their lock."""

LOCKS = 4
"""The number of locks that all registers share.

The workload keeps moving on to new registers, so a slow client may be working on older registers than the others. With
shared locks, it still competes with them.
"""

WORK_S = 0.005
"""The pause between reading a register and changing it."""

ABSENT = Version(None, 0)


class FencedRegisters:
    """The in-memory registers of one run. Each write gets a higher version token than all writes before it."""

    def __init__(self) -> None:
        self._registers: dict[str, Version] = {}
        self._tokens = count(1)
        self.leases = Leases()
        """The lease periods that dkv has granted to the holders of the registers' locks, for the check that none
        overlap.
        """

    def get(self, key: str) -> Version:
        return self._registers.get(key, ABSENT)

    def put(self, key: str, value: str | None) -> Version:
        """Set a register, or delete it if ``value`` is None. Returns the new version."""
        self._registers[key] = ABSENT if value is None else Version(value, next(self._tokens))
        return self._registers[key]


class LockClient(DkvClient):
    """An ``interfaces.Client`` that changes in-memory registers while it holds a dkv lock."""

    def __init__(self, registers: FencedRegisters, addresses: Any, timeout_s: float, *rest: Any) -> None:
        super().__init__(addresses, timeout_s, *rest)
        self._registers = registers
        self._timeout_s = timeout_s

    async def read(self, key: str) -> Version:
        return self._registers.get(key)

    async def write(self, key: str, value: str) -> Version:
        _, written = await self._change(key, value, None)
        return written

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        _, written = await self._change(key, value, expected.token)
        return written

    async def delete(self, key: str) -> bool | None:
        seen, _ = await self._change(key, None, None)
        return seen.value is not None

    async def _change(self, key: str, value: str | None, token: int | None) -> tuple[Version, Version]:
        """Change a register while holding its lock, and return the old and the new version.

        The register is in local memory. So it is always known whether it was changed, even if releasing the lock fails.
        """
        done: tuple[Version, Version] | None = None
        try:
            async with self._holding(f"lock-{sum(key.encode()) % LOCKS}") as check:
                seen = self._registers.get(key)
                await asyncio.sleep(WORK_S)
                check()
                if token is not None and token != seen.token:
                    raise Mismatch("LOCK_MISMATCH", self.node)
                done = seen, self._registers.put(key, value)
        except TimeoutError as error:
            if done is None:
                raise NotApplied("TIMEOUT", self.node) from error
        except DkvError as error:
            if done is None:
                code = error.code if isinstance(error, LockLost) else as_outcome(error, self.node).code
                raise NotApplied(code, self.node) from error
        assert done is not None, "a change neither succeeded nor failed"
        return done

    @asynccontextmanager
    async def _holding(self, name: str) -> AsyncIterator[Callable[[], None]]:
        """Hold the lock ``name`` within the block, and record the lease period that dkv has granted.

        It yields a function that raises an error if the lock is no longer held.
        """
        holder = locks.random_id()
        sent_s = locks.now()
        leases = self._registers.leases
        async with (
            asyncio.timeout(self._timeout_s),
            self._client.lock(name, ttl=TTL_S, timeout=self._timeout_s) as lock,
        ):
            leases.grant(Lease(name, holder, lock.token, sent_s, locks.now(), lock.held_until))
            try:
                yield lock.check
            finally:
                leases.release(name, holder)
