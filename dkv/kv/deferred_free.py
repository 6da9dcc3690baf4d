"""``DeferredFree`` gives the memory of removed rows back a little at a time. ``rows`` hands it what was removed.

Python takes memory from the system in arenas of 1 MiB and returns one when nothing in it is used any more. Rows lie all
over the arenas. So when many rows go, the last few hundred free nearly all of the memory, and dropping these together
stalls the loop: 130 MB took 22 ms. Here the last ones wait, and a few go with each turn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

HELD_MAX: Final = 8192
"""Objects that wait, two for a row. That is eight for each arena of a gigabyte, so hardly an arena is without one."""

DROPPED_MAX: Final = 64
"""Objects dropped in a step. If each is the last one in its arena, that takes some 10 ms."""

SLOW_LISTS: Final = 4
"""How many lists of keys or records, which have a few thousand each, make about ``HELD_MAX`` objects."""


class DeferredFree:
    """The rows that were removed last, where many go at a time. They are no part of the replicated state."""

    __slots__ = ("_held",)

    def __init__(self) -> None:
        # Pairs would be made in the arenas that are to be returned, and Python keeps used pairs for later.
        self._held: deque[str | bytes] = deque(maxlen=HELD_MAX)

    def keep(self, key: str, record: bytes) -> None:
        """Hold a removed row; the oldest one goes if there are too many."""
        self._held.append(key)
        self._held.append(record)

    def drop(self) -> bool:
        """Let a few go, and tell whether nothing is left."""
        held = self._held
        if held:
            for _ in range(min(DROPPED_MAX, len(held))):
                held.popleft()
        return not held


def emptied(lists: list[list[Any]]) -> Iterator[None]:
    """Drop a list with each step, and those that go last a few items at a time."""
    while lists:
        last = lists.pop()
        while len(lists) < SLOW_LISTS and len(last) > DROPPED_MAX:
            del last[-DROPPED_MAX:]
            yield
        del last
        yield
