"""A script's blocking client never blocks the testbed's event loop."""

import asyncio

import pytest
from dkv_harness.workloads.owners.scripts.either_client import EitherClient

from dkv.client import Client, DkvError


@pytest.mark.asyncio
async def test_the_event_loop_keeps_running_while_a_blocking_watch_connects():
    connected = asyncio.Event()

    def hang_up(reader, writer):
        connected.set()
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        client = EitherClient(Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        with pytest.raises(DkvError):
            async with client.watching(key="k", timeout=0.2):
                pass
        assert connected.is_set(), "the server, which shares the loop, did not run before the watch gave up"
        await client.close()
