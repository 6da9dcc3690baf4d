"""Patches Locust to track each user's creation, its waits between tasks, and its end. Locust has no events
for these.
"""

import time
from collections.abc import Callable
from typing import Any

import locust
from gevent import getcurrent

from dkv_harness.load.counters.calls import CALLS, speaks_http
from dkv_harness.load.patches.parts import wrap
from dkv_harness.load.patches.raised import RAISED, USER

Method = Callable[..., Any]


def install(on_creation: Callable[[Any], None], before_start: Callable[[Any], None]) -> None:
    """Wrap Locust's methods. Call it once.

    ``on_creation`` gets each user just before Locust makes its HTTP client, and ``before_start`` before it runs.
    """

    def create(inner: Method, user: Any, *arguments: Any, **options: Any) -> None:
        inner(user, *arguments, **options)
        on_creation(user)

    def start(inner: Method, user: Any, group: Any) -> Any:
        before_start(user)
        return _start(inner, user, group)

    wrap(locust.User, "__init__", create)
    wrap(locust.User, "start", start)
    wrap(locust.TaskSet, "run", _run_tasks)
    wrap(locust.TaskSet, "wait", _wait)


def _start(inner: Method, user: Any, group: Any) -> Any:
    user.run = RAISED.noting(USER, user.run)  # A link would come too late for ``sys.exit``.
    is_listener = getattr(user, "is_listener", False)
    if not is_listener:
        wrap(user, "on_start", _on_start)
    greenlet = inner(user, group)
    if not speaks_http(type(user)) and not is_listener:
        name = CALLS.classes[greenlet] = type(user).__name__
        CALLS.silent[greenlet] = time.perf_counter(), "", name  # Until its first request, its class names a stall.
    greenlet.rawlink(CALLS.user_ended)
    return greenlet


def _on_start(inner: Method) -> None:
    CALLS.in_on_start[getcurrent()] = time.perf_counter()
    try:
        inner()
    finally:
        CALLS.in_on_start.pop(getcurrent(), None)


def _run_tasks(inner: Method, tasks: Any) -> None:
    if (pacing := getattr(tasks.user, "dkv_pacing", None)) is not None:
        pacing.replace_wait_time(tasks)
    tasks.on_stop = RAISED.noting(USER, tasks.on_stop)
    try:
        inner(tasks)
    finally:
        vars(tasks).pop("on_stop", None)


def _wait(inner: Method, tasks: Any) -> None:
    before = CALLS.silent.pop(getcurrent(), None) if CALLS.silent else None
    inner(tasks)
    if before:
        CALLS.wait_for_allowance(getcurrent())  # dkv cannot see where its requests begin, so its whole task waits.
        CALLS.silent[getcurrent()] = time.perf_counter(), *before[1:]
