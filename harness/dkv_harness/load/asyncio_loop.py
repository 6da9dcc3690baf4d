"""An asyncio loop inside a Locust process, for adapters and ``AsyncClient``."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import cache
from typing import Any, TypeVar

from gevent import spawn

T = TypeVar("T")


@cache
def _loop() -> asyncio.AbstractEventLoop:
    """The one loop of this process. It runs in a greenlet, on the selector that Locust has patched."""
    loop = asyncio.SelectorEventLoop()
    spawn(loop.run_forever)
    return loop


def wait(work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` in the loop and return its result. It is cancelled if Locust ends the greenlet that waits."""
    future = asyncio.run_coroutine_threadsafe(work, _loop())
    try:
        return future.result()
    finally:
        future.cancel()
