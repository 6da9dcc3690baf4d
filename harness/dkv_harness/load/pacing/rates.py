"""Decides the request rate over time: that of ``--dkv-rate``, or the steps of ``--dkv-find-limit``.

It runs at the Locust master, or in the only process.
"""

import math
import time
from collections.abc import Callable, Mapping

from gevent import sleep
from locust.env import Environment
from locust.runners import STATE_RUNNING

from dkv_harness.load.counters.window import Window
from dkv_harness.load.pacing import choices
from dkv_harness.load.pacing.mix import by_weight
from dkv_harness.load.patches import runners
from dkv_harness.load.patches.runners import runner_of

SHARE_S = 0.02
"""How often the rate is redistributed among the Locust processes that can send at that moment."""
READY_S = 60.0
"""The timeout for the first user to become ready. The TLS handshakes of a thousand users take half as long."""
MIX_S = 0.25
"""How often the users of each class are counted. Counting is slow, since it visits every user."""

Offer = Callable[[float, Mapping[str, float]], bool]
"""Takes a rate and the number of users of each class, and makes the load generators send at that rate. Repeating a call
changes nothing. Returns whether any process is ready to send.
"""


class Rates:
    """Changes the request rate over time. Its methods block, so call them in a greenlet that is killed at the end.

    ``window`` returns the ``Window`` in which the due requests are counted. They are counted here, because a worker
    that has died cannot report what it failed to send.
    """

    def __init__(self, environment: Environment, offer: Offer, window: Callable[[], Window]) -> None:
        self._environment = environment
        self._offer = offer
        self._window = window
        self._users: dict[str, float] = {}
        self._counted_s = -math.inf

    def wait_until_ready(self) -> bool:
        """Return True when some process has users that can send, or False after READY_S."""
        for _ in range(round(READY_S / SHARE_S)):
            sleep(SHARE_S)  # Let newly spawned users start connecting before readiness is checked.
            if self._offer(0, {}):
                return True
        return False

    def follow(self, rate_at: Callable[[float], float | None]) -> None:
        """Keep offering the rate ``rate_at(time.monotonic())``, and return when that is None."""
        now_s = time.monotonic()
        while (rate_per_s := rate_at(now_s)) is not None:
            self._offer(rate_per_s, self.mix(now_s))  # repeated, since workers may come or go
            sleep(SHARE_S)
            before_s, now_s = now_s, time.monotonic()
            self._window().due += rate_per_s * (now_s - before_s)

    def hold(self, rate_per_s: float, seconds: float) -> None:
        """Offer one rate for a while."""
        until_s = time.monotonic() + seconds
        self.follow(lambda now_s: rate_per_s if now_s < until_s else None)

    def mix(self, now_s: float) -> dict[str, float]:
        """Return the number of users of each paced class, which may be fractional.

        These numbers determine each class's share of the requests.
        """
        if now_s - self._counted_s >= MIX_S:
            runner = runner_of(self._environment)
            counts = runner.target_user_classes_count
            if runner.state != STATE_RUNNING:
                counts = getattr(runner, "reported_user_classes_count", None) or runner.user_classes_count
            paced = choices.paced(self._environment)
            chosen = runners.chosen_classes(self._environment)
            weights = {user.__name__: user.weight for user in choices.addable(self._environment) if user in chosen}
            self._users = by_weight({user.__name__: counts.get(user.__name__, 0) for user in paced}, weights)
            self._counted_s = now_s
        return self._users
