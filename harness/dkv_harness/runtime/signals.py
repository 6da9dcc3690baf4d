"""Makes SIGTERM and SIGHUP end a command as Ctrl-C does: with a KeyboardInterrupt, after an orderly shutdown.

A signal handler must not raise while an event loop runs, because the loop would just log the exception and continue. So
the handler cancels the loop's main task, and ``run`` raises KeyboardInterrupt afterwards. asyncio does the same for
Ctrl-C, but not in a shell's background job, where SIGINT is ignored.
"""

import signal
import sys
import time
from collections.abc import Callable, Coroutine
from types import FrameType, TracebackType
from typing import Any
lazy import asyncio

ECHO_S = 1.0
"""A signal this soon after the previous one is ignored, because `timeout` and a closing terminal each send two."""

_signalled_s: float | None = None
_cancel: Callable[[], None] | None = None
"""Cancels the main task. It is set only while ``run`` has a loop."""


def install() -> None:
    """Handle SIGTERM and SIGHUP from now on. If SIGHUP is being ignored, as under nohup, it stays ignored."""
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _interrupt)


def hide_interrupts() -> None:
    """Let an uncaught Ctrl-C end the process without a traceback. Python still ends it by SIGINT, as shells expect."""
    report = sys.excepthook

    def report_others(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if not isinstance(error, KeyboardInterrupt):
            report(kind, error, traceback)

    sys.excepthook = report_others


def _interrupt(number: int, frame: FrameType | None) -> None:
    global _signalled_s
    if _signalled_s is not None and time.monotonic() - _signalled_s < ECHO_S:
        return
    _signalled_s = time.monotonic()
    if _cancel is None:
        raise KeyboardInterrupt
    _cancel()


def run[T](work: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> T:
    """Run ``work`` on a new loop, as ``asyncio.run`` does. Raises KeyboardInterrupt if a signal ended it."""
    global _cancel
    tasks: list[asyncio.Task[Any]] = []

    async def main() -> T:
        tasks.extend(filter(None, [asyncio.current_task()]))
        # A signal came while there was no task to cancel, for example at the end of the previous ``run``.
        if _signalled_s is not None:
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
        # A signal to the process group also ends helper processes, so the error may be only a consequence of it.
        raise KeyboardInterrupt from error
    finally:
        _cancel = None
        work.close()
