"""Moves the process's heap into large pages (transparent huge pages) once the store holds much data.

A ``set`` command touches about ten places in the heap. With a million keys nearly every such access misses the TLB,
which accounts for over a tenth of the command's cost. Linux 6.1 and later moves existing memory into pages of 2 MiB on
request. The request is made in a thread, each time the state has grown by half. Nothing happens on other systems, or
where large pages are turned off (``never``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger(__name__)

STATE_BYTES_MIN = 4 * 1024 * 1024
"""The size of the state at which the heap is first moved. That is about 50,000 small keys, which take 15 MiB of memory.
Below that the TLB suffices.
"""

Background = Callable[[Callable[[], object], Callable[[Any], None]], None]


class LargePages:
    """Runs ``move`` in the background each time the state has grown by half.

    ``state_bytes`` returns the current size of the state. The Raft host calls ``follow`` regularly to check that size.
    """

    def __init__(self, state_bytes: Callable[[], int], background: Background, move: Callable[[], object]) -> None:
        self._state_bytes = state_bytes
        self._background = background
        self._move = move
        self._due_bytes = STATE_BYTES_MIN

    def follow(self) -> None:
        state_bytes = self._state_bytes()
        if state_bytes >= self._due_bytes:
            self._due_bytes = state_bytes + state_bytes // 2
            self._background(self._move, _moved)


def _moved(outcome: object) -> None:
    if isinstance(outcome, OSError):
        log.info("the memory stays in small pages (%s): with many keys a set takes somewhat longer", outcome)
    elif isinstance(outcome, BaseException):
        raise outcome
