"""The process's memory in large pages, once there is much of it.

A set touches some ten places of a heap, and with a million keys the processor has to look up where nearly each of them
lies: a good tenth of what a set costs. Linux (6.1 and later) moves what is there into pages of 2 MiB when it is asked
to, so it is asked in a thread, each time that the state has grown by half; elsewhere nothing happens. Who has turned
large pages off (``never``) is obeyed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger(__name__)

STATE_BYTES_MIN = 4 * 1024 * 1024
"""Some 50,000 small rows, in 15 MiB of memory. Less than that the processor's own tables cover."""

Background = Callable[[Callable[[], object], Callable[[Any], None]], None]


class LargePages:
    """``follow`` after each turn. ``state_bytes``: how large the state is now."""

    def __init__(self, state_bytes: Callable[[], int], background: Background, move: Callable[[], object]) -> None:
        self._state_bytes, self._background, self._move = state_bytes, background, move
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
