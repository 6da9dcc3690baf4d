"""Takes a pause out of Locust's stop, which would count in the age of every request that is under way.

Locust logs who has asked for the stop. ``inspect`` indexes all modules for that, and holds the process for 0.1 s.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from types import FrameType
from typing import Any

import locust


class _WithoutSources:
    """Stands for ``inspect`` in Locust's runners. It names a frame's file and line, but looks up no source."""

    def __getattr__(self, name: str) -> Any:
        return getattr(inspect, name)

    def stack(self) -> list[tuple[FrameType, int]]:
        return [*traceback.walk_stack(sys._getframe(1))]

    def getframeinfo(self, frame: FrameType) -> inspect.Traceback:
        return inspect.Traceback(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name, None, None)


def install() -> None:
    """Give Locust's runners the quick form of ``inspect``."""
    runners: Any = locust.runners
    runners.inspect = _WithoutSources()
