"""Which rate is offered when: one for the whole test, or the steps of a search. At the master, or the only process."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from gevent import sleep

from dkv_harness.load import limit
from dkv_harness.load.limit import Step
from dkv_harness.load.requirement import Term
from dkv_harness.load.window import Window

SHARE_S = 0.02
"""Between two looks at who is at work."""
SETTLE_S = 1.0
"""Of each step of a search, not counted: users are added and connections opened."""

Offer = Callable[[float, Mapping[str, float]], bool]
"""Has a rate sent by users of these weights, unless it is sent already. Returns whether anybody is there to send."""


class Rates:
    """Its methods wait, and are for a greenlet that is killed when the test stops."""

    def __init__(self, user_classes: Sequence[Any], offer: Offer) -> None:
        ours = [user for user in user_classes if hasattr(user, "take_turn") and not user.fixed_count]
        self._weights, self._offer = {user.__name__: user.weight for user in ours}, offer

    def hold(self, rate_per_s: float, seconds: float) -> None:
        """Have the rate sent, and return after so long. Workers that come or go meanwhile change the shares."""
        while not self._offer(rate_per_s, self._weights):
            sleep(SHARE_S)
        until_s = time.monotonic() + seconds
        while (left_s := until_s - time.monotonic()) > 0:
            sleep(min(SHARE_S, left_s))
            self._offer(rate_per_s, self._weights)

    def search(
        self, first_per_s: int, terms: Sequence[Term], cut: Callable[[], Window], step_s: float, timeout_s: float
    ) -> Iterator[Step]:
        """Each step when it is over. ``cut`` ends a window and begins the next."""
        steps: list[Step] = []
        rate_per_s: int | None = first_per_s
        while rate_per_s is not None:
            self.hold(rate_per_s, SETTLE_S)
            cut()
            self.hold(rate_per_s, step_s)
            window = cut()
            self.hold(0, 0)
            steps.append(step := limit.judged(rate_per_s, window, terms))
            yield step
            if (rate_per_s := limit.next_rate(steps)) is not None:
                sleep(limit.pause_s(step, timeout_s))
