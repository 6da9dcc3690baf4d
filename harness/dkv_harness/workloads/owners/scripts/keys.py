"""Test scripts for the key operations that the model-based ``Owner`` test cannot check.

That test has at most one write in progress, and knows a write's revision only if the reply includes it.
"""

import asyncio
from contextlib import AsyncExitStack

from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script
from dkv_harness.workloads.owners.wire import request

CROWD = 6
CROWD_WRITES = 8
"""The number of concurrent writers in ``crowd``, and the number of writes that each makes.

With this many writers, a node always has several ReadIndex rounds (leadership checks for reads) in flight.
"""
SILENT_KEYS = 150
"""The number of keys in a transaction that asks for no results of its commands.

It is above 128, the maximum number of commands in a transaction that does return results.
"""
WAIT_S = 1.0
HEAD_START_S = 0.2


async def crowd(script: Script) -> None:
    """Check that concurrent writers read their own writes at one node, while that node is serving the others' reads."""
    node = script.shared.caller.node()

    async def write_and_read(key: str) -> None:
        with script.trying():
            for number in range(CROWD_WRITES):
                revision = await script.set(key, str(number))
                read = await script.send(request("GET", f"/v1/kv/{key}"), node)
                script.expect(Promise.READS, f"the revision of {key!r} at {node}", read.body.get("revision"), revision)

    async with asyncio.TaskGroup() as group:
        for number in range(CROWD):
            group.create_task(write_and_read(f"{script.prefix}{number}"))


async def conditional_headers(script: Script) -> None:
    """Check the conditional requests that can only be expressed with an HTTP header."""
    key = f"{script.prefix}key"
    old = await script.set(key, "same")
    new = await script.set(key, "same")
    for method, header, value, status in (
        ("GET", "If-None-Match", f'"{new}"', 304),
        ("GET", "If-None-Match", f'"{old}"', 200),
        ("GET", "If-Match", f'"{old}"', 412),
        ("DELETE", "If-Unmodified-Since", "Thu, 01 Jan 2026 00:00:00 GMT", 400),
        ("DELETE", "If-Match", "*", 200),
        ("DELETE", "If-Match", "*", 412),
    ):
        response = await script.ask(method, f"/v1/kv/{key}", headers={header: value})
        script.expect(Promise.CONDITIONS, f"the status of {method} with {header}: {value}", response.status, status)


async def silent_transaction(script: Script) -> None:
    """Check that a long transaction which asks for no results of its commands writes all its keys, and only once."""
    sets = [{"cmd": "set", "key": f"{script.prefix}{number}", "val": ""} for number in range(SILENT_KEYS)]
    txn = script.shared.caller.identified(request("POST", "/v1/txn", {"then": sets}, replies=False))
    for promise, keys in ((Promise.WRITES, SILENT_KEYS), (Promise.IDS, 0)):
        script.expect(promise, "the answer", (await script.send(txn)).body, {"succeeded": True, "replies": []})
        deletion = await script.ask("DELETE", "/v1/kv", prefix=script.prefix)
        script.expect(promise, "the number of keys that the transaction wrote", deletion.body.get("deleted"), keys)


async def brief_state(script: Script) -> None:
    """Check that a wait request sees a key that exists only for a moment.

    A node may miss the key while it catches up from a snapshot. So it is a violation only if every node misses it,
    including the leader. The check is skipped in a sharded cluster, where all nodes may miss the key while it moves
    between groups.
    """
    if script.shared.is_sharded:
        return
    script.rely_on_time()
    was_seen = await _is_brief_state_seen(script, "first") or await _is_brief_state_seen(script, "second")
    script.expect_that(Promise.WAITS, was_seen, "the waits at all nodes have twice missed a key that existed briefly")


async def _is_brief_state_seen(script: Script, name: str) -> bool:
    key = script.prefix + name
    nodes = script.shared.caller.nodes()
    wait = request("GET", f"/v1/wait/{key}", timeout=WAIT_S)

    async def read_everywhere() -> None:
        for node in nodes:
            await script.send(request("GET", f"/v1/kv/{key}"), node)

    sent_s = script.clock()
    async with AsyncExitStack() as stack:
        waits = [await stack.enter_async_context(script.beside(wait, node, WAIT_S)) for node in nodes]
        await asyncio.sleep(HEAD_START_S)
        await read_everywhere()
        await script.ask("POST", "/", [{"cmd": "set", "key": key, "val": ""}, {"cmd": "delete", "key": key}])
        await read_everywhere()
        was_applied_in_time = script.clock() < sent_s + WAIT_S - HEAD_START_S
        codes = {response.code for response in await asyncio.gather(*waits)}
    if "" in codes:
        return True
    had_begun_in_time = script.clock() < sent_s + WAIT_S + HEAD_START_S
    if codes != {"WAIT_TIMEOUT"} or not (had_begun_in_time and was_applied_in_time):
        raise Inconclusive
    return False
