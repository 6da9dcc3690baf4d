"""``EitherClient`` lets one script drive dkv's blocking ``Client`` and its ``AsyncClient``."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from dkv.client import AsyncClient, Client, DkvError, LockLost
from dkv_harness.workloads.owners.session import Session

CALLERS_MAX = 64
"""The most threads that share a blocking client. They are started as needed."""


@dataclass
class Hold:
    """One ``with`` block of a lock. ``held`` is its handle, and the other fields are set when it is left."""

    held: Any
    safe_until: float = 0.0
    """The lock's ``held_until`` just before the block was left."""
    loss: LockLost | None = None


class EitherClient:
    """Wraps a blocking ``Client`` or an ``AsyncClient`` (``api``), so that the calls of either can be awaited.

    The calls of a blocking client run in order in one thread. So the exit of a ``with`` block can never overtake its
    entry. Only ``call_beside`` and ``next_event`` use other threads.
    """

    def __init__(self, api: Client | AsyncClient) -> None:
        self.api = api
        self._blocks = isinstance(api, Client)
        self._thread = ThreadPoolExecutor(1, "script")
        self._callers = ThreadPoolExecutor(CALLERS_MAX, "caller")

    async def call(self, session: Session, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call ``method``, and record the call in ``session`` for a violation's report.

        It may be a method of the client, or of an object that the client has returned, such as a lock.
        """
        return await self._noted(session, self._thread, partial(method, *arguments, **options))

    async def call_beside(self, session: Session, method: Callable[..., Any], *arguments: Any) -> Any:
        """Like ``call``, but a blocking call neither waits for the others nor holds them up."""
        return await self._noted(session, self._callers, partial(method, *arguments))

    async def take(self, items: Any, count: int) -> list[Any]:
        """Return up to ``count`` items of a scan or a watch."""
        if self._blocks:
            return list(await self._in_thread(lambda: [*islice(items, count)]))
        taken: list[Any] = []
        while len(taken) < count and (item := await anext(items, None)) is not None:
            taken.append(item)
        return taken

    async def next_event(self, watch: Any) -> Any:
        """Return a watch's next event, or None at its end. A blocking watch waits in a thread of its own."""
        if self._blocks:
            return await asyncio.wrap_future(self._callers.submit(next, watch, None))
        return await anext(watch, None)

    def watching(self, **options: Any) -> AbstractAsyncContextManager[Any]:
        """Open and enter a watch. ``Client.watch`` connects at once, so it must not be called in the event loop."""
        open_watch = partial(self.api.watch, **options)
        return self.entered(_opened_on_entry(open_watch) if self._blocks else open_watch())

    @asynccontextmanager
    async def entered(self, block: Any) -> AsyncIterator[Any]:
        """Enter the context manager of a lock, an ephemeral key or a watch.

        It is exited even if the task is cancelled while it is being entered.
        """
        if not self._blocks:
            async with block as handle:
                yield handle
            return
        stack = ExitStack()
        try:
            yield await self._cancellably(self._thread, partial(stack.enter_context, block))
        except BaseException:
            with suppress(LockLost):  # It must not replace the violation or cancellation that has ended the block.
                await self._leave(stack)
            raise
        await self._leave(stack)

    @asynccontextmanager
    async def holding(self, lock: Any) -> AsyncIterator[Hold]:
        """Enter a lock that the script may lose on purpose. The ``LockLost`` of its exit is kept, and not raised."""
        async with AsyncExitStack() as stack:
            hold = Hold(await stack.enter_async_context(self.entered(lock)))
            yield hold
            hold.safe_until = hold.held.held_until
            try:
                await stack.aclose()
            except LockLost as error:
                hold.loss = error

    async def close(self) -> None:
        if isinstance(self.api, AsyncClient):
            await self.api.close()
        else:
            self._thread.submit(self.api.close)
        self._thread.shutdown(wait=False)
        self._callers.shutdown(wait=False)

    async def _noted(self, session: Session, threads: ThreadPoolExecutor, call: partial[Any]) -> Any:
        sent_s = session.shared.clock()
        asked = f"{call.func.__qualname__}{call.args} {call.keywords or ''}"
        try:
            result = await (self._cancellably(threads, call) if self._blocks else call())
        except DkvError as error:
            session.note(sent_s, asked, f"raises {type(error).__name__}")
            raise
        session.note(sent_s, asked, repr(result))
        return result

    async def _cancellably(self, threads: ThreadPoolExecutor, call: Callable[[], Any]) -> Any:
        """Make a blocking call. Cancelling closes the client, which ends its waits and leaves it usable."""
        try:
            return await asyncio.wrap_future(threads.submit(call))
        except asyncio.CancelledError:
            self._callers.submit(self.api.close)
            raise

    def _leave(self, stack: ExitStack) -> asyncio.Future[Any]:
        """Leave a blocking block, even if the script is cancelled meanwhile. Nobody awaits its error then."""
        leaving = self._in_thread(stack.close)
        leaving.add_done_callback(lambda done: done.exception())
        return asyncio.shield(leaving)

    def _in_thread(self, call: Callable[[], Any]) -> asyncio.Future[Any]:
        return asyncio.wrap_future(self._thread.submit(call))


@contextmanager
def _opened_on_entry(open_watch: Callable[[], Any]) -> Iterator[Any]:
    with open_watch() as events:
        yield events
