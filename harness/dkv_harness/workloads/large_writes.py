"""Bursts of writes that a fault sends to one node, to make its log grow quickly. They are not part of the plan."""

import asyncio
from collections.abc import Callable

from dkv_harness.interfaces import Client, NotApplied, Unknown

KEY = "pressure"
TIMEOUT_S = 0.3
"""The timeout of each write. It usually expires, because the node cannot commit."""
APART_S = 0.02
"""The interval between two writes, so that each becomes a log entry of its own."""


async def press(client: Callable[[float], Client], writes: int, size_bytes: int) -> None:
    """Send ``writes`` writes of ``size_bytes`` each to one node. ``client(timeout_s)`` makes a client of that node.

    The writes are not recorded in the history and need not succeed: usually the node is cut off, or about to be. No
    client of a plan uses their key.
    """

    async def write(number: int) -> None:
        await asyncio.sleep(number * APART_S)
        one = client(TIMEOUT_S)
        try:
            await one.write(KEY, f"{number}".ljust(size_bytes, "."))
        except NotApplied, Unknown:
            pass  # Expected if the node is cut off.
        finally:
            await one.close()

    async with asyncio.TaskGroup() as group:
        for number in range(writes):
            group.create_task(write(number))
