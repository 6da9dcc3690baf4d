"""Tracks the request that each Locust user of this process is waiting for.

Locust reports a request only when it has ended, and has no event for its start. So ``patches`` wraps Locust's HTTP
clients. For a user with any other client, all that is known is how long it has been within a task without reporting a
request.
"""

import math
import sys
import time
from collections.abc import Callable

import locust
from gevent import GreenletExit, getcurrent, sleep
from locust.exception import StopUser

from dkv_harness.load.counters.allowance import Allowance
from dkv_harness.load.counters.ledger import Ledger, Wait
from dkv_harness.runtime.shared_clock import CLOCK

Name = str | Callable[[], str]
ALLOWANCE_POLL_S = 0.01
ON_START_S_MAX = 2.0
"""A user that has been in ``on_start`` for less has probably only just been started."""


class Calls:
    """The calls that are under way, by their greenlets. Times are those of ``perf_counter``."""

    def __init__(self) -> None:
        self.open: dict[object, tuple[float, str, Name]] = {}
        """Maps each greenlet that is waiting for a request to the request's start time, method and name."""
        self.silent: dict[object, tuple[float, str, Name]] = {}
        """The users that are running a task with a client whose requests dkv cannot track.

        The key is the user's greenlet. The value is (the time since which the user has reported no request, the method
        of its last request, the name of its last request).
        """
        self.classes: dict[object, str] = {}
        """Maps the greenlet of each user in ``silent`` to the name of the user's class."""
        self.in_on_start: dict[object, float] = {}
        """When each user that is in its ``on_start`` began that."""
        self.answered_by: dict[object, str] = {}
        """Maps the greenlet of a dkv user to the node that answered its current request.

        The entry is set just before the user reports that request to Locust.
        """
        self.ledger = Ledger(0)
        """The ``Ledger`` that counts the requests of the current test."""
        self.allowance = Allowance()
        """How many requests this process may make in the current test."""
        self.has_stop_timeout = False
        self.user_ended_s = 0.0
        """When a user last ended, by ``shared_clock``."""

    def reported(self, method: str, name: str) -> None:
        """Note that the current greenlet has reported a request to Locust."""
        self.allowance.ended += 1
        self.open.pop(greenlet := getcurrent(), None)
        if greenlet in self.silent:
            self.silent[greenlet] = time.perf_counter(), method, name

    def wait_for_allowance(self, of_user: object) -> bool:
        """Wait until the current greenlet may begin a request, and return whether that took any time.

        Once the test is over, a waiting user sends no more. Locust kills it. With a stop timeout Locust would wait
        for it, so the user stops by itself. Only tasks are held then, which run in the user's own greenlet
        (``of_user``): requests of ``on_stop`` and of listeners pass.
        """
        if self.allowance.limit == math.inf or getcurrent() in self.open:
            return False
        is_over = self.ledger.closed_s < math.inf
        if is_over and not (self._is_allowance_used() and _runs_tasks(of_user)):
            return False
        has_waited = False
        while self._is_allowance_used() or self.ledger.is_stopping:
            if self.ledger.is_stopping and self.has_stop_timeout:
                raise GreenletExit
            sleep(ALLOWANCE_POLL_S)
            has_waited = True
        return has_waited

    def _is_allowance_used(self) -> bool:
        return self.allowance.ended + len(self.open) >= self.allowance.limit

    def user_ended(self, greenlet: object) -> None:
        self.silent.pop(greenlet, None)
        self.classes.pop(greenlet, None)
        self.user_ended_s = CLOCK.now_s()

    def silent_classes(self) -> list[tuple[str, float]]:
        """Return (class name, seconds) for each user class that has a user in ``silent``.

        The seconds are the longest time for which one of those users has been in a task without reporting a request.
        """
        now_s = time.perf_counter()
        latest_first = sorted(self.silent.items(), key=lambda item: -item[1][0])
        return [*{self.classes[greenlet]: now_s - began_s for greenlet, (began_s, _, _) in latest_first}.items()]

    def count_long_starts(self) -> int:
        """Return how many users have been in ``on_start`` for over ON_START_S_MAX."""
        now_s = time.perf_counter()
        return sum(now_s - began_s > ON_START_S_MAX for began_s in self.in_on_start.values())

    def is_cut_off(self) -> bool:
        """Whether the request that is being reported as a success was really interrupted by a kill of its greenlet.

        Locust's ``measure`` context manager reports an interrupted block as a success. A request made in ``on_stop`` is
        not interrupted, although Locust calls ``on_stop`` while it handles the ``GreenletExit`` that stops the user.
        """
        if not isinstance(error := sys.exception(), GreenletExit) or getcurrent() in self.open:
            return False
        handler = error.__traceback__
        return handler is not None and not handler.tb_frame.f_globals.get("__name__", "").startswith("locust.user")

    def close(self, error: BaseException | None = None) -> None:
        """End the current greenlet's call.

        If ``error`` is the ``GreenletExit`` with which Locust stops a user, the request is recorded as unanswered.
        """
        call = self.open.pop(getcurrent(), None)
        if call and isinstance(error, GreenletExit):
            self.ledger.abandoned.append(wait_of(call))

    def killed(self, error: GreenletExit, of_user: object) -> None:
        """End the call of a greenlet that is being killed.

        The request is recorded as unanswered only if the test is stopping or the greenlet is the user's own
        (``of_user``). A locustfile may kill other greenlets on purpose during a test.
        """
        self.close(error if self.ledger.is_stopping or getcurrent() is of_user else None)


CALLS = Calls()
"""The single instance for this process. It is global because the Locust classes that report to it are global."""


def wait_of(call: tuple[float, str, Name]) -> Wait:
    """Return a ``Wait`` that says how long a request has been waiting so far.

    ``call`` is the (start time, method, name) that ``Calls`` stores for the request.
    """
    began_s, method, name = call
    age_s = time.perf_counter() - began_s
    return Wait(CLOCK.now_s() - age_s, age_s, str(method), str(name() if callable(name) else name))


def _runs_tasks(of_user: object) -> bool:
    """Whether this is the user's greenlet, and not in ``on_stop``, which Locust calls while it handles the stop."""
    return getcurrent() is of_user and not isinstance(sys.exception(), GreenletExit | StopUser)


def speaks_http(user_class: type) -> bool:
    return issubclass(user_class, locust.HttpUser | locust.FastHttpUser)
