"""No call of a Python client, apart from administration, hands its connection to aiohttp and so slows later calls."""

import asyncio
import inspect
from contextlib import AbstractAsyncContextManager, AbstractContextManager

import pytest

from dkv.api.lane.protocol import Lane
from dkv.client import AsyncClient, Client, Get, Set
from dkv.client.locking.locks import renew, renew_several
from tests.dkv.api.raw_requests import GENEROUS_S
from tests.dkv.api.real_store import at_latest_level

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("start_edge", [True], indirect=True, ids=["lane"])]

ADMINISTRATION = {
    *("status", "nodes", "leader", "hashkv", "leave", "remove", "transfer", "unlock"),
    *("shards", "set_shards", "move_slots", "move_replica", "transfer_group"),
    *("changes", "undo", "keep_history", "stop_history", "purge_history", "history_rules"),
    *("create_token", "update_token", "revoke_token", "tokens"),
}
WITHOUT_REQUESTS = {"close", "from_env"}

CALLS = {
    "get": [lambda client: client.get("a"), lambda client: client.get("bytes", "strong")],
    "get_row": [lambda client: client.get_row("a", meta=True)],
    "scan": [lambda client: client.scan(), lambda client: client.scan(snapshot=True, page_size=1)],
    "keys": [lambda client: client.keys(delimiter="/")],
    "count": [lambda client: client.count()],
    "wait": [lambda client: client.wait("a")],
    "set": [lambda client: client.set("new", b"\xff", cas=0, ttl=60)],
    "incr": [lambda client: client.incr("a")],
    "renew": [lambda client: client.renew("a", 60)],
    "delete": [lambda client: client.delete("a")],
    "delete_prefix": [lambda client: client.delete_prefix("a")],
    "batch": [lambda client: client.batch([Get("a")]), lambda client: client.batch([Set("a", "2")], atomic=False)],
    "txn": [
        lambda client: client.txn().then(Get("a")).commit(),
        lambda client: client.txn().then(Set("a", "2")).commit(),
    ],
    "watch": [lambda client: client.watch()],
    "mirror": [lambda client: client.mirror()],
    "lock": [
        lambda client: client.lock("l", ttl=60),
        lambda client: client.lock("l", timeout=0),
        lambda client: client._ask(renew_several([renew("l", "me", 60, 1)]), GENEROUS_S),
    ],
    "locks": [lambda client: client.locks()],
    "lock_state": [lambda client: client.lock_state("l")],
    "election": [lambda client: client.election("e").campaign(), lambda client: client.election("e").leader()],
    "ephemeral": [lambda client: client.ephemeral("e", "v")],
}


def use(result):
    """Enter a block, or read a scan."""
    if hasattr(result, "folders"):
        list(result)
    elif isinstance(result, AbstractContextManager):
        with result:
            pass


async def use_async(result):
    if hasattr(result, "folders"):
        _ = [item async for item in result]
    elif isinstance(result, AbstractAsyncContextManager):
        async with result:
            pass
    else:
        await result


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_every_public_client_method_is_classified_in_this_file(start_edge, kind):
    methods = {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}
    assert methods == CALLS.keys() | ADMINISTRATION | WITHOUT_REQUESTS


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("method", CALLS)
async def test_client_calls_never_hand_the_connection_over_to_the_slower_aiohttp_server(
    start_edge, inside, monkeypatch, kind, method
):
    def note_hand_over(lane, first):
        handed_over.append(first + lane._buffer[lane._at :])
        become_full(lane, first)

    def call_blocking(address):
        with Client(address, GENEROUS_S, session=True) as client:
            for call in CALLS[method]:
                use(call(client))

    handed_over = []
    become_full = Lane._become_full
    async with start_edge(await at_latest_level(inside)) as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        await edge.ask("PUT", "/v1/kv/bytes?raw", b"\xff", Content_Type="application/octet-stream")
        monkeypatch.setattr(Lane, "_become_full", note_hand_over)
        if kind is Client:
            await asyncio.to_thread(call_blocking, edge.rest)
        else:
            async with AsyncClient(edge.rest, GENEROUS_S, session=True) as client:
                for call in CALLS[method]:
                    await use_async(call(client))
    assert [request for request in handed_over if b"Connection: close" not in request] == []
