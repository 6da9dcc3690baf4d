"""A ``CallingThread`` makes the calls of a blocking client in order.

It is a daemon thread. Python waits for the threads of a ``ThreadPoolExecutor`` when it exits, so one call that never
returns would keep the testbed from exiting.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any


class CallingThread:
    """The thread starts with the first call, and ends after the last call before ``close``."""

    def __init__(self) -> None:
        self._calls = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]()
        self._thread = threading.Thread(target=self._make_calls, name="script", daemon=True)

    def submit(self, call: Callable[[], Any]) -> Future[Any]:
        if self._thread.ident is None:
            self._thread.start()
        future = Future[Any]()
        self._calls.put((call, future))
        return future

    def close(self) -> None:
        self._calls.put(None)

    def _make_calls(self) -> None:
        while (submitted := self._calls.get()) is not None:
            call, future = submitted
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:
                    future.set_exception(error)


def in_own_thread(call: Callable[[], Any]) -> Future[Any]:
    thread = CallingThread()
    future = thread.submit(call)
    thread.close()
    return future
