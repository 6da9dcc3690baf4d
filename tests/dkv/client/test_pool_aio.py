"""A reply reaches the request that it belongs to, and no place of the pool is ever lost."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing

import pytest

from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Failure, Send
from dkv.client.transport import dialling_aio, pool_aio

pytestmark = pytest.mark.asyncio


class Echo:
    """Answers with the path; that of ``/late`` only when the connection brings another request."""

    def __init__(self):
        self.connections, self.is_asked = [], asyncio.Event()
        self.pool = pool_aio.Pool(None, lambda address: socket.socket(*address[:3]))

    async def serve(self, reader, writer):
        self.connections.append(asyncio.current_task())
        owed = b""
        with closing(writer):
            while data := await reader.read(1000):
                path = data.split()[1]
                owed += b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(path), path)
                self.is_asked.set()
                if path != b"/late":
                    writer.write(owed)
                    owed = b""

    def ask(self, path, timeout_s=60, node=None):
        return asyncio.create_task(self.pool.exchange(Send(node or self.address, Request("GET", path), timeout_s)))


@pytest.fixture(autouse=True)
def one_place(monkeypatch):
    monkeypatch.setattr(pool_aio, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", 60)


@asynccontextmanager
async def echoing():
    echo = Echo()
    async with await asyncio.start_server(echo.serve, "127.0.0.1", 0) as server:
        echo.address = f"localhost:{server.sockets[0].getsockname()[1]}"
        try:
            yield echo
        finally:
            await echo.pool.close()
            await asyncio.gather(*echo.connections)


async def test_tasks_reuse_one_connection_until_it_has_been_idle_too_long(monkeypatch):
    async with echoing() as echo:
        replies = await asyncio.gather(*(echo.ask(f"/{number}") for number in range(20)))
        assert [reply.body for reply in replies] == [b"/%d" % number for number in range(20)]
        assert len(echo.connections) == 1
        monkeypatch.setattr(pool_aio, "IDLE_S_MAX", -1)
        await echo.ask("/")
        assert len(echo.connections) == 2


async def test_a_late_reply_is_never_delivered_to_another_request():
    async with echoing() as echo:
        late = echo.ask("/late")
        await echo.is_asked.wait()
        late.cancel()
        assert (await echo.ask("/a")).body == b"/a"
        assert (await echo.ask("/late", 0.01)).failure is Failure.SILENT
        assert (await echo.ask("/b")).body == b"/b"


async def test_a_failure_counts_as_not_sent_only_if_the_request_was_never_written(dead_address):
    async with echoing() as echo:
        for node in (dead_address, "ä" * 100 + ":1"):
            assert (await echo.ask("/", node=node)).failure is Failure.NOT_SENT
        late = echo.ask("/late")
        await echo.is_asked.wait()
        assert (await echo.ask("/waits", 0.01)).failure is Failure.NOT_SENT
        await echo.pool.close()
        assert (await late).failure is Failure.LOST


@pytest.mark.parametrize("dial_fails", [False, True])
async def test_a_request_that_is_still_connecting_uses_another_connection_that_becomes_free(monkeypatch, dial_fails):
    monkeypatch.setattr(pool_aio, "CONNECTIONS_MAX", 2)
    async with echoing() as echo:
        await echo.ask("/")
        dial, accepted = dialling_aio.start_connection, asyncio.Event()

        async def dial_slowly(*arguments, **options):
            await accepted.wait()
            if dial_fails:
                raise TimeoutError
            return await dial(*arguments, **options)

        monkeypatch.setattr(dialling_aio, "start_connection", dial_slowly)
        first, second = echo.ask("/a"), echo.ask("/late")
        assert (await first).body == b"/a"
        accepted.set()
        await asyncio.gather(*echo.pool._connecting)
        if not dial_fails:
            assert (await echo.ask("/b")).body == b"/b"
            assert len(echo.connections) == 2
        await echo.pool.close()
        assert (await second).failure is Failure.LOST
