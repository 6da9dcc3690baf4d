"""How many idle connections a client keeps, and of which nodes."""

import asyncio
import socket
from contextlib import AsyncExitStack, closing
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from aiohttp import web
from msgspec.structs import replace

from dkv.client.kernel.probes import Probes
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Send
from dkv.client.transport import pool_aio
from dkv.client.transport.pool_sync import Pool


class FakeConnection:
    reusable, is_open = True, True

    def discard(self):
        self.is_open = False


@pytest.mark.parametrize(
    ("returned", "kept"),
    [([200], [200]), ([300], [256]), ([256, 200], [144, 144]), ([32] * 9, [32] * 9)],
)
def test_the_pool_trims_the_node_with_the_most_idle_connections_when_the_limit_is_exceeded(returned, kept):
    pool, nodes = Pool(), [[FakeConnection() for _ in range(count)] for count in returned]
    for number, connections in enumerate(nodes):
        for connection in connections:
            pool._busy.add(connection)
            pool._release(
                SimpleNamespace(connection=connection, sending=None, send=SimpleNamespace(node=number, is_long=False))
            )
    still_open = [sum(each.is_open for each in connections) for connections in nodes]
    assert still_open == kept


@pytest.mark.asyncio
@pytest.mark.parametrize("is_blocking", [True, False])
async def test_a_leader_probe_does_not_use_the_connection_of_ordinary_calls(is_blocking):
    async def tell_port(request):
        return web.json_response(request.transport.get_extra_info("peername")[1])

    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(tell_port))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        address = f"127.0.0.1:{runner.addresses[0][1]}"
        if is_blocking:
            exchange = partial(asyncio.to_thread, stack.enter_context(closing(Pool())).exchange)
        else:
            pool = pool_aio.Pool(None, lambda found: socket.socket(*found[:3]))
            stack.push_async_callback(pool.close)
            exchange = pool.exchange
        probes = Probes(Mock(known=[address], cluster_header=dict))
        probes.want_leader(0.0, None, None)
        probe = replace(probes.take()[0].send, timeout_s=60)
        call = Send(address, Request("GET", "/"), 60)
        before, probed, after = [(await exchange(send)).body for send in (call, probe, call)]
    assert before == after != probed
