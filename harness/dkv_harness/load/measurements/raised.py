"""Notes the exceptions in this process that Locust only logs, or does not pass on from a worker to its master.

Locust itself reports those of tasks, and from 2.47 on those of ``on_start``. It misses what is no ``Exception``, such
as ``gevent.Timeout``, and whatever comes from ``on_stop`` or from the listener of a message.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import locust
from gevent import GreenletExit
from locust import exception as control

from dkv_harness.masking import masked

USER, LISTENER = "user", "listener"
NO_ERRORS = (
    getattr(control, "StopTest", control.StopUser),  # The lowest Locust lacks it.
    *(control.StopUser, GreenletExit, KeyboardInterrupt),
    *(control.RescheduleTask, control.RescheduleTaskImmediately, control.InterruptTaskSet),
)
"""Locust's own ways to stop or reschedule a user."""
TEXT_CHARACTERS_MAX = 200
"""An exception's message may hold a whole answer. The log has all of it."""


class Raised:
    """The first exception of a USER and the first of a LISTENER that no verdict has yet. Later ones add nothing."""

    def __init__(self) -> None:
        self._first: dict[str, str] = {}
        self.has_taken_flag = False
        """Whether ``take`` has ever cleared the flag by which Locust would exit with 2."""

    def add(self, taken: dict[str, str]) -> None:
        """Add what ``take`` returned, also in another process."""
        self._first = taken | self._first

    def take(self) -> dict[str, str]:
        """Remove the exceptions, and return their texts by source. Locust keeps no text of an event's listener."""
        if locust.log.unhandled_greenlet_exception:
            locust.log.unhandled_greenlet_exception, self.has_taken_flag = False, True
            self.add({LISTENER: ""})
        first, self._first = self._first, {}
        return first

    def note(self, source: str, error: BaseException) -> None:
        """Note an exception. One that passes through several sources belongs to the first."""
        if not isinstance(error, NO_ERRORS):
            text = f"{type(error).__name__}: {error}".removesuffix(": ")
            self.add({vars(error).setdefault("dkv_source", source): masked(text)[:TEXT_CHARACTERS_MAX]})

    def noting(self, source: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``function``, wrapped so that an exception which leaves it is noted."""

        @wraps(function)
        def noted(*arguments: Any, **options: Any) -> Any:
            try:
                return function(*arguments, **options)
            except BaseException as error:
                self.note(source, error)
                raise

        return noted


RAISED = Raised()
"""One for the process, as Locust's classes are."""


def install() -> None:
    """Wrap Locust's methods. Call it once."""
    user: Any = locust.User
    task_set: Any = locust.TaskSet
    runner: Any = locust.runners.Runner
    start, run_tasks, register = user.start, task_set.run, runner.register_message

    @wraps(start)
    def start_noting(started: Any, group: Any) -> Any:
        started.run = RAISED.noting(USER, started.run)  # A class may have its own, as the users of pytest files do.
        return start(started, group)

    @wraps(run_tasks)
    def run_noting_on_stop(tasks: Any) -> None:
        tasks.on_stop = RAISED.noting(USER, tasks.on_stop)
        try:
            run_tasks(tasks)
        finally:
            vars(tasks).pop("on_stop", None)

    @wraps(register)
    def register_noting(runner: Any, msg_type: str, listener: Callable[..., Any], *more: Any, **options: Any) -> None:
        register(runner, msg_type, RAISED.noting(LISTENER, listener), *more, **options)

    user.start, task_set.run, runner.register_message = start_noting, run_noting_on_stop, register_noting
