"""Makes a client usable after ``fork``, as under gunicorn, uWSGI or ``multiprocessing``.

Invariant: parent and child share nothing that could mix their replies or their writes. That covers connections, locks
that another thread may hold, the sequence of idempotency ids, and the process number in the history.
"""

from __future__ import annotations

import _thread
import os
import random
from abc import ABC, abstractmethod
from weakref import WeakSet

from dkv.client.mutexes import interruptible
from dkv.client.session import Session


class Forkable(ABC):
    """The base of both clients that makes them safe across threads, signal handlers and ``fork``.

    It holds the client's ``Session``, and the lock that guards it. The lock is reentrant, because a signal handler may
    make a call in the thread that holds it. So the shared state must be valid between any two statements that change
    it. Except for ``Session.index``, all of that state is only a hint (such as the leader's address), so a lost update
    costs at most an extra request.

    The lock is the interpreter's native lock, even under gevent, because gevent's lock would cost a twentieth of a
    call's time. That is safe because greenlets switch only when one of them waits. The only code that can wait under
    this lock is a logging handler, and the shared state is valid at that point too.
    """

    def __init__(self, session: Session) -> None:
        self._own = session
        self._lock = interruptible(_thread.RLock())
        self._pid = os.getpid()
        _clients.add(self)

    @property
    def _session(self) -> Session:
        """This process's session. The pid is checked each time, as uWSGI by default skips Python's fork hooks."""
        if self._pid != os.getpid():
            self._enter_child()
        return self._own

    def _enter_child(self) -> None:
        self._pid = os.getpid()
        self._lock = interruptible(_thread.RLock())
        self._reset_after_fork()
        self._own.reset_after_fork(self._pid, random.SystemRandom())

    @abstractmethod
    def _reset_after_fork(self) -> None:
        """Drop the parent's connections in a forked child, without disturbing the parent, which keeps using them."""


_clients: WeakSet[Forkable] = WeakSet()


def _enter_child() -> None:
    for client in list(_clients):
        client._enter_child()


os.register_at_fork(after_in_child=_enter_child)
