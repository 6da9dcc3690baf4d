"""Gives each process that uses a client its own session and lock (see ``forks``)."""

from __future__ import annotations

import _thread
import os
import random
import threading
from abc import abstractmethod

from dkv.client.forks import PerProcess
from dkv.client.mutexes import interruptible
from dkv.client.session import Session


class Forkable(PerProcess):
    """The base of both clients that makes them safe across threads, signal handlers and ``fork``.

    It holds the client's ``Session``, and the lock that guards it. The lock is reentrant, because a signal handler may
    make a call in the thread that holds it. So the shared state must be valid between any two statements that change
    it. Except for ``Session.index``, all of that state is only a hint (such as the leader's address), so a lost update
    costs at most an extra request.

    The lock is the interpreter's native lock, even under gevent, because gevent's lock would cost a twentieth of a
    call's time. That is safe because greenlets switch only when one of them waits, and no code waits under this lock.
    """

    def __init__(self, session: Session) -> None:
        self._own = session
        self._lock = interruptible(_thread.RLock())
        super().__init__()

    @property
    def _session(self) -> Session:
        """This process's session."""
        if self._pid != os.getpid():  # Tested here too, to save each call a function call.
            self._notice_fork()
        return self._own

    def _own_lock(self) -> threading.RLock:
        """Return this process's lock of the session."""
        self._notice_fork()
        return self._lock

    def _enter_child(self) -> None:
        self._lock = interruptible(_thread.RLock())
        self._reset_after_fork()
        self._own.reset_after_fork(self._pid, random.SystemRandom())

    @abstractmethod
    def _reset_after_fork(self) -> None:
        """Drop the parent's connections in a forked child."""
