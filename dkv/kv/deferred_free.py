"""Frees the memory of removed rows a little at a time, so that the event loop does not stall.

Python takes memory from the system in arenas of 1 MiB, and returns an arena once it holds no live object. Rows are
spread over all arenas. So when many rows are removed, hardly any arena becomes empty until the last few hundred rows
are freed. Freeing those rows at once returns nearly all arenas together, which takes about 22 ms for 130 MB.

``DeferredFree`` therefore keeps references to the most recently removed rows, and drops a few of them in each iteration
of the node's Raft loop.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

HELD_MAX: Final = 8192
"""The maximum number of removed objects that are kept alive so that they can be freed gradually.

Each row is two objects: its key and its data. A gigabyte of rows fills about 1,000 of Python's 1 MiB memory arenas, so
this is eight objects per arena. That is enough to keep nearly every arena allocated until the kept objects are dropped.
"""

DROPPED_MAX: Final = 64
"""The maximum number of objects freed in one step.

A step takes about 10 ms in the worst case, in which each object is the last one in its Python memory arena.
"""

SLOW_LISTS: Final = 4
"""The number of lists, at the end of its work, that ``emptied()`` frees a few items at a time.

Before that, it frees a whole list per step. Each list has a few thousand keys or encoded rows, so these final lists
together have about ``HELD_MAX`` objects.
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
    """Free the contents of ``lists`` in small steps, yielding after each step.

    Most steps free one whole list. The last ``SLOW_LISTS`` lists are freed only a few items at a time.
    """
    while lists:
        last = lists.pop()
        while len(lists) < SLOW_LISTS and len(last) > DROPPED_MAX:
            del last[-DROPPED_MAX:]
            yield
        del last
        yield
