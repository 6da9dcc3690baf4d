"""Counts keys in the cases that need more than one page: while slots move, or just after many keys have expired.

Such a *long count* examines the keys page by page, and writes continue between the pages. All pages are read from one
snapshot (a read view), so the count reflects a single state.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dkv.errors import Outcome, Timeout
from dkv.kv.state_machine import KeyValue

AT_ONCE_MAX: Final = 2
"""The maximum number of key counts over many pages that run at once.

Further counts wait, since each count's snapshot may take ``read_views.HELD_BYTES_MAX`` of memory. The limit is 2 and
not 1 so that a faster count can overtake a slow one. The number of waiting counts is bounded by the node's limit on
requests in flight.
"""

PAUSE_S: Final = 0.002
"""The pause after each page of a key count that takes many pages.

A write needs several iterations of the event loop. Without the pause, each of these iterations would also have to count
a page.
"""


class LongCounts:
    """Runs one node's key counts that must examine more than a page of keys."""

    def __init__(self) -> None:
        self._places = asyncio.Semaphore(AT_ONCE_MAX)

    async def count[T](
        self, prefix: str, readable: Callable[[], Awaitable[tuple[KeyValue, T]]], timeout_s: float
    ) -> tuple[int, T]:
        """Return the number of keys with ``prefix``, and the version of the state that has them. Raises ``Timeout``.

        ``readable`` waits until the state may be read, and returns it with its version.
        """
        try:
            async with asyncio.timeout(timeout_s), self._places:
                while True:
                    machine, version = await readable()
                    if (count := await _count_state(machine, prefix)) is not None:
                        return count, version
        except TimeoutError:
            raise Timeout(
                "The count timed out. Counting is slow while slots are moving or after many keys have expired, "
                "because it must then examine each key. Nothing was changed; try again, or allow more time.",
                outcome=Outcome.NOT_APPLIED,
            ) from None


async def _count_state(machine: KeyValue, prefix: str) -> int | None:
    """Count the keys with ``prefix`` in a snapshot of ``machine``. Returns None if the snapshot was dropped
    meanwhile.
    """
    total, after = machine.count_from(prefix, "")
    view = machine.open_view()
    try:
        while after is not None:
            await asyncio.sleep(PAUSE_S)
            if view.is_lost:
                return None
            count, after = machine.count_from(prefix, after, view)
            total += count
        return total
    finally:
        for _ in machine.close_view(view):
            await asyncio.sleep(0)
