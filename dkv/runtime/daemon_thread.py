"""Runs a blocking request in a daemon thread, while the calling thread monitors it."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def in_thread[T](request: Callable[[], T]) -> Future[T]:
    """Run ``request`` in a daemon thread, so that Ctrl-C exits at once. Return a future of its result.

    The module ``tls_threads`` explains the thread's name.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(request())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="dkv-send", daemon=True).start()
    return future
