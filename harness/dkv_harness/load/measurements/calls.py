"""Knows what each user of this process is waiting for. Locust tells of a request only when it has ended.

Locust has no event for a beginning, so ``install`` wraps its HTTP clients. A user of another kind has a client of its
own: all that is known of such a user is how long it has been within a task without reporting a request.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any

import locust
from gevent import GreenletExit, getcurrent
from locust.clients import HttpSession
from locust.contrib.fasthttp import FastHttpSession

from dkv_harness.load.measurements.ledger import Ledger, Wait

Name = str | Callable[[], str]
OnStream = Callable[[Any, str, Name, Any], None]
"""Takes an answer whose body has yet to be read, with the request's method, its name and its user."""


class Calls:
    """The calls that are under way, by their greenlets. Times are those of ``perf_counter``."""

    def __init__(self) -> None:
        self.open: dict[object, tuple[float, str, Name]] = {}
        """The beginning, the method and the name of each request."""
        self.silent: dict[object, tuple[float, str, Name]] = {}
        """For each user of another kind that is within a task: when its silence began, and its last request."""
        self.ledger = Ledger(0)
        """That of the current test."""
        self.user_ended_s = 0.0
        """The wall-clock time at which a user last ended."""

    def reported(self, method: str, name: str) -> None:
        """Note that the current greenlet has reported a request to Locust."""
        self.open.pop(greenlet := getcurrent(), None)
        if greenlet in self.silent:
            self.silent[greenlet] = time.perf_counter(), method, name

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
    return Wait(time.time() - age_s, age_s, str(method), str(name() if callable(name) else name))


def speaks_http(user_class: type) -> bool:
    return issubclass(user_class, locust.HttpUser | locust.FastHttpUser)


def install(on_stream: OnStream) -> None:
    """Wrap Locust's methods. Call it once."""
    for owner, method, wrapper in (
        (HttpSession, "request", partial(_request, on_stream)),
        (FastHttpSession, "request", partial(_request, on_stream)),
        (locust.User, "run", _run),
        (locust.TaskSet, "wait", _wait),
    ):
        setattr(owner, method, wraps(inner := getattr(owner, method))(wrapper(inner)))


def _request(on_stream: OnStream, inner: Callable[..., Any]) -> Callable[..., Any]:
    def request(session: Any, method: str, url: str, name: str | None = None, *more: Any, **options: Any) -> Any:
        called = name or getattr(session, "request_name", None) or partial(_name, session, url, options.get("params"))
        CALLS.open.setdefault(getcurrent(), (time.perf_counter(), method, called))
        try:
            response = inner(session, method, url, name, *more, **options)
        except GreenletExit as error:
            CALLS.killed(error, getattr(session.user, "greenlet", None))
            raise
        finally:
            CALLS.close()
        if options.get("stream") or any(more[2:3]):  # ``FastHttpSession`` also takes it by position.
            on_stream(response, method, called, session.user)
        return response

    return request


def _name(session: Any, url: str, params: Any) -> str:
    """Return the name that Locust will give to a request without one."""
    import requests  # A dependency of Locust. It must not be imported before Locust has patched the standard library.

    with suppress(ValueError):
        if isinstance(session, HttpSession):
            return str(requests.Request("GET", session._build_url(url), params=params).prepare().path_url)
    return url


def _run(inner: Callable[..., Any]) -> Callable[..., Any]:
    def run(user: Any) -> None:
        if not speaks_http(type(user)):
            CALLS.silent[getcurrent()] = time.perf_counter(), "", ""
        try:
            inner(user)
        finally:
            CALLS.silent.pop(getcurrent(), None)
            CALLS.user_ended_s = time.time()

    return run


def _wait(inner: Callable[..., Any]) -> Callable[..., Any]:
    def wait(tasks: Any) -> None:
        before = CALLS.silent.pop(getcurrent(), None) if CALLS.silent else None
        inner(tasks)
        if before:
            CALLS.silent[getcurrent()] = time.perf_counter(), *before[1:]

    return wait
