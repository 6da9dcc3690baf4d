"""Hang-ups and malformed requests at which aiohttp by itself would raise an unexpected error."""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import web

from dkv.api.connection import ContainedHandler
from dkv.runtime.tls import TlsRefused


@pytest.mark.asyncio
@pytest.mark.parametrize("cause", [None, TlsRefused("a bad record"), OSError("no route to host")])
async def test_reading_the_body_of_a_lost_connection_raises_a_reset(cause):
    seen = []

    async def handle(request):
        seen.extend(await asyncio.gather(request.content.readany(), return_exceptions=True))
        return web.Response()

    for passes in range(1, 6):
        connection = ContainedHandler(web.Server(handle), loop=asyncio.get_running_loop(), access_log=None)
        connection.connection_made(Mock())
        connection.data_received(b"PUT / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n")
        serving = connection._task_handler
        for _ in range(passes):
            await asyncio.sleep(0)
        connection.connection_lost(cause)
        await serving
    assert [type(error) for error in seen] == [ConnectionResetError] * 5


@pytest.mark.asyncio
async def test_an_http_connect_request_without_a_target_is_refused(start_edge):
    async with start_edge() as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(b"CONNECT \r\nHost: localhost\r\n\r\n")
        status_line = await reader.readline()
        writer.close()
    assert status_line.split()[1] in (b"400", b"404")
