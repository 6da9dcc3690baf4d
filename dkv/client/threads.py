"""Starts the client's background threads. No other module of the client does.

A thread is a plain ``threading.Thread`` with a target. Error reporters and tracers wrap its ``start`` and ``run``, and
rely on both being the usual methods.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable

_parked: list[threading.Event] = []
"""Keeps the greenlets that wait for ever from being collected, which would end them."""


def start(name: str, work: Callable[[], object], *, daemon: bool = True) -> threading.Thread:
    """Run ``work`` in a new thread. Raises ``RuntimeError`` if the interpreter is ending, or no thread is left.

    If a signal handler raises an exception while ``Thread.start`` waits for the thread, that method can release a lock
    twice, and raises a misleading ``RuntimeError``. This function then raises the handler's exception instead.
    """
    thread = threading.Thread(target=_run, args=(work,), name=name, daemon=daemon)
    handled_before = sys.exception()
    try:
        thread.start()
    except RuntimeError as error:
        if error.__context__ is None or error.__context__ is handled_before:
            raise
        raise error.__context__ from None
    return thread


def _run(work: Callable[[], object]) -> None:
    """Run a thread's work. Under gevent it may end in a forked child, and then waits there for ever.

    A child's ``threading`` has forgotten the parent's threads, and prints a traceback if one of them ends.
    """
    thread = threading.current_thread()
    pid = os.getpid()
    work()
    if pid != os.getpid() and thread not in threading.enumerate():
        never = threading.Event()
        _parked.append(never)
        never.wait()
