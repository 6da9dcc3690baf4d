"""The proxy that cuts off one client."""

import asyncio
from contextlib import closing

import pytest
from dkv_harness.faults.injectors.client_proxy import ClientProxy


async def echo(reader, writer):
    with closing(writer):
        writer.write(await reader.readline())


@pytest.mark.asyncio
async def test_data_waits_until_the_cut_ends():
    async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
        proxy = ClientProxy(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        async with proxy.listening() as address:
            reader, writer = await asyncio.open_connection(*address.split(":"))
            with closing(writer):
                with proxy.cut():
                    writer.write(b"hello\n")
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(reader.read(), 0.1)
                assert await reader.read() == b"hello\n"
