"""Locks that an interruption, such as Ctrl-C, cannot leave locked at the start of a ``with`` statement.

Python 3.14 runs signal handlers after a built-in ``__enter__`` has returned, and then does not call ``__exit__``. It
runs none after an ``__enter__`` that is written in Python.
"""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Any, TypeVar, cast

L = TypeVar("L")


class _Mutex:
    def __init__(self, lock: Any) -> None:
        self._lock = lock
        self.acquire = lock.acquire
        self.release = lock.release

    def __enter__(self) -> None:
        acquired: list[bool] = []
        try:
            # No signal handler runs between taking the lock and noting that, because ``extend`` does both.
            acquired.extend(map(self.acquire, [True]))
        except BaseException:
            if acquired:
                self.release()
            raise

    __exit__ = property(attrgetter("_lock.__exit__"))
    """The wrapped lock's built-in ``__exit__``. A wrapper written in Python could be interrupted before its
    first line.
    """


def interruptible(lock: L) -> L:
    """Return a ``threading.Lock`` or ``RLock`` in a form that is safe in a ``with`` statement."""
    return cast(L, _Mutex(lock)) if sys.version_info >= (3, 14) else lock
