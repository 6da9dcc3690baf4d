"""Lets the background renewal threads run calls and callbacks in an asyncio event loop.

That is the loop in which the program acquired the lock or set the ephemeral key.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

from dkv.client.locking.on_lost import OnLost
from dkv.client.requests.calls import Call
from dkv.errors import UnknownOutcome


@dataclass(frozen=True, slots=True)
class LoopCalls:
    """A blocking callable (``renewals.Run``) that runs each call in the event loop ``loop``, using the coroutine
    ``run``.
    """

    loop: asyncio.AbstractEventLoop
    run: Callable[[Call[Any], float], Awaitable[Any]]

    def __call__(self, call: Call[Any], timeout_s: float) -> Any:
        begun: Future[asyncio.Future[Any]] = Future()
        ended: Future[Any] = Future()

        def begin() -> None:
            if begun.set_running_or_notify_cancel():
                begun.set_result(asyncio.ensure_future(self.run(call, timeout_s)))
                begun.result().add_done_callback(end)

        def end(task: asyncio.Future[Any]) -> None:
            if task.cancelled():
                ended.cancel()
            elif (error := task.exception()) is not None:
                ended.set_exception(error)
            else:
                ended.set_result(task.result())

        try:
            self.loop.call_soon_threadsafe(begin)
            return ended.result(timeout_s)
        except CancelledError, RuntimeError, TimeoutError:  # The loop is ending, closed or blocked.
            begun.cancel()  # A loop that runs again much later must not send the call.
            raise UnknownOutcome("The event loop did not complete the renewal in time.") from None

    def callback(self, on_lost: OnLost | None) -> Callable[[], None]:
        """Return a function that any thread may call to run ``on_lost`` in the loop, with the current context
        variables.
        """
        context = copy_context()

        def tell() -> None:
            if on_lost is not None:
                with suppress(RuntimeError):  # The loop is closed.
                    self.loop.call_soon_threadsafe(_start, on_lost, context=context)

        return tell


_running: set[asyncio.Future[Any]] = set()
"""Keeps the tasks that run ``on_lost`` callbacks alive. The event loop holds only weak references to tasks."""


def _start(on_lost: OnLost) -> None:
    result = on_lost()
    if inspect.isawaitable(result) and not asyncio.isfuture(result):
        task = asyncio.ensure_future(result)
        _running.add(task)
        task.add_done_callback(_on_ended)


def _on_ended(task: asyncio.Future[Any]) -> None:
    _running.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler({"message": "dkv: on_lost has failed", "exception": error})
