"""Paces the requests that an application's users send through Locust's HTTP clients."""

from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any

from gevent import getcurrent
from locust.clients import HttpSession
from locust.contrib.fasthttp import FastHttpSession

from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.pacing.pacer import Pacer
from dkv_harness.load.patches.http_clients import PacedEvent


class PacedUser:
    """Makes the requests of one user's tasks wait for the schedule, which replaces the user's ``wait_time``.

    A request of the user's ``on_start`` does not wait. It is usually a login, which then ends within the warm-up, and
    neither takes the place of a task's request nor counts in the latency.
    """

    def __init__(self, user: Any, pacer: Pacer) -> None:
        self._class_name = type(user).__name__
        self._pacer = pacer
        self._has_waited = False
        user.dkv_pacing = self
        self.replace_wait_time(user)
        PacedEvent(user.client, self._wait_until_due)

    def _wait_until_due(self) -> float:
        if getcurrent() in CALLS.in_on_start:
            return perf_counter()
        self._has_waited = True
        return self._pacer.wait_until_due(self._class_name)

    def replace_wait_time(self, owner: Any) -> None:
        """``owner`` is the user, or one of its task sets."""
        owner.wait_time = partial(self._wait_time, owner.wait_time)

    def _wait_time(self, own_wait_time: Callable[[], float] | None) -> float:
        """Keep the user's own wait after a task without a paced request, which would otherwise repeat at full speed."""
        has_waited, self._has_waited = self._has_waited, False
        return 0.0 if has_waited or not own_wait_time else float(own_wait_time())


def pace(user: Any, pacer: Pacer) -> None:
    """Pace a user that is about to start, unless it has replaced Locust's client."""
    if isinstance(user.client, HttpSession | FastHttpSession):
        PacedUser(user, pacer)
