"""Waits for a condition by polling: ``eventually`` in blocking tests, and ``until`` under asyncio.

Both call ``check`` until its result is true, or equals ``wanted`` if that is given, and return that result.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

from dkv_harness.runtime.awake_clock import AwakeDeadline

PATIENCE_S = 60.0
"""Only a failing test waits this long, so it is generous enough for a busy machine."""
PAUSE_S_MIN = 0.001
PAUSE_S_MAX = 0.05
ANY_TRUE_VALUE = sentinel("ANY_TRUE_VALUE")


def eventually(check: Callable[[], Any], wanted: Any = ANY_TRUE_VALUE) -> Any:
    for pause_s in _pauses_s():
        if _is_wanted(seen := check(), wanted):
            return seen
        time.sleep(pause_s)
    raise AssertionError(f"wanted {wanted}, still {seen!r}")


async def until(check: Callable[[], Any], wanted: Any = ANY_TRUE_VALUE) -> Any:
    """``check`` may be a coroutine function."""
    for pause_s in _pauses_s():
        seen = check()
        if inspect.iscoroutine(seen):
            seen = await seen
        if _is_wanted(seen, wanted):
            return seen
        await asyncio.sleep(pause_s)
    raise AssertionError(f"wanted {wanted}, still {seen!r}")


def _is_wanted(seen: Any, wanted: Any) -> bool:
    return bool(seen) if wanted is ANY_TRUE_VALUE else seen == wanted


def _pauses_s() -> Iterator[float]:
    """The pauses grow, so that a short wait ends promptly and a long one takes little CPU time."""
    deadline = AwakeDeadline(PATIENCE_S)
    pause_s = PAUSE_S_MIN
    while not deadline.is_over:
        yield pause_s
        pause_s = min(PAUSE_S_MAX, pause_s * 1.25)
