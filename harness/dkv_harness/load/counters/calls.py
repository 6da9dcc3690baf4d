"""Knows what each user of this process is waiting for. Locust tells of a request only when it has ended.

Locust has no event for a beginning, so ``patches`` wraps its HTTP clients. A user of another kind has a client of its
own: all that is known of such a user is how long it has been within a task without reporting a request.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import locust
from gevent import GreenletExit, getcurrent

from dkv_harness.load.counters.ledger import Ledger, Wait
from dkv_harness.runtime.shared_clock import CLOCK

Name = str | Callable[[], str]
ON_START_S_MAX = 2.0
"""A user that has been in ``on_start`` for less has probably only just been started."""


class Calls:
    """The calls that are under way, by their greenlets. Times are those of ``perf_counter``."""

    def __init__(self) -> None:
        self.open: dict[object, tuple[float, str, Name]] = {}
        """The beginning, the method and the name of each request."""
        self.silent: dict[object, tuple[float, str, Name]] = {}
        """For each user of another kind that is within a task: when its silence began, and its last request."""
        self.classes: dict[object, str] = {}
        """The name of each such user's class."""
        self.in_on_start: dict[object, float] = {}
        """When each user that is in its ``on_start`` began that."""
        self.answered_by: dict[object, str] = {}
        """The node that has answered the request which one of dkv's users is about to report."""
        self.ledger = Ledger(0)
        """That of the current test."""
        self.user_ended_s = 0.0
        """When a user last ended, by ``shared_clock``."""

    def reported(self, method: str, name: str) -> None:
        """Note that the current greenlet has reported a request to Locust."""
        self.open.pop(greenlet := getcurrent(), None)
        if greenlet in self.silent:
            self.silent[greenlet] = time.perf_counter(), method, name

    def user_ended(self, greenlet: object) -> None:
        self.silent.pop(greenlet, None)
        self.classes.pop(greenlet, None)
        self.user_ended_s = CLOCK.now_s()

    def silent_classes(self) -> list[tuple[str, float]]:
        """Return each class that has a user in ``silent``, with the longest silence."""
        now_s = time.perf_counter()
        latest_first = sorted(self.silent.items(), key=lambda item: -item[1][0])
        return [*{self.classes[greenlet]: now_s - began_s for greenlet, (began_s, _, _) in latest_first}.items()]

    def count_long_starts(self) -> int:
        """Return how many users have been in ``on_start`` for over ON_START_S_MAX."""
        now_s = time.perf_counter()
        return sum(now_s - began_s > ON_START_S_MAX for began_s in self.in_on_start.values())

    def is_cut_off(self) -> bool:
        """Whether a success is reported only because its greenlet is being killed, as by Locust's ``measure``.

        Locust's users call ``on_stop`` while they handle that same exception, and the requests there are real.
        """
        if not isinstance(error := sys.exception(), GreenletExit) or getcurrent() in self.open:
            return False
        handler = error.__traceback__
        return handler is not None and not handler.tb_frame.f_globals.get("__name__", "").startswith("locust.user")

    def close(self, error: BaseException | None = None) -> None:
        """End the current greenlet's call. If Locust has stopped the user by ``error``, the request stays open."""
        call = self.open.pop(getcurrent(), None)
        if call and isinstance(error, GreenletExit):
            self.ledger.abandoned.append(wait_of(call))

    def killed(self, error: GreenletExit, of_user: object) -> None:
        """End the call of a greenlet that is killed. During a test, a locustfile may kill its own greenlets."""
        self.close(error if self.ledger.is_stopping or getcurrent() is of_user else None)


CALLS = Calls()
"""One for the process, as Locust's classes are."""


def wait_of(call: tuple[float, str, Name]) -> Wait:
    """Return how long a call of ``Calls`` has waited by now."""
    began_s, method, name = call
    age_s = time.perf_counter() - began_s
    return Wait(CLOCK.now_s() - age_s, age_s, str(method), str(name() if callable(name) else name))


def speaks_http(user_class: type) -> bool:
    return issubclass(user_class, locust.HttpUser | locust.FastHttpUser)
