"""Starts the client's background threads. No other module of the client does.

A thread is a plain ``threading.Thread`` with a target. Error reporters and tracers wrap its ``start`` and ``run``, and
rely on both being the usual methods.
"""

import sys
import threading
import time
from collections.abc import Callable, Collection
from typing import Final

from dkv.client import forks
from dkv.client.interruptions import raise_if_interruption

type Thread = threading.Thread

REQUEST_THREADS: Final = ("dkv-send", "dkv-probe", "dkv-lookup")
"""The names of the threads that a call may leave behind. Each ends with its request."""

_parked: list[threading.Event] = []
"""Keeps the greenlets that wait for ever from being collected, which would end them."""


class NoThread(RuntimeError):
    """The interpreter is ending, or the system has no thread left."""


def start(name: str, work: Callable[[], object], *, daemon: bool = True) -> Thread:
    """Run ``work`` in a new thread. Raises ``NoThread``.

    If a signal handler raises an exception in ``Thread.start``, that method can release a lock twice, or forget the
    thread twice. This function then raises the handler's exception, and not the misleading one that follows from it.
    """
    thread = threading.Thread(target=_run, args=(work,), name=name, daemon=daemon)
    handled_before = sys.exception()
    try:
        thread.start()
    except (RuntimeError, KeyError) as error:
        raise_if_interruption(error)
        if error.__context__ is not None and error.__context__ is not handled_before:
            raise error.__context__ from None
        raise NoThread(*error.args) from error
    return thread


def run_here(work: Callable[[], object]) -> None:
    """Run ``work`` in place of a thread that could not start. Its exception is reported as that thread's would be."""
    try:
        work()
    except BaseException as error:
        arguments = type(error), error, error.__traceback__, threading.current_thread()
        threading.excepthook(threading.ExceptHookArgs(arguments))


def join(names: Collection[str], timeout_s: float) -> None:
    """Wait until no thread with one of these names runs, for at most ``timeout_s`` in all."""
    deadline = time.monotonic() + timeout_s
    while running := [thread for thread in threading.enumerate() if thread.name in names and thread.is_alive()]:
        running[0].join(max(deadline - time.monotonic(), 0.0))
        if running[0].is_alive() or time.monotonic() >= deadline:
            return


def _run(work: Callable[[], object]) -> None:
    """Run a thread's work. Under gevent it may end in a forked child, and then waits there for ever.

    A child's ``threading`` has forgotten the parent's threads, and prints a traceback if one of them ends.
    """
    thread = threading.current_thread()
    process = forks.current()
    work()
    if not process.is_current and thread not in threading.enumerate():
        never = threading.Event()
        _parked.append(never)
        never.wait()
