"""Decides which rate is offered when: that of the flag, or the steps of a search. It runs at the master."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from gevent import sleep
from locust.runners import STATE_RUNNING

from dkv_harness.load import limit
from dkv_harness.load.limit import Step
from dkv_harness.load.requirement import Term
from dkv_harness.load.window import Window

SHARE_S = 0.02
"""The interval of polls for which generators are at work."""
SETTLE_S = 1.0
"""The start of each step of a search, which is not counted because users are added and connections opened."""
MIX_S = 0.25
"""The interval at which the users of each class are counted. A count visits every user."""

Offer = Callable[[float, Mapping[str, float]], bool]
"""Has a rate sent in the mix of these users, unless it is sent already. Returns whether any process is ready to."""


class Rates:
    """Offers rates over time. Its methods wait, and are for a greenlet that is killed when the test stops. ``window``
    gives where to count the requests that are due. They are counted here, since a worker that has died cannot tell what
    it did not send."""

    def __init__(self, environment: Any, offer: Offer, window: Callable[[], Window]) -> None:
        self._environment, self._offer, self._window = environment, offer, window
        self._users: dict[str, float] = {}
        self._counted_s = -math.inf

    def wait_until_ready(self) -> None:
        """Return when some process has users that can send."""
        sleep(SHARE_S)  # Users that have just been made begin to connect.
        while not self._offer(0, {}):
            sleep(SHARE_S)

    def follow(self, rate_at: Callable[[float], float | None]) -> None:
        """Have the rates sent that ``rate_at`` gives for ``time.monotonic()``, and return when it gives None."""
        now_s = time.monotonic()
        while (rate_per_s := rate_at(now_s)) is not None:
            self._offer(rate_per_s, self._mix(now_s))  # Workers that come or go change the shares.
            sleep(SHARE_S)
            before_s, now_s = now_s, time.monotonic()
            self._window().due += rate_per_s * (now_s - before_s)

    def _hold(self, rate_per_s: float, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        self.follow(lambda now_s: rate_per_s if now_s < until_s else None)

    def _mix(self, now_s: float) -> dict[str, float]:
        """How many users of each of our classes Locust runs; their weights while it runs none."""
        if now_s - self._counted_s >= MIX_S:
            runner = self._environment.runner
            counts = runner.target_user_classes_count
            if runner.state != STATE_RUNNING:
                counts = getattr(runner, "reported_user_classes_count", None) or runner.user_classes_count
            ours = [user for user in self._environment.user_classes if hasattr(user, "take_turn")]
            self._users = {user.__name__: counts[user.__name__] for user in ours if counts.get(user.__name__)}
            self._users = self._users or {user.__name__: user.weight for user in ours if not user.fixed_count}
            self._counted_s = now_s
        return self._users

    def search(
        self, first_per_s: int, terms: Sequence[Term], cut: Callable[[], Window], step_s: float, timeout_s: float
    ) -> Iterator[Step]:
        """Search the limit, and yield each step when it is over. ``cut`` ends a window and begins the next."""
        steps: list[Step] = []
        rate_per_s: int | None = first_per_s
        while rate_per_s is not None:
            self._hold(rate_per_s, SETTLE_S)
            cut()
            self._hold(rate_per_s, step_s)
            window = cut()
            self._offer(0, {})
            steps.append(step := limit.judged(rate_per_s, window, terms))
            yield step
            if (rate_per_s := limit.next_rate(steps)) is not None:
                sleep(limit.pause_s(step, timeout_s))
