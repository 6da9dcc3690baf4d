"""Frees the memory of removed rows a little at a time, so that the event loop does not stall.

Python takes memory from the system in arenas of 1 MiB, and returns an arena once it holds no live object. Rows are
spread over all arenas. So when many rows are removed, it is the last few hundred that release nearly all arenas.
Dropping those rows together stalls the event loop: releasing 130 MB took 22 ms. ``DeferredFree`` therefore keeps
references to the most recently removed rows, and drops a few of them in each iteration of the node's Raft loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

HELD_MAX: Final = 8192
"""The maximum number of removed objects whose freeing is deferred. Each row is two objects: its key and its data.

With a gigabyte of rows this is eight objects for each of Python's 1 MiB memory arenas, so nearly every arena stays
allocated until they are dropped.
"""

DROPPED_MAX: Final = 64
"""The maximum number of objects freed in one step.

A step takes about 10 ms in the worst case, in which each object is the last one in its Python memory arena.
"""

SLOW_LISTS: Final = 4
"""How many of the last lists ``emptied()`` frees a few items at a time, instead of a whole list per step.

Each list has a few thousand keys or encoded rows, so together these lists have about ``HELD_MAX`` objects.
"""


class DeferredFree:
    """Keeps references to the last rows of a bulk removal, so that their memory can be freed gradually.

    These rows are no longer part of the replicated state.
    """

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
        """Free a few of the held objects, and return True if no objects are held any more."""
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
