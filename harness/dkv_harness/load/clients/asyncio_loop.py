"""An asyncio loop inside a Locust (gevent) process, for ``AsyncClient`` and the adapters of other systems."""

import asyncio
from collections.abc import Coroutine
from functools import cache
from typing import Any

from gevent import spawn


@cache
def _loop() -> asyncio.AbstractEventLoop:
    """Return this process's loop, starting it on first use. It runs in a greenlet, on gevent's patched selector."""
    loop = asyncio.SelectorEventLoop()
    spawn(loop.run_forever)
    return loop


def wait[T](work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` in the loop and return its result. ``work`` is cancelled if Locust kills the calling greenlet."""
    future = asyncio.run_coroutine_threadsafe(work, _loop())
    try:
        return future.result()
    finally:
        future.cancel()
