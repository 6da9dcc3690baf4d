"""How many idle connections a client keeps, and of which nodes."""

import asyncio
import socket
import threading
from contextlib import AsyncExitStack, closing
from functools import partial
from types import SimpleNamespace

import pytest
from aiohttp import web
from msgspec.structs import replace

from dkv.client.kernel.probes import probe_of
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Send
from dkv.client.transport import pool_aio
from dkv.client.transport.pool_sync import Pool
from dkv.protocol import pipelining


class FakeConnection:
    reusable, is_open = True, True

    def discard(self):
        self.is_open = False


@pytest.mark.parametrize(
    ("returned", "kept"),
    [([200], [200]), ([300], [256]), ([256, 200], [144, 144]), ([32] * 9, [32] * 9)],
)
def test_the_pool_trims_the_node_with_the_most_idle_connections_when_the_limit_is_exceeded(returned, kept):
    pool, nodes = Pool(threading.RLock()), [[FakeConnection() for _ in range(count)] for count in returned]
    for number, connections in enumerate(nodes):
        for connection in connections:
            pool._busy.add(connection)
            send = Send(str(number), Request("GET", "/"), 60)
            pool._release(SimpleNamespace(connection=connection, sending=None, send=send))
    still_open = [sum(each.is_open for each in connections) for connections in nodes]
    assert still_open == kept


@pytest.mark.asyncio
@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize(
    ("requests", "offers_pipelining", "connections"),
    [
        ("call probe call probe", True, [0, 1, 0, 1]),
        ("probe call probe call", True, [0, 0, 1, 0]),
        ("probe call probe call", False, [0, 1, 0, 1]),  # A node of 0.17, or a proxy.
        ("probe wait probe", True, [0, 1, 0]),
        ("probe pause call probe", True, [0, 1, 0]),  # A firewall may have forgotten the connection.
    ],
)
async def test_probes_keep_a_connection_of_their_own_which_a_call_takes_only_if_it_is_fast(
    is_blocking, requests, offers_pipelining, connections
):
    if is_blocking and "pause" in requests:
        pytest.skip("only the asyncio pool has a limit on idle time")
    ports = []

    async def note_port(request):
        ports.append(request.transport.get_extra_info("peername")[1])
        offer = {"Connection": "keep-alive", pipelining.HEADER: pipelining.ANNOUNCEMENT}
        return web.Response(headers=offer if offers_pipelining and pipelining.HEADER in request.headers else {})

    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(note_port))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        address = f"127.0.0.1:{runner.addresses[0][1]}"
        if is_blocking:
            exchange = partial(asyncio.to_thread, stack.enter_context(closing(Pool(threading.RLock()))).exchange)
        else:
            pool = pool_aio.Pool(None, lambda found: socket.socket(*found[:3]))
            stack.push_async_callback(pool.close)
            exchange = pool.exchange
        call = Send(address, Request("GET", "/"), 60)
        sends = {"call": call, "wait": replace(call, is_long=True), "probe": probe_of(address, "/leader", {}, 60)}
        for name in requests.split():
            if name == "pause":
                pool._nodes[address].idle_probes[-1].idle_since_s -= pool_aio.IDLE_S_MAX + 1
            else:
                await exchange(sends[name])
    assert [list(dict.fromkeys(ports)).index(port) for port in ports] == connections
