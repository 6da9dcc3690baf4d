"""A wrapper for thread locks, so that Ctrl-C at the start of a ``with`` statement cannot leave them locked.

Python may run a signal handler just after a built-in ``__enter__`` has returned. If the handler raises,
``__exit__`` is not called. There is no such gap after an ``__enter__`` that is written in Python, so the wrapper
provides one.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, cast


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
    """Exposes the wrapped lock's built-in ``__exit__`` directly.

    An ``__exit__`` written in Python could be interrupted by Ctrl-C before its first line, which would leave the lock
    held.
    """


def interruptible[L](lock: L) -> L:
    """Wrap a ``threading.Lock`` or ``RLock``, so that Ctrl-C in a ``with`` statement cannot leave it locked."""
    return cast(L, _Mutex(lock))
