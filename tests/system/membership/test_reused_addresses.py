"""A member's address goes to a node of another cluster, of this version or of one that checks no header."""

import asyncio
import signal

import pytest

from dkv.client import AsyncClient, Client
from tests.system.processes import PATIENCE_S, cluster, leading

pytestmark = pytest.mark.slow


def test_clients_do_not_use_a_node_of_another_cluster_that_took_over_their_leaders_address(start):
    nodes = cluster(start, 3)
    addresses, leader = [node.ready["rest"] for node in nodes], leading(nodes)

    async def use(client, tasks_client, part):
        """With enough tasks to share connections."""
        client.set(f"{part}/blocking", "v")
        await asyncio.gather(*(tasks_client.set(f"{part}/{number}", "v") for number in range(30)))
        assert await asyncio.gather(*(tasks_client.get("before/0") for _ in range(30))) == ["v"] * 30
        assert [client.get("before/0") for _ in range(9)] == ["v"] * 9

    async def story():
        with Client(addresses, timeout=PATIENCE_S) as client:
            async with AsyncClient(addresses, timeout=PATIENCE_S) as tasks_client:
                await use(client, tasks_client, "before")
                leader.end(signal.SIGKILL)
                stranger = start("other", rest=leader.ready["rest"])
                await asyncio.sleep(0.05)  # The loop notices that its connections have ended.
                await use(client, tasks_client, "after")
            assert len(list(client.keys("after/"))) == 31
        assert stranger.settled("GET", "/v1/kv").json["items"] == []

    asyncio.run(story())


def test_clients_switch_to_a_new_cluster_that_replaced_their_wiped_one(start):
    nodes = cluster(start, 2)
    addresses = [node.ready["rest"] for node in nodes]
    tasks_client = AsyncClient(addresses, timeout=PATIENCE_S)
    with Client(addresses, timeout=PATIENCE_S) as writer, Client(addresses, timeout=PATIENCE_S) as watcher:
        writer.set("k", "old")
        assert watcher.get("k") == asyncio.run(tasks_client.get("k")) == "old"
        for node in nodes:
            node.end(signal.SIGKILL)
        start("anew", rest=addresses[0])
        with watcher.watch("k") as events:
            writer.set("k", "new", cas=0)
            assert next(events).val == asyncio.run(tasks_client.get("k")) == "new"
