"""``EitherClient`` lets one script drive dkv's blocking ``Client`` and its ``AsyncClient``."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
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

from dkv.client import AsyncClient, Client, DkvError, LockLost, WatchEvent
from dkv_harness.systems.clients.dkv_defects import check_result
from dkv_harness.workloads.owners.model.promises import ServicePromise, judged_event
from dkv_harness.workloads.owners.scripts.calling_thread import CallingThread, in_own_thread
from dkv_harness.workloads.owners.session import Session

CLIENT_TIMEOUT_S = 3.0
LEAVE_S = 2 * CLIENT_TIMEOUT_S
"""The time in which a block is left. An ephemeral key may have to finish a write before it is deleted."""

type Submit = Callable[[Callable[[], Any]], Future[Any]]


@dataclass(frozen=True, eq=False)
class OpenCall:
    """A call that has not returned yet. ``sent_s`` is by the event loop's clock.

    A call whose ``timeout_s`` is None may last until the cluster serves it, as the opening of a watch does.
    """

    what: str
    sent_s: float
    timeout_s: float | None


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
        self.open_calls: list[OpenCall] = []
        self._blocks = isinstance(api, Client)
        self._thread = CallingThread()

    async def call(self, session: Session, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call ``method``, and record the call in ``session`` for a violation's report.

        It may be a method of the client, or of an object that the client has returned, such as a lock.
        """
        return await self._noted(session, self._thread.submit, partial(method, *arguments, **options))

    async def call_beside(self, session: Session, method: Callable[..., Any], *arguments: Any) -> Any:
        """Like ``call``, but a blocking call neither waits for the others nor holds them up."""
        return await self._noted(session, in_own_thread, partial(method, *arguments))

    async def take(self, items: Any, count: int) -> list[Any]:
        """Return up to ``count`` items of a scan or a watch."""
        taken: list[Any] = []
        with self._calling(f"reading from {type(items).__name__}", count * CLIENT_TIMEOUT_S):
            if self._blocks:
                taken += await self._in_thread(lambda: [*islice(items, count)])
            else:
                while len(taken) < count and (item := await anext(items, None)) is not None:
                    taken.append(item)
        for item in taken:
            check_result("next", item)
        return taken

    async def next_event(self, watch: Any) -> WatchEvent:
        """Return the next event of a watch that has no timeout. A blocking watch waits in a thread of its own."""
        reading = asyncio.wrap_future(in_own_thread(partial(next, watch, None))) if self._blocks else anext(watch, None)
        return judged_event(ServicePromise.WATCH_CATCHES_UP, await reading)

    def watching(self, **options: Any) -> AbstractAsyncContextManager[Any]:
        """Open and enter a watch. ``Client.watch`` connects at once, so it must not be called in the event loop."""
        open_watch = partial(self.api.watch, **options)
        return self.entered(_opened_on_entry(open_watch) if self._blocks else open_watch())

    @asynccontextmanager
    async def entered(self, block: Any, timeout_s: float | None = None) -> AsyncIterator[Any]:
        """Enter the context manager of a lock, an ephemeral key or a watch, whose entry has the timeout ``timeout_s``.

        It is exited even if the task is cancelled while it is being entered.
        """
        stack = ExitStack() if self._blocks else AsyncExitStack()
        try:
            with self._calling("entering a block", timeout_s):
                handle = await self._enter(stack, block)
            yield handle
        except BaseException as error:
            await _clean_up(self._leave(stack, error))
            raise
        with self._calling("leaving a block", LEAVE_S):
            await self._leave(stack, None)

    @asynccontextmanager
    async def holding(self, lock: Any, timeout_s: float | None = None) -> AsyncIterator[Hold]:
        """Enter a lock that the script may lose on purpose. The ``LockLost`` of its exit is kept, and not raised."""
        async with AsyncExitStack() as stack:
            hold = Hold(await stack.enter_async_context(self.entered(lock, timeout_s)))
            yield hold
            hold.safe_until = hold.held.held_until
            try:
                await stack.aclose()
            except LockLost as error:
                hold.loss = error

    async def close(self) -> None:
        if isinstance(self.api, AsyncClient):
            await _clean_up(self.api.close())
        else:
            self._thread.submit(self.api.close)
        self._thread.close()

    @contextmanager
    def _calling(self, what: str, timeout_s: float | None) -> Iterator[None]:
        call = OpenCall(what, asyncio.get_running_loop().time(), timeout_s)
        self.open_calls.append(call)
        try:
            yield
        finally:
            self.open_calls.remove(call)

    async def _noted(self, session: Session, submit: Submit, call: partial[Any]) -> Any:
        sent_s = session.shared.clock()
        method = f"{call.func.__qualname__}{call.args}"
        asked = f"{method} {call.keywords or ''}"
        try:
            with self._calling(method, call.keywords.get("timeout", CLIENT_TIMEOUT_S)):
                result = await (self._cancellably(submit, call) if self._blocks else call())
        except Exception as error:
            session.note(sent_s, asked, f"raises {type(error).__name__}")
            raise
        session.note(sent_s, asked, repr(result))
        check_result(call.func.__name__, result)
        return result

    async def _cancellably(self, submit: Submit, call: Callable[[], Any]) -> Any:
        """Make a blocking call. Cancelling closes the client, which ends its waits and leaves it usable."""
        try:
            return await asyncio.wrap_future(submit(call))
        except asyncio.CancelledError:
            in_own_thread(self.api.close)
            raise

    def _enter(self, stack: ExitStack | AsyncExitStack, block: Any) -> Awaitable[Any]:
        if isinstance(stack, AsyncExitStack):
            return stack.enter_async_context(block)
        return self._cancellably(self._thread.submit, partial(stack.enter_context, block))

    def _leave(self, stack: ExitStack | AsyncExitStack, error: BaseException | None) -> Awaitable[Any]:
        """Leave a block. A blocking one is left even if the script is cancelled. Nobody awaits its error then."""
        if isinstance(stack, AsyncExitStack):
            return stack.aclose() if error is None else stack.__aexit__(type(error), error, error.__traceback__)
        leaving = self._in_thread(stack.close)
        leaving.add_done_callback(lambda done: done.exception())
        return asyncio.shield(leaving)

    def _in_thread(self, call: Callable[[], Any]) -> asyncio.Future[Any]:
        return asyncio.wrap_future(self._thread.submit(call))


async def _clean_up(step: Awaitable[Any]) -> None:
    """Await a step that must neither replace the error that has ended a script, nor keep the script from ending."""
    with suppress(DkvError, TimeoutError):
        async with asyncio.timeout(LEAVE_S):
            await step


@contextmanager
def _opened_on_entry(open_watch: Callable[[], Any]) -> Iterator[Any]:
    with open_watch() as events:
        yield events
