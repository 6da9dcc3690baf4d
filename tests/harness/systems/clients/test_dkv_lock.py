"""Registers that a lock protects, over locks that hold or do not."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest
from dkv_harness.interfaces import Mismatch, NotApplied, Version
from dkv_harness.systems.clients.dkv_lock import FencedRegisters, LockClient

from dkv.client import Locked, LockLost

pytestmark = pytest.mark.asyncio


class FakeClient:
    """``holds``: whether its locks keep anybody out. ``lost``: whether the holder loses them."""

    tokens = count(1)
    held_until = float("inf")

    def __init__(self, lock=None, lost=False, refuses=False):
        self.guard, self.lost, self.refuses = lock, lost, refuses

    @asynccontextmanager
    async def lock(self, name, *, ttl, timeout):
        if self.refuses:
            raise Locked("taken")
        self.token = next(self.tokens)
        if self.guard is not None:
            async with self.guard:
                yield self
        else:
            yield self

    def check(self):
        if self.lost:
            raise LockLost("late")


def client(registers, **more):
    made = LockClient(registers, ["127.0.0.1:1"], 5.0, str)
    made._client = FakeClient(**more)
    return made


async def test_a_lock_protected_register_supports_read_write_cas_and_delete():
    one = client(FencedRegisters())
    assert await one.read("k") == Version(None, 0)
    first = await one.write("k", "a")
    assert await one.cas("k", first, "b") == Version("b", 2)
    with pytest.raises(Mismatch):
        await one.cas("k", first, "c")
    assert [await one.delete("k") for _ in range(2)] == [True, False]


@pytest.mark.parametrize("holds", [True, False])
async def test_two_simultaneous_lock_holders_are_detected_as_a_violation(holds):
    registers, guard = FencedRegisters(), asyncio.Lock() if holds else None
    first = registers.put("k", "a")
    both = [client(registers, lock=guard).cas("k", first, value) for value in "bc"]
    outcomes = await asyncio.gather(*both, return_exceptions=True)
    assert sum(isinstance(each, Version) for each in outcomes) == (1 if holds else 2)
    assert registers.leases.check(()).validity == ("valid" if holds else "invalid")


async def test_a_write_is_not_applied_if_the_lock_is_lost_or_refused():
    registers = FencedRegisters()
    for more in ({"lost": True}, {"refuses": True}):
        with pytest.raises(NotApplied):
            await client(registers, **more).write("k", "a")
    assert registers.get("k") == Version(None, 0)
