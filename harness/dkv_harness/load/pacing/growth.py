"""Decides how many users a fixed-rate test may add when requests are due and no user is idle. Pure.

More users help if the cluster is slow. They do harm if the load generator lacks CPU time, because starting a user costs
as much as several requests. The generator then falls further behind, which calls for yet more users.
"""

from collections.abc import Callable

ADDS_PER_TICK = 4
"""The maximum number of users that are added in one tick of the pacer.

Starting more would take all of the load generator's time until the next tick.
"""
BUSY_SHARE = 0.6
PERIOD_S = 0.1
"""Thresholds for counting the load generator as *busy*.

It is busy if it spent more than the fraction BUSY_SHARE of the last PERIOD_S running or waiting for a CPU core.
"""
BUSY_ADDS_EVERY_S = 0.02
"""A busy generator still adds a user this often, in case the cluster is slow too."""
ANSWERS_PER_S_MIN = 600
"""Below this many answers per second, even a busy load generator adds one user in each tick of the pacer.

Handling so few answers takes only about a tenth of a core. So the generator must be busy for another reason: other
programs, or the starting of users. If it added no users, a slow cluster would get less than the requested rate.
"""
DIAL_GAP_S_MIN = 0.005
DIAL_GAP_S_MAX = 0.5
"""The minimum and maximum time between adding two users that must make TLS handshakes.

The minimum is long enough for the CPU cost of the previous handshake to become measurable.
"""
STALLED_SHARE = 0.25
"""The fraction of its time that the load generator may spend on TLS handshakes while the cluster is stalled.

It is low because many users then have to connect again, to the new leader.
"""


class Growth:
    """Limits how fast one load generator process adds users.

    ``awake_s`` returns the total time for which that process has run or waited for a core.
    """

    def __init__(self, awake_s: Callable[[], float], now_s: float) -> None:
        self._awake_s = awake_s
        self._period_from_s = now_s
        self._awake_before_s = awake_s()
        self._is_busy = False
        self._next_add_s = now_s
        self._answers = 0
        self._has_few_answers = False
        self._answered_s = now_s
        """When a user's request last ended. If none has ended for PERIOD_S, the cluster counts as stalled."""

    def note_answer(self, now_s: float) -> None:
        self._answers += 1
        self._answered_s = now_s

    def follow(self, now_s: float) -> None:
        """If PERIOD_S has passed, determine whether the load generator was busy in that period, and begin the next."""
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
    """Limits how fast users are added if they make TLS handshakes within their requests, as dkv's Python client does.

    One handshake costs as much as tens of requests. Suppose that during a stall of the cluster every due request got a
    new user. The load generator would start more handshakes than it can finish, and would report its own backlog as
    part of the stall.

    So users are added one at a time, and only if the generator has been idle since it added the previous one. The other
    due requests wait for a connected user, and their latencies include that wait.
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
