"""Frees the memory of removed rows a little at a time, so that the event loop does not stall.

Python takes memory from the system in arenas of 1 MiB, and returns an arena when nothing in it is used any more. Rows
are spread over all arenas. So when many rows are removed, the last few hundred free nearly all of the memory, and
dropping these together stalls the loop: 130 MB took 22 ms. ``DeferredFree`` therefore holds on to the most recently
removed rows, and drops a few of them in each turn (a pass of the node's Raft work).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

HELD_MAX: Final = 8192
"""The most objects that are held; a row is two, its key and its record. With a gigabyte of rows that is eight per
arena, so nearly every arena is kept alive by one.
"""

DROPPED_MAX: Final = 64
"""The most objects dropped in one step. If each is the last one in its arena, that takes some 10 ms."""

SLOW_LISTS: Final = 4
"""``emptied()`` frees a whole list in each step, except for the last SLOW_LISTS lists, which it frees a few items at a
time. A list has a few thousand keys or records, so together these have about ``HELD_MAX`` objects.
"""


class DeferredFree:
    """Holds the last rows of a mass removal until they are dropped. They are not part of the replicated state."""

    __slots__ = ("_held",)

    def __init__(self) -> None:
        # Keys and records are not paired in tuples. The tuples would be allocated in the arenas that are to be
        # returned, and would keep them alive, because Python holds on to freed tuples for reuse.
        self._held: deque[str | bytes] = deque(maxlen=HELD_MAX)

    def keep(self, key: str, record: bytes) -> None:
        """Hold a removed row. If too many are held, the oldest is dropped."""
        self._held.append(key)
        self._held.append(record)

    def drop(self) -> bool:
        """Drop a few objects, and return whether none is left."""
        held = self._held
        if held:
            for _ in range(min(DROPPED_MAX, len(held))):
                held.popleft()
        return not held


def emptied(lists: list[list[Any]]) -> Iterator[None]:
    """Empty ``lists`` in steps: one list in each step, and the last few lists a few items at a time."""
    while lists:
        last = lists.pop()
        while len(lists) < SLOW_LISTS and len(last) > DROPPED_MAX:
            del last[-DROPPED_MAX:]
            yield
        del last
        yield
