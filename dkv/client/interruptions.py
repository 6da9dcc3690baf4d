"""Helps the blocking client with *interruptions*: exceptions that a signal handler raises, as for Ctrl-C or an alarm.

Python runs a handler when a function begins, when a call returns, and when a loop repeats. Invariant: the handler's
exception reaches the program, and is not taken for the failure of a node.
"""

from __future__ import annotations

import inspect
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def raise_if_interruption(error: BaseException) -> None:
    """Raise ``error`` again if it comes from a signal handler. An alarm often raises ``TimeoutError``, as sockets do.

    A handler is known by its argument, which is the frame that it has interrupted.
    """
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        called = inspect.getargvalues(trace.tb_next.tb_frame)
        values = [called.locals.get(name) for name in called.args]
        values += called.locals.get(called.varargs or "") or ()
        if any(value is trace.tb_frame for value in values):
            raise error
        trace = trace.tb_next


def unwrapped(error: BaseException) -> BaseException:
    """Return the interruption that an extension has wrapped in ``error``. Call this outside the ``except`` clause.

    While the program handles another exception, Python overwrites the link to the interruption. It was then a Ctrl-C if
    no other signal has a handler. Otherwise only ``error`` itself is left to raise.
    """
    if error.__context__ is not None and error.__context__ is not sys.exception():
        return error.__context__
    handlers = [handler for handler in map(signal.getsignal, signal.valid_signals()) if callable(handler)]
    return KeyboardInterrupt() if handlers == [signal.default_int_handler] else error


# The end of a block

_looked_up = threading.local()
"""``exit`` has where this thread has last looked up a guarded ``__exit__``, and a weak reference to its sentinel."""


def _place(manager: object, frame: FrameType | None) -> object:
    return None if frame is None else (id(manager), id(frame), frame.f_lineno)


class _GuardedExit:
    """Binds ``__exit__`` anew for each ``with`` statement, with a *sentinel* that only the bound method refers to.

    The sentinel is a code object, because the cycle collector does not track those. The collector clears weak
    references to tracked objects before it closes a generator, whose block would then run on without its lock.
    """

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> Callable[..., Any]:
        if manager is None:
            return self._method
        bound = partial(self._method, manager)
        sentinel = self._method.__code__.replace()
        vars(bound)["sentinel"] = sentinel
        _looked_up.exit = (_place(manager, sys._getframe().f_back), weakref.ref(sentinel))
        return bound


def guarded_exit(method: F) -> F:
    """Decorate the ``__exit__`` of a class whose ``__enter__`` calls ``guard_block``."""
    return cast(F, _GuardedExit(method))


def guard_block(manager: object, clean_up: Callable[[], None]) -> object:
    """Return a guard that calls ``clean_up`` when the ``with`` statement ends which is now entering ``manager``.

    No ``try`` can catch an interruption at the very start of ``__exit__``. But the statement looks ``__exit__`` up
    before it calls ``__enter__``, and drops that object however it ends. The guard is a weak reference to its sentinel.
    ``__enter__`` itself must call this, and ``__exit__`` drops the guard when its work is done. Without a ``with``
    statement the result is None.
    """
    place, reference = vars(_looked_up).pop("exit", (None, None))
    if place is None or place != _place(manager, sys._getframe(1).f_back) or (sentinel := reference()) is None:
        return None
    pid = os.getpid()

    def on_dropped(_: object) -> None:
        if not sys.is_finalizing() and pid == os.getpid():  # An exit and a fork drop the frames of other threads.
            clean_up()

    return weakref.ref(sentinel, on_dropped)
