"""A script's blocking client never blocks the testbed's event loop."""

import asyncio
import gc
import threading
from contextlib import contextmanager, nullcontext

import pytest
from dkv_harness.workloads.owners.scripts import either_client
from dkv_harness.workloads.owners.scripts.either_client import EitherClient

from dkv.client import Client, DkvError, LockLost, Retry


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


@pytest.mark.asyncio
async def test_a_script_that_is_cancelled_while_it_leaves_a_lost_lock_logs_no_error():
    loop = asyncio.get_running_loop()
    logged, is_leaving, may_leave = [], asyncio.Event(), threading.Event()
    loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
    client = EitherClient(Client("127.0.0.1:1"))

    @contextmanager
    def lost_lock():
        yield
        loop.call_soon_threadsafe(is_leaving.set)
        may_leave.wait(60)
        raise LockLost("The lock was lost.")

    async def hold(block):
        async with client.entered(block):
            pass

    script = asyncio.create_task(hold(lost_lock()))
    await is_leaving.wait()
    script.cancel()
    await asyncio.wait([script])
    may_leave.set()
    await hold(nullcontext())  # The client's one thread has then left the lock.
    del script
    gc.collect()
    assert "Future exception was never retrieved" not in logged
    await client.close()


@pytest.mark.asyncio
@pytest.mark.timeout(60)
async def test_cancelling_a_script_ends_its_blocking_wait_for_a_lock():
    is_asked = asyncio.Event()

    def hang_up(reader, writer):
        is_asked.set()
        writer.close()

    async def hold():
        async with client.entered(client.api.lock("l")):
            pytest.fail("no node has granted it")

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        client = EitherClient(Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", retry=Retry(max_attempts=1)))
        script = asyncio.create_task(hold())
        await is_asked.wait()
        script.cancel()
        await asyncio.wait([script])
        assert script.cancelled()
        await client.close()


@pytest.mark.asyncio
@pytest.mark.timeout(60)
async def test_a_blocking_call_that_never_returns_keeps_neither_its_script_nor_python_from_ending(monkeypatch):
    monkeypatch.setattr(either_client, "LEAVE_S", 0.01)
    loop = asyncio.get_running_loop()
    stuck, may_return = loop.create_future(), threading.Event()
    client = EitherClient(Client("127.0.0.1:1"))

    @contextmanager
    def hanging():
        loop.call_soon_threadsafe(stuck.set_result, threading.current_thread())
        may_return.wait(60)
        yield

    async def hold():
        async with client.entered(hanging()):
            pass

    script = asyncio.create_task(hold())
    assert (await stuck).daemon
    script.cancel()
    await asyncio.wait([script])
    assert script.cancelled()
    may_return.set()
    await client.close()
