"""Counts a streamed response (``stream=True``) as an open request in ``CALLS`` while its user waits for more data.

Locust's clients return such a response as soon as its headers have arrived. After that, it counts as open only while a
read is in progress. Its waiting time restarts whenever any bytes arrive, even if the read asked for more.

To track reads, the class of the object that reads from the socket is replaced with a subclass. Wrapping the object's
methods would create a reference cycle. A response that is dropped unread would then hold its connection until the next
garbage collection.
"""

import socket
import time
from collections.abc import Callable
from functools import cache
from typing import Any

from gevent import GreenletExit, getcurrent

from dkv_harness.load.counters.calls import CALLS, Name, wait_of
from dkv_harness.load.counters.window import STREAMS
from dkv_harness.results.window_counts import SLOW_S


def follow(response: Any, method: str, name: Name, user: Any) -> None:
    """Start tracking the reads of a streamed response whose headers have just arrived.

    ``response`` comes from Locust's ``HttpSession`` or ``FastHttpSession``.
    """
    reader: Any = getattr(response, "_response", None) or _socket_file(response)
    if reader is not None:
        reader.__class__ = _followed(reader.__class__)
        reader.dkv_call = method, name, getattr(user, "greenlet", None)


def _socket_file(response: Any) -> socket.SocketIO | None:
    """Return the socket file underneath a ``requests`` response, or None if no body is left to read.

    It is reached through the private layers of requests, urllib3 and ``http.client``.
    """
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
    """Record that bytes of a streamed response have arrived, and restart the current greenlet's waiting time."""
    if call := CALLS.open.get(getcurrent()):
        CALLS.open[getcurrent()] = (now_s := time.perf_counter()), *call[1:]
        CALLS.ledger.window.counts[STREAMS] += 1
        if now_s - call[0] >= SLOW_S:
            CALLS.ledger.note_pause(wait_of(call))
