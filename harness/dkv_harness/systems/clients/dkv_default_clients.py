"""Tests dkv's Python clients the way an application uses them: shared between tasks, and with default settings.

There is one shared ``AsyncClient`` and one shared blocking ``Client``. In contrast, the testbed's other clients each
have a private ``AsyncClient`` with a short timeout.

A shared client with the default timeout exercises more features. It pipelines requests, learns which nodes are slow,
asks a second node, and resends a write to a new leader. The history must be linearizable with those features too.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import partial
from operator import methodcaller
from typing import Any

from dkv.client import AsyncClient, Client, DkvError, Event
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.interfaces import Version
from dkv_harness.systems.clients.dkv_client import as_outcome
from dkv_harness.systems.clients.dkv_defects import check_result

_caller: ContextVar[DefaultClient] = ContextVar("caller")
"""The ``DefaultClient`` whose operation the current task or thread is running."""


class DefaultClients:
    """Owns the two shared clients, and makes ``DefaultClient`` objects that use one or the other, alternately.

    When the last ``DefaultClient`` is closed, both shared clients are closed.
    """

    def __init__(self, addresses: Sequence[str], name_of: Callable[[str], str], credentials: Credentials) -> None:
        self._name_of = name_of
        self.asynchronous = AsyncClient(addresses, history=self._hear, token=credentials.token, ca=credentials.ca)
        self.blocking = Client(addresses, history=self._hear, token=credentials.token, ca=credentials.ca)
        self._blocks = itertools.cycle((False, True))
        self._users = 0

    def client(self) -> DefaultClient:
        self._users += 1
        return DefaultClient(self, blocks=next(self._blocks))

    async def release(self) -> None:
        self._users -= 1
        if not self._users:
            await self.asynchronous.close()
            self.blocking.close()

    def _hear(self, event: Event) -> None:
        _caller.get().node = None if event.node is None else self._name_of(event.node)


class DefaultClient:
    """An ``interfaces.Client`` that sends its operations through one of the two shared dkv clients.

    If ``blocks`` is true, it uses the blocking ``Client``, in a dedicated thread. It avoids the event loop's default
    executor, because that has few threads and fault injection needs them.
    """

    def __init__(self, shared: DefaultClients, *, blocks: bool) -> None:
        self.node: str | None = None
        self._shared = shared
        self._thread = ThreadPoolExecutor(1, "client") if blocks else None

    async def read(self, key: str) -> Version:
        row = await self._do("get_row", key)
        return Version(None, 0) if row is None else Version(row.value, row.revision)

    async def write(self, key: str, value: str) -> Version:
        return Version(value, await self._do("set", key, value))

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return Version(value, await self._do("set", key, value, cas=expected.token))

    async def delete(self, key: str) -> bool | None:
        return bool(await self._do("delete", key))

    async def close(self) -> None:
        if self._thread is not None:
            self._thread.shutdown(wait=False)  # A cancelled call runs on until the client's timeout ends it.
        await self._shared.release()

    async def _do(self, method: str, *arguments: Any, **options: Any) -> Any:
        call = methodcaller(method, *arguments, **options)
        _caller.set(self)
        if self._thread is None:
            answer: Awaitable[Any] = call(self._shared.asynchronous)
        else:
            in_context = partial(copy_context().run, call, self._shared.blocking)
            answer = asyncio.get_running_loop().run_in_executor(self._thread, in_context)
        try:
            result = await answer
        except DkvError as error:
            raise as_outcome(error, self.node) from error
        check_result(method, result)
        return result
