"""Cancels a client's call, and waits for the cleanups that an interrupted call leaves behind."""

import asyncio
import threading
from typing import Any

import pytest


def finish_cleanups() -> None:
    for thread in threading.enumerate():
        if thread.name == "dkv-cleanup":
            thread.join(30)


async def cancel(task: asyncio.Task[Any], *, again: bool) -> None:
    """``again``: in every pass of the loop until the task has ended, as anyio's cancel scopes do."""
    task.cancel()
    while again and not task.done():
        await asyncio.sleep(0)
        task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
