"""A test script for writes that span several Raft groups. The groups apply such a write at different times."""

import asyncio

from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script

BATCHES = 4
KEYS = 4
"""The number of keys in each batch. With this many keys in random slots, a batch nearly always spans at least two Raft
groups.
"""
READERS = 3
READS_MAX = 100
"""A reader stops after this many reads, even if the writer is still waiting for a leader."""


async def atomic_visibility(script: Script) -> None:
    """Check that a batch becomes visible atomically, even across Raft groups.

    Each batch sets all keys to the next number. Once a get has returned a number, no key may be read with a lower one.
    """
    keys = [f"{script.prefix}{number}" for number in script.rng.sample(range(10**6), KEYS)]
    highest = (0, "")

    async def write() -> None:
        with script.trying():
            for number in range(1, BATCHES + 1):
                await script.ask("POST", "/", [{"cmd": "set", "key": key, "val": str(number)} for key in keys])

    async def read(writer: asyncio.Task[None]) -> None:
        nonlocal highest
        with script.trying():
            for _ in range(READS_MAX):
                if writer.done():
                    return
                seen, seen_at = highest
                key = script.rng.choice(keys)
                number = await _number_at(script, key)
                sentence = f"{key!r} had batch {number}, after a get of {seen_at!r} had returned batch {seen}"
                script.expect_that(Promise.ATOMIC_VISIBILITY, number >= seen, sentence)
                highest = max(highest, (number, key))

    async with asyncio.TaskGroup() as group:
        writer = group.create_task(write())
        for _ in range(READERS):
            group.create_task(read(writer))


async def _number_at(script: Script, key: str) -> int:
    """Return the number in a key, or 0 if the key is missing."""
    response = await script.ask("GET", f"/v1/kv/{key}")
    if response.code == "KEY_NOT_FOUND":
        return 0
    if response.code:
        script.session.count_unexpected(response)
        raise Inconclusive
    return int(response.body["val"])
