"""Compiled coroutines can be cancelled while warnings are errors, as they are in this suite.

Without the correction in ``dkv/build.py``, Python raises a ``DeprecationWarning`` instead.
"""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from dkv_harness.runtime.awake_clock import AwakeClock
from dkv_harness.systems.clients.dkv_client import DkvClient

from dkv.client import AsyncClient

pytestmark = pytest.mark.asyncio

TIMEOUT_S = 60


@asynccontextmanager
async def silent_node():
    """Yield the address of a node that never answers, and an event that is set at its first request."""
    is_asked = asyncio.Event()
    handlers = []

    async def serve(reader, writer):
        handlers.append(asyncio.current_task())
        with closing(writer):
            while await reader.read(1000):
                is_asked.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", is_asked
        await asyncio.gather(*handlers)


async def assert_cancellable(coroutine, until_it_waits):
    task = asyncio.create_task(coroutine)
    await asyncio.wait_for(until_it_waits, TIMEOUT_S)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_call_of_the_async_client_can_be_cancelled():
    async with silent_node() as (address, is_asked), AsyncClient([address], timeout=TIMEOUT_S) as client:
        await assert_cancellable(client.get("k"), is_asked.wait())


async def test_a_call_of_the_testbeds_client_can_be_cancelled():
    async with silent_node() as (address, is_asked):
        client = DkvClient([address], TIMEOUT_S, str)
        try:
            await assert_cancellable(client.read("k"), is_asked.wait())
        finally:
            await client.close()


async def test_the_background_task_of_the_testbeds_clock_can_be_cancelled():
    clock = AwakeClock()
    clock.lost_s = 1.0

    async def until_beating():
        while clock.lost_s:  # noqa: ASYNC110 - the caller bounds it
            await asyncio.sleep(0)

    await assert_cancellable(clock.beat(), until_beating())


class ThrowRecorder:
    """An awaitable that never ends, and records the arguments of ``throw``."""

    arguments = None

    def __await__(self):
        return self

    def __next__(self):
        return None

    def throw(self, *arguments):
        self.arguments = arguments
        raise asyncio.CancelledError


async def test_a_compiled_coroutine_forwards_a_thrown_exception_as_a_single_argument():
    awaited = ThrowRecorder()
    client = DkvClient(["127.0.0.1:1"], TIMEOUT_S, str)
    coroutine = client._do(awaited)
    coroutine.send(None)
    error = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        coroutine.throw(error)
    await client.close()
    assert awaited.arguments == (error,)
