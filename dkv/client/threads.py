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

type Thread = threading.Thread

REQUEST_THREADS: Final = ("dkv-send", "dkv-probe", "dkv-lookup")
"""The names of the threads that a call may leave behind. Each ends with its request."""

_parked: list[threading.Event] = []
"""Keeps the greenlets that wait for ever from being collected, which would end them."""


def start(name: str, work: Callable[[], object], *, daemon: bool = True) -> Thread:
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
