"""Under uvloop, a connection that is reset in the middle of an exchange ends that exchange and nothing else."""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import closing

import pytest
import uvloop

from dkv.gossip.agent.reception import Reception
from dkv.gossip.agent.streams import Listening
from dkv.gossip.agent.views import Tally
from dkv.gossip.wire.messages import ErrorReply
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.streams import encode_stream


class ResettingLinks:
    """A slow link, on which the connection is reset while the answer waits."""

    def __init__(self, reset: Callable[[], Awaitable[None]]) -> None:
        self._reset = reset

    def sender_of(self, request, source):
        return "n2"

    async def pass_in(self, name, size_bytes):
        pass

    async def pass_out(self, name, size_bytes):
        await self._reset()


@pytest.mark.parametrize("when", ["before its task runs", "before the answer"])
def test_a_reset_is_counted_as_a_lost_connection(when: str) -> None:
    tally, message = Tally(), ErrorReply(error="any message")

    async def serve(server: socket.socket, client: socket.socket) -> None:
        async def reset() -> None:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            (writer,) = listening._writers
            with pytest.raises(ConnectionResetError):
                await writer.wait_closed()

        spawned = asyncio.Queue()
        parts = Reception(tally), tally, lambda *_: message, Envelope, bytes, print, spawned.put_nowait
        with closing(Listening(*parts, 30, ResettingLinks(reset))) as listening:
            await listening.open(server)
            exchange = await spawned.get()
            if when == "before its task runs":
                await reset()
            else:
                client.sendall(encode_stream(message, Envelope(), dialling=True, nonce=b""))
            await exchange

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        uvloop.run(asyncio.wait_for(serve(server, client), 60))
    assert tally.refused == {"connection": 1}
