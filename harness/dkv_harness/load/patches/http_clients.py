"""Patches Locust's HTTP clients to record and pace the start of each request.

Locust itself has an event only for the end of a request.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Any

from gevent import GreenletExit, getcurrent
from locust.clients import HttpSession
from locust.contrib.fasthttp import FastHttpSession

from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.patches import streams
from dkv_harness.load.patches.parts import wrap


def install() -> None:
    """Wrap Locust's methods. Call it once."""
    wrap(HttpSession, "request", _request)
    wrap(FastHttpSession, "request", _request)


def _request(
    inner: Callable[..., Any],
    session: Any,
    /,
    method: str,
    url: str | bytes,
    name: str | None = None,
    *more: Any,
    **options: Any,
) -> Any:
    called = name or getattr(session, "request_name", None) or partial(_name, session, url, options.get("params"))
    of_user = getattr(session.user, "greenlet", None)
    if session.user is not None:
        CALLS.wait_for_allowance(of_user)
    CALLS.open.setdefault(getcurrent(), (perf_counter(), method, called))
    try:
        response = inner(session, method, url, name, *more, **options)
    except GreenletExit as error:
        CALLS.killed(error, of_user)
        raise
    finally:
        CALLS.close()
    if options.get("stream") or any(more[2:3]):  # ``FastHttpSession`` also takes it by position.
        streams.follow(response, method, called, session.user)
    return response


def _name(session: Any, given: object, params: Any) -> str:
    """Return the name under which Locust will count a request to ``url`` that has no explicit name."""
    import requests  # A dependency of Locust. It must not be imported before Locust has patched the standard library.

    url = given.decode(errors="replace") if isinstance(given, bytes) else str(given)
    with suppress(Exception):  # It is asked while a user is being killed, and an error would keep that user alive.
        if isinstance(session, HttpSession):
            whole = url if url.lower().startswith(("http://", "https://")) else f"{session.base_url}{url}"
            return str(requests.Request("GET", whole, params=params).prepare().path_url)
    return url


class PacedEvent:
    """Wraps a user's ``self.client``, so that requests sent through it are paced too.

    It replaces the client's ``request`` method and its ``request_event``.
    """

    WAITED = "dkv_waited_ms"

    def __init__(self, client: Any, wait_until_due: Callable[[], float]) -> None:
        self._event = client.request_event
        self._request = client.request
        self._wait_until_due = wait_until_due
        client.request_event = self
        client.request = self._paced

    def _paced(self, *arguments: Any, context: Mapping[str, Any] | None = None, **options: Any) -> Any:
        intended_s = self._wait_until_due()
        waited = {self.WAITED: (perf_counter() - intended_s) * 1e3}
        return self._request(*arguments, context={**(context or {}), **waited}, **options)

    def fire(self, *, response_time: float, context: dict[str, Any], **fields: Any) -> None:
        """Fire Locust's request event, with the latency counted from the request's scheduled start."""
        self._event.fire(response_time=response_time + context.pop(self.WAITED, 0), context=context, **fields)
