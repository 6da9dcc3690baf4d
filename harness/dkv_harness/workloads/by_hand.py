"""Clients that a test calls directly, instead of running a workload. They record their operations in the history.

These are for systems other than dkv; ``recorded_client`` has the clients for dkv.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Self

from dkv_harness.errors import UsageError
from dkv_harness.history.events import EventType
from dkv_harness.interfaces import Client, Mismatch, NotApplied, Unknown
from dkv_harness.workloads.frozen_time import SteadyLoop, check_loop_clock
from dkv_harness.workloads.operations import ATTEMPTS_MAX, CONTENTION
from dkv_harness.workloads.recorded_client import SHARED
from dkv_harness.workloads.recorder import Actor, Recorder


class AsyncStoreClient:
    """An asyncio client that records its operations in the history. Any number of tasks may share it.

    Every operation may raise NotApplied, and a write may also raise Unknown.
    """

    def __init__(self, make: Callable[[], Client], recorder: Recorder) -> None:
        self._make = make
        self._recorder = recorder
        self._idle: list[tuple[Client, Actor]] = []

    async def get(self, key: str) -> str | None:
        """Return the key's value, or None if it is absent."""

        async def read(client: Client) -> str | None:
            return (await client.read(key)).value

        return await self._recorded("read", key, None, read)

    async def set(self, key: str, value: str) -> None:
        """Set the key, and return when the write is acknowledged."""
        await self._recorded("write", key, value, lambda client: client.write(key, value))

    async def cas(self, key: str, expected: str | None, value: str) -> bool:
        """Set the key to ``value`` if it has the value ``expected``. Return whether it was set."""

        async def swap(client: Client) -> None:
            for _ in range(ATTEMPTS_MAX):
                if (seen := await client.read(key)).value != expected:
                    raise Mismatch
                # The system's cas compares versions. A test may write the same value again, so after a mismatch the
                # value may still be ``expected``: read again and retry.
                with suppress(Mismatch):
                    await client.cas(key, seen, value)
                    return
            raise NotApplied(CONTENTION, client.node)

        try:
            await self._recorded("cas", key, [expected, value], swap)
        except Mismatch:
            return False
        return True

    async def delete(self, key: str) -> bool | None:
        """Delete the key. Return whether it existed, or None if the system does not report that."""
        return await self._recorded("delete", key, None, lambda client: client.delete(key))

    async def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            await self._idle.pop()[0].close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _recorded[T](self, f: str, key: str, value: Any, act: Callable[[Client], Awaitable[T]]) -> T:
        check_loop_clock()
        client, actor = self._idle.pop() if self._idle else (self._make(), self._recorder.actor())
        actor.invoke(f, key, value)
        try:
            result = await act(client)
        except BaseException as error:
            end = EventType.FAIL if isinstance(error, NotApplied) or f == "read" else EventType.INFO
            code = error.code if isinstance(error, NotApplied | Unknown) else type(error).__name__
            actor.end(end, f, key, value, client.node, code)
            raise
        finally:
            self._idle.append((client, actor))
        actor.end(EventType.OK, f, key, result if value is None else value, client.node)
        return result


class StoreClient:
    """A blocking wrapper of ``AsyncStoreClient``, for one thread without an event loop."""

    def __init__(self, client: AsyncStoreClient) -> None:
        self._client = client
        # With a factory, the runner does not replace the thread's current loop, which may be pytest-asyncio's.
        self._runner = asyncio.Runner(loop_factory=SteadyLoop)
        self._is_closed = False
        self._in_use = threading.Lock()

    def get(self, key: str) -> str | None:
        return self._run(self._client.get(key))

    def set(self, key: str, value: str) -> None:
        self._run(self._client.set(key, value))

    def cas(self, key: str, expected: str | None, value: str) -> bool:
        return self._run(self._client.cas(key, expected, value))

    def delete(self, key: str) -> bool | None:
        return self._run(self._client.delete(key))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._run(self._client.close())
            self._runner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        if not self._in_use.acquire(blocking=False):
            work.close()
            raise UsageError(SHARED)
        try:
            # The loop does not run between calls. Let it notice the connections that were closed meanwhile.
            self._runner.run(asyncio.sleep(0))
            return self._runner.run(work)
        finally:
            self._in_use.release()
