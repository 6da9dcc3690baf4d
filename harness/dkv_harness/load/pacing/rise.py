"""Tells the first rise of a test's users, which is all that ``--reset-stats`` leaves out. Pure.

Locust resets whenever the number of users has changed, so a ramp's fall would drop all that was measured at its top.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from dkv_harness.load.pacing.stages import Stage

HOLD_S = 2.5
"""A level that is held for this long ends the rise, unless its stages are known. Locust asks a shape each second."""


class Rise:
    """The rise ends at its top, or with the first fall. ``stages`` are those of ``--dkv-ramp``, if it was given."""

    def __init__(self, stages: Sequence[Stage] = ()) -> None:
        self._users = 0
        self._is_over = False
        self._top = _first_top(stages) if stages else math.inf

    def continues_to(self, users: int) -> bool:
        """Note that so many users run now, and return whether that is a step of the rise."""
        is_step = not self._is_over and users > self._users
        self._is_over |= users < self._users or users >= self._top
        self._users = users
        return is_step

    def held(self, users: int) -> None:
        """Note that this number of users was not changed for HOLD_S. A slow ramp may do that within its rise."""
        self._is_over |= users == self._users and math.isinf(self._top)


def _first_top(stages: Sequence[Stage]) -> int:
    top = 0
    for stage in stages:
        if top and stage.level <= top:
            break
        top = stage.level
    return top
