"""SIGTERM and SIGHUP end a verb as Ctrl-C does: by a KeyboardInterrupt, after everything was stopped in order.

A handler must not raise while an event loop runs, because the loop would log the exception as that of a callback and
go on. So the handler cancels the loop's main task, and ``run`` raises afterwards. asyncio does the same for Ctrl-C,
but not in a shell's background, where SIGINT is ignored.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")

ECHO_S = 1.0
"""A signal within this time of the last one is ignored: `timeout` and a closing terminal each send two."""

_signalled_s: float | None = None
_cancel: Callable[[], None] | None = None
"""Cancels the main task. It is set only while ``run`` has a loop."""


def install() -> None:
    """Handle both signals from now on. A SIGHUP that is ignored, as under nohup, stays ignored."""
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _interrupt)


def _interrupt(number: int, frame: FrameType | None) -> None:
    global _signalled_s
    if _signalled_s is not None and time.monotonic() - _signalled_s < ECHO_S:
        return
    _signalled_s = time.monotonic()
    if _cancel is None:
        raise KeyboardInterrupt
    _cancel()


def run(work: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> T:
    """Run ``work`` on a new loop, as ``asyncio.run`` does. Raises KeyboardInterrupt if a signal ended it."""
    global _cancel
    tasks: list[asyncio.Task[Any]] = []

    async def main() -> T:
        tasks.extend(filter(None, [asyncio.current_task()]))
        if _signalled_s is not None:  # It came when no task could be cancelled, as at the end of the run before.
            raise asyncio.CancelledError
        return await work

    def cancel() -> None:
        for task in tasks:
            if not task.done():
                task.get_loop().call_soon_threadsafe(task.cancel)

    _cancel = cancel
    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            return runner.run(main())
    except BaseException as error:
        if _signalled_s is None:
            raise
        # A signal to the process group ends helper processes too, and their end may be what the work raised.
        raise KeyboardInterrupt from error
    finally:
        _cancel = None
        work.close()
