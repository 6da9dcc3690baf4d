"""Detects the initial ramp-up of a test's users, the only period that ``--reset-stats`` should discard. Pure.

With that flag, Locust itself resets its statistics after every change in the number of users. A final ramp-down would
then discard everything that was measured at the peak.
"""

import math
from collections.abc import Sequence

from dkv_harness.load.pacing.stages import Stage

HOLD_S = 2.5
"""The initial ramp-up counts as over once the number of users has stayed the same for this long.

This rule is used only if the ramp's stages are unknown. Locust polls a load shape once per second.
"""


class Rise:
    """Tracks the initial ramp-up of users, which ends at the first peak or when the number of users first falls.

    ``stages`` are those of ``--dkv-ramp``, if it was given.
    """

    def __init__(self, stages: Sequence[Stage] = ()) -> None:
        self._users = 0
        self._is_over = False
        self._top = _first_top(stages) if stages else math.inf

    def continues_to(self, users: int) -> bool:
        """Record that ``users`` users are running now, and return whether that is a step of the initial ramp-up."""
        is_step = not self._is_over and users > self._users
        self._is_over |= users < self._users or users >= self._top
        self._users = users
        return is_step

    def held(self, users: int) -> None:
        """Record that the number of users has stayed at ``users`` for HOLD_S, which ends the initial ramp-up.

        It has no effect if the ramp's stages are known, because a slow ramp may stay at one level while it still rises.
        """
        self._is_over |= users == self._users and math.isinf(self._top)


def _first_top(stages: Sequence[Stage]) -> int:
    top = 0
    for stage in stages:
        if top and stage.level <= top:
            break
        top = stage.level
    return top
