"""Lets the threads that renew locks and ephemeral keys use the event loop in which those were entered."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass
from typing import Any

from dkv.client.requests.calls import Call
from dkv.errors import UnknownOutcome


@dataclass(frozen=True, slots=True)
class LoopCalls:
    """A ``renewals.Run`` that carries each call out in ``loop``, by the asynchronous ``run``."""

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
        except (CancelledError, RuntimeError, TimeoutError):  # The loop is ending, closed or blocked.
            begun.cancel()  # A loop that runs again much later must not send the call.
            raise UnknownOutcome("The event loop has not carried the renewal out in time.") from None

    def callback(self, on_lost: Callable[[], None] | None) -> Callable[[], None]:
        """Return a function for any thread, which calls ``on_lost`` in the loop."""

        def tell() -> None:
            if on_lost is not None and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(on_lost)

        return tell
