"""Watches and locks of adapters: what their workloads find, and etcd's own."""

import asyncio
from contextlib import aclosing, closing
from pathlib import Path

import pytest
from dkv_harness.systems import Change, Node, NotApplied, Unknown, Version
from dkv_harness.systems.clients.adapted_client import AdaptedClient
from dkv_harness.systems.clients.adapted_lock import LockedRegisters
from dkv_harness.systems.clients.dkv_lock import FencedRegisters
from dkv_harness.systems.etcd import changes_of

from tests.harness.systems.memory_store import Memory, judged
from tests.harness.systems.real_nodes import one_node
from tests.harness.virtual_time import run


@pytest.mark.parametrize(
    ("workload", "bug", "told"),
    [
        ("watch", "", "nothing wrong"),
        ("watch", "resumes early", "watches: watcher 1 heard twice"),
        ("watch", "resumes late", "watches: watcher 1 did not hear"),
        ("lock", "", "nothing wrong"),
        ("lock", "grants twice", "linearizability: "),
    ],
)
@pytest.mark.slow
def test_watch_and_lock_workloads_detect_each_injected_bug_and_pass_without_one(
    workload: str, bug: str, told: str, tmp_path: Path
) -> None:
    verdict = judged(tmp_path, workload, [bug])
    assert told in verdict.sentence
    assert verdict.validity == ("invalid" if bug else "valid")


def test_a_lock_holder_does_not_write_if_the_grant_arrived_too_late_to_trust_the_lease() -> None:
    nodes, registers = [Node(1, "nowhere", 0)], FencedRegisters()
    client = LockedRegisters(registers, AdaptedClient(Memory(["answers late"]), nodes, nodes, 60.0))
    with pytest.raises(NotApplied, match="LOCK_LOST"):
        run(client.write("k", "v"))
    assert registers.get("k") == Version(None)


@pytest.mark.parametrize(
    "reply", [{"error": {"message": "EOF"}}, {"result": {"canceled": True, "compact_revision": "5"}}]
)
def test_a_watch_that_is_cancelled_by_etcd_raises_an_error(reply: dict[str, object]) -> None:
    with pytest.raises(Unknown, match="the watch ended"):
        changes_of(reply)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_the_etcd_adapter_supports_watches_and_locks_on_a_real_node(tmp_path: Path) -> None:
    async with one_node("etcd", tmp_path) as system:
        one, other, watching = [await system.adapter.connect(system.layout[0], ()) for _ in range(3)]
        with closing(one), closing(other), closing(watching):
            first, large = await one.write("k1", "a"), "b" * 200_000
            await one.write("l", "beside the prefix")
            await one.write("k2", large)
            async with aclosing(watching.watch("k", first.token)) as changes:
                assert await anext(changes) == Change("k2", large, first.token + 2)
                await one.delete("k1")
                assert await anext(changes) == Change("k1", None, first.token + 3)
            held = await one.lock("mine", 600)
            waiting = asyncio.create_task(other.lock("mine", 600))
            await one.unlock(await one.lock("another", 600))
            assert not waiting.done()
            await one.unlock(held)
            await one.unlock(held)
            assert await waiting != held
