"""Decides how many users an open loop may add when requests are due and no user is idle. Pure.

More users help if the cluster is slow. If the generator is short of time they do harm: starting one costs as much as
several requests, which makes the generator later still, and calls for yet more users.
"""

from __future__ import annotations

from collections.abc import Callable

ADDS_PER_TICK = 4
"""The most users that are added at once. More would take the generator all its time until the next tick."""
BUSY_SHARE = 0.6
PERIOD_S = 0.1
"""The generator is *busy* if it ran or waited for a core for over BUSY_SHARE of the last period."""
BUSY_ADDS_EVERY_S = 0.02
"""A busy generator still adds a user this often, in case the cluster is slow too."""
ANSWERS_PER_S_MIN = 600
"""Fewer answers take about a tenth of a core, so they are not what keeps a generator busy: other programs are, or the
starts of users. It then adds a user in each tick, since a slow cluster would otherwise get less than the rate.
"""
DIAL_GAP_S_MIN = 0.005
DIAL_GAP_S_MAX = 0.5
"""The bounds of the time between two added users that dial. The lower one lets the cost of the last handshake show."""
STALLED_SHARE = 0.25
"""The share of a stall that may go to handshakes. It is low, because many users dial again, at the new leader."""


class Growth:
    """The allowance of one process. ``awake_s`` returns how long that process has run or waited for a core so far."""

    def __init__(self, awake_s: Callable[[], float], now_s: float) -> None:
        self._awake_s = awake_s
        self._period_from_s = now_s
        self._awake_before_s = awake_s()
        self._is_busy = False
        self._next_add_s = now_s
        self._answers = 0
        self._has_few_answers = False
        self._answered_s = now_s
        """When a user last came back from a request. If none has for a period, the cluster stalls."""

    def note_answer(self, now_s: float) -> None:
        self._answers += 1
        self._answered_s = now_s

    def follow(self, now_s: float) -> None:
        """Begin the next period if it is due."""
        if (period_s := now_s - self._period_from_s) >= PERIOD_S:
            awake_s = self._awake_s()
            self._is_busy = awake_s - self._awake_before_s > BUSY_SHARE * period_s
            self._has_few_answers = self._answers < ANSWERS_PER_S_MIN * period_s
            self._answers = 0
            self._period_from_s = now_s
            self._awake_before_s = awake_s

    def take(self, wanted: int, now_s: float) -> int:
        """Return how many of the wanted users may be added now."""
        if not self._is_busy or self._is_stalled(now_s):
            return min(wanted, ADDS_PER_TICK)
        if now_s < self._next_add_s and not self._has_few_answers:
            return 0
        self._next_add_s = now_s + BUSY_ADDS_EVERY_S
        return 1

    def _is_stalled(self, now_s: float) -> bool:
        return now_s - self._answered_s > PERIOD_S


class DiallingGrowth(Growth):
    """The allowance for users that make TLS handshakes within their requests, as those of dkv's Python client do.

    One handshake costs as much as tens of requests. If each request that is due in a stall got a new user, a generator
    would begin more handshakes than it can finish, and measure their queue as the stall. So it adds one user at a time,
    and only if it has had time to spare since the last one. Other due requests wait for a user that is connected, and
    their latencies include that wait.
    """

    def __init__(self, awake_s: Callable[[], float], now_s: float) -> None:
        super().__init__(awake_s, now_s)
        self._added_s = now_s
        self._awake_at_add_s = awake_s()

    def take(self, wanted: int, now_s: float) -> int:
        elapsed_s = now_s - self._added_s
        if elapsed_s < DIAL_GAP_S_MIN:
            return 0
        awake_s = self._awake_s()
        share_max = STALLED_SHARE if self._is_stalled(now_s) else BUSY_SHARE
        has_time = not self._is_busy and awake_s - self._awake_at_add_s <= share_max * elapsed_s
        if not has_time and elapsed_s < DIAL_GAP_S_MAX:
            return 0
        self._added_s = now_s
        self._awake_at_add_s = awake_s
        return 1
