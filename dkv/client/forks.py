"""Makes a client usable after ``fork``, as under gunicorn, uWSGI or ``multiprocessing``.

Invariant: parent and child share nothing that could mix their replies or their writes. That covers connections, locks
that another thread may hold, the sequence of idempotency ids, and the process number in the history.
"""

from __future__ import annotations

import os
import random
import threading
from abc import ABC, abstractmethod
from weakref import WeakSet

from dkv.client.session import Session


class Forkable(ABC):
    """Base of both clients: the session, and the lock that serialises its use by threads and their event loops.

    The lock is reentrant, because a signal handler may make a call in the thread that holds it. What calls share must
    therefore be usable between any two statements that change it. All of it is advice (the leader, a mark, a route),
    where a lost update costs a request, except ``Session.index``.
    """

    def __init__(self, session: Session) -> None:
        self._own = session
        self._lock = threading.RLock()
        self._pid = os.getpid()
        _clients.add(self)

    @property
    def _session(self) -> Session:
        """This process's session. Each call checks the pid, since uWSGI by default forks without telling Python."""
        if self._pid != os.getpid():
            self._enter_child()
        return self._own

    def _enter_child(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._reset_after_fork()
        self._own.reset_after_fork(self._pid, random.SystemRandom())

    @abstractmethod
    def _reset_after_fork(self) -> None:
        """Let go of the parent's connections in a forked child; the parent goes on using them."""


_clients: WeakSet[Forkable] = WeakSet()


def _enter_child() -> None:
    for client in list(_clients):
        client._enter_child()


os.register_at_fork(after_in_child=_enter_child)
