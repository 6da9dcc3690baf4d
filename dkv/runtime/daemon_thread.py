"""Runs a blocking request beside the thread that watches over it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def in_thread(request: Callable[[], T]) -> Future[T]:
    """Make a request in a daemon thread, so that Ctrl-C exits at once. For its name see ``tls_threads``."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(request())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="dkv-send", daemon=True).start()
    return future
