"""Moves the process's heap into large pages (transparent huge pages) once the store holds many keys.

A ``set`` command touches about ten places in the heap. With a million keys nearly every such access misses the TLB,
which accounts for over a tenth of the command's cost. Linux 6.1 and later moves existing memory into pages of 2 MiB on
request. The request is made in a thread, each time the keys have grown by half. Nothing happens on other systems, or
where large pages are turned off (``never``).
"""

import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger(__name__)

KEYS_MIN = 50_000
"""The number of keys at which the heap is first moved into huge pages.

That many keys take 15 MiB, and the CPU's TLB covers a smaller heap anyway. The threshold is a number of keys and not of
bytes, because huge pages do not help with a few large values. Moving the heap has a cost too: it delays the node's
other memory operations.
"""

Background = Callable[[Callable[[], object], Callable[[Any], None]], None]


class LargePages:
    """Moves the heap into huge pages, in the background, each time the number of keys has grown by 50 %.

    The callback ``move`` does the moving, and ``key_count`` returns the current number of keys. The Raft host calls
    ``follow`` regularly to check that number.
    """

    def __init__(self, key_count: Callable[[], int], background: Background, move: Callable[[], object]) -> None:
        self._key_count = key_count
        self._background = background
        self._move = move
        self._due_count = KEYS_MIN

    def follow(self) -> None:
        key_count = self._key_count()
        if key_count >= self._due_count:
            self._due_count = key_count + key_count // 2
            self._background(self._move, _moved)


def _moved(outcome: object) -> None:
    if isinstance(outcome, OSError):
        log.info("huge pages are not available (%s): with many keys a set takes somewhat longer", outcome)
    elif isinstance(outcome, BaseException):
        raise outcome
