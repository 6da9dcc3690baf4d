"""Registers in the testbed's own memory, which nothing but a lock protects: what locks promise, in terms of a register.

A change looks at its register, stands still for a moment, and then writes by what it saw, all of it under the lock of
that name. As long as one client at a time holds the lock, every history has an order. If two held it at once, one would
write over what it has not seen, and no order explains that.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

from dkv.client import DkvError, LockLost
from dkv_harness.system import Mismatch, NotApplied, Version
from dkv_harness.systems.dkv_client import DkvClient, as_outcome

TTL_S = 1.0
"""About an election: some holders lose their lock."""

WORK_S = 0.005
"""Between a look and the change."""

ABSENT = Version(None, 0)


class FencedRegisters:
    """The registers of one run."""

    def __init__(self) -> None:
        self._registers: dict[str, Version] = {}
        self._tokens = count(1)

    def get(self, key: str) -> Version:
        return self._registers.get(key, ABSENT)

    def put(self, key: str, value: str | None) -> Version:
        """None: nothing is there any more."""
        self._registers[key] = ABSENT if value is None else Version(value, next(self._tokens))
        return self._registers[key]


class LockClient(DkvClient):
    """See ``system.Client``."""

    def __init__(self, registers: FencedRegisters, addresses: Any, timeout_s: float, *rest: Any) -> None:
        super().__init__(addresses, timeout_s, *rest)
        self._registers, self._timeout_s = registers, timeout_s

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
        """What was there, and what is. Whatever becomes of the lock afterwards, the change was made, or it was not."""
        done: tuple[Version, Version] | None = None
        try:
            async with (
                asyncio.timeout(self._timeout_s),
                self._client.lock(f"of {key}", ttl=TTL_S, timeout=self._timeout_s) as lock,
            ):
                seen = self._registers.get(key)
                await asyncio.sleep(WORK_S)
                lock.check()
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
        assert done is not None, "a change that neither was made nor failed"
        return done
