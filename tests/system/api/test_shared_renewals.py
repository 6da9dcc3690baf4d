"""On real nodes, the background renewals of many clients share log entries, and old nodes still serve them."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dkv.client import AsyncClient, Client
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow

CLIENTS = 40
TTL_S = 7.5
"""The shortest that allows the longest delay."""


def record_renewals(monkeypatch):
    """Returns a list that gets the log index of each renewal that a node has delayed."""
    indexes = []
    drive = Client._drive

    def recording(client, state, call, *arguments):
        done = drive(client, state, call, *arguments)
        if call.delay_s:
            indexes.append(done.index)
        return done

    monkeypatch.setattr(Client, "_drive", recording)
    return indexes


async def hold_until(address, is_done):
    """Half of the clients hold a key, and the others a lock. They begin one by one, so they renew out of step."""
    async with AsyncExitStack() as held:
        keys, locks = [], []
        for number in range(CLIENTS):
            client = await held.enter_async_context(AsyncClient(address, PATIENCE_S))
            if number % 2:
                keys.append(await held.enter_async_context(client.ephemeral(f"k{number}", "v", ttl=TTL_S)))
            else:
                locks.append(await held.enter_async_context(client.lock(f"l{number}", ttl=TTL_S)))
            await asyncio.sleep(0.02)
        revisions = [key.revision for key in keys]
        await asyncio.to_thread(eventually, is_done, True)
        assert [key.revision for key in keys] == revisions
        assert all(lock.is_held for lock in locks)


@pytest.mark.parametrize("on_follower", ["redirect", "forward"])
def test_the_renewals_of_many_clients_share_log_entries(start, monkeypatch, on_follower):
    nodes = cluster(start, 3, "--on-follower", on_follower)
    follower = next(node for node in nodes if node is not leading(nodes))
    indexes = record_renewals(monkeypatch)
    asyncio.run(hold_until(follower.ready["rest"], lambda: len(indexes) >= 2 * CLIENTS))
    assert len(set(indexes)) <= 0.6 * len(indexes), "without delays, three in four have an index of their own"


def test_nodes_of_the_last_release_serve_renewals_that_allow_a_delay(start, monkeypatch, tmp_path):
    (node,) = cluster(released(PREVIOUS, start, tmp_path), 1)
    indexes = record_renewals(monkeypatch)
    asyncio.run(hold_until(node.ready["rest"], lambda: len(indexes) >= CLIENTS))


def test_all_nodes_give_the_same_digest_of_the_members_and_a_new_member_changes_it(start):
    def digests():
        return {node.ask("GET", "/nodes").headers["X-DKV-Members"] for node in nodes}

    nodes = cluster(start, 2)
    eventually(lambda: len(digests()), 1)
    before = digests()
    start("n3", "--join", nodes[0].ready["gossip"])
    eventually(lambda: digests() & before, set())
