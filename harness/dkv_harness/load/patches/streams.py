"""Counts a streamed response (``stream=True``) as an open request in ``CALLS`` while its user waits for more data.

Locust's clients return such a response when its headers have arrived. From then on it is open only during a read, so a
response that is never read is not open. Its age counts from the last bytes that arrived, however many bytes the read
asks for.

To track reads, the class of the object that reads from the socket is replaced with a subclass. Wrapping the object's
methods would create a reference cycle, and a response that is dropped unread would then hold its connection until the
next garbage collection.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from functools import cache
from typing import Any

from gevent import GreenletExit, getcurrent

from dkv_harness.load.counters.calls import CALLS, Name, wait_of
from dkv_harness.load.counters.window import STREAMS
from dkv_harness.results.event_costs import SLOW_S


def follow(response: Any, method: str, name: Name, user: Any) -> None:
    """Follow the reads of an answer of ``HttpSession`` or ``FastHttpSession``, whose headers have just come."""
    reader: Any = getattr(response, "_response", None) or _socket_file(response)
    if reader is not None:
        reader.__class__ = _followed(reader.__class__)
        reader.dkv_call = method, name, getattr(user, "greenlet", None)


def _socket_file(response: Any) -> socket.SocketIO | None:
    """Return the file below the layers of requests, urllib3 and ``http.client``; None if no body is left to read."""
    layer = response
    for attribute in ("raw", "_fp", "fp", "raw"):
        layer = getattr(layer, attribute, None)
    return layer if isinstance(layer, socket.SocketIO) else None


@cache
def _followed(reader_class: Any) -> type:
    """Return a subclass of ``reader_class`` that records how long each read waits for data.

    A read of ``SocketIO`` returns as soon as any bytes arrive. The response class of ``FastHttpSession`` calls ``feed``
    when bytes arrive, so that method is wrapped too.
    """
    if issubclass(reader_class, socket.SocketIO):
        methods = {"readinto": _waiting(reader_class.readinto)}
    else:
        methods = {name: _waiting(getattr(reader_class, name)) for name in ("read", "readline")}
        methods["feed"] = _receiving(reader_class.feed)
    return type(reader_class.__name__, (reader_class,), methods)


def _waiting(inner: Callable[..., Any]) -> Callable[..., Any]:
    def read(reader: Any, *arguments: Any, **options: Any) -> Any:
        method, name, of_user = reader.dkv_call
        CALLS.open[getcurrent()] = time.perf_counter(), method, name
        try:
            data = inner(reader, *arguments, **options)
            _note_data()
            return data
        except GreenletExit as error:
            CALLS.killed(error, of_user)
            raise
        finally:
            CALLS.close()

    return read


def _receiving(inner: Callable[..., Any]) -> Callable[..., Any]:
    def feed(reader: Any, data: bytes) -> Any:
        _note_data()
        return inner(reader, data)

    return feed


def _note_data() -> None:
    """End the current greenlet's wait for data, and begin the next."""
    if call := CALLS.open.get(getcurrent()):
        CALLS.open[getcurrent()] = (now_s := time.perf_counter()), *call[1:]
        CALLS.ledger.window.counts[STREAMS] += 1
        if now_s - call[0] >= SLOW_S:
            CALLS.ledger.note_pause(wait_of(call))
