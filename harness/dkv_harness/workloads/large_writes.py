"""Large writes to one node, in addition to the plan's operations, which make its log grow quickly."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dkv_harness.system import Client, NotApplied, Unknown

KEY = "pressure"
TIMEOUT_S = 0.3
"""The timeout of one such write, which is expected to expire."""
APART_S = 0.02
"""The interval between two such writes, so that each becomes a log entry of its own."""


async def press(client: Callable[[float], Client], writes: int, size_bytes: int) -> None:
    """Send ``writes`` writes of ``size_bytes`` each to one node. ``client`` takes a timeout and makes its client.

    The writes are not recorded in the history and need not succeed: the node is cut off, or about to be. No client of a
    plan uses their key.
    """

    async def write(number: int) -> None:
        await asyncio.sleep(number * APART_S)
        one = client(TIMEOUT_S)
        try:
            await one.write(KEY, f"{number}".ljust(size_bytes, "."))
        except (NotApplied, Unknown):
            pass  # Expected, since the node is cut off.
        finally:
            await one.close()

    async with asyncio.TaskGroup() as group:
        for number in range(writes):
            group.create_task(write(number))
