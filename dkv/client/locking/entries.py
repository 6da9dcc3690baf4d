"""The queue of the threads, greenlets or tasks that have entered one lock object. Does no I/O, and never waits.

An *entry* lasts from entering the object until its grant is released, or until its wait ends in vain. Invariant: only
the first entry of the queue asks the cluster for the lock, so the object has one grant at most.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from dkv.client.locking.locks import Tenure
from dkv.client.locking.renewals import Lease


@dataclass(slots=True, eq=False)
class Entry:
    """One use of a lock object by ``caller``, which is a thread or a task.

    ``user`` differs from ``caller`` if one task has called ``acquire`` and another runs it, as ``wait_for`` does
    before Python 3.12. Both count as the holder.

    ``through`` is the object or handle that was entered. ``is_block`` is true for ``with``, and false for ``acquire``.
    ``wake`` tells the caller that its turn has come, and raises ``RuntimeError`` if its event loop is closed.
    """

    caller: object
    user: object
    through: object
    is_block: bool
    wake: Callable[[], None]
    tenure: Tenure | None = None
    """Set when the turn has come."""
    lease: Lease | None = None
    """Set while the caller has the grant, even if that was lost."""


class Entries:
    """The entries of one lock object in one process, in the order of their arrival."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        """Reentrant, because a signal handler may use the object in the thread that holds it."""
        self._queue: deque[Entry] = deque()
        self._callers: set[object] = set()
        self._first_user: object | None = None
        self.is_shared = False
        """Whether more than one user has ever entered."""

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def first(self) -> Entry | None:
        try:
            return self._queue[0]
        except IndexError:
            return None

    def join(self, entry: Entry) -> bool:
        """Append ``entry``, unless its caller is in the queue and would wait for itself. Returns whether it joined."""
        with self._mutex:
            first = self.first
            if entry.caller in self._callers or (first and first.lease and first.user in (entry.caller, entry.user)):
                return False
            if self._first_user is None:
                self._first_user = entry.user
            self.is_shared |= entry.user is not self._first_user
            self._queue.append(entry)
            self._callers.add(entry.caller)
            return True

    def take_lease(self, entry: Entry) -> Lease | None:
        """Return the entry's lease to the one caller that is to release it, and None to any other."""
        with self._mutex:
            lease, entry.lease = entry.lease, None
            return lease

    def leave(self, entry: Entry) -> None:
        """Remove ``entry`` if it is in the queue, and wake the next one if its turn has come."""
        with self._mutex:
            was_first = self.first is entry
            try:
                self._queue.remove(entry)
            except ValueError:
                return
            self._callers.discard(entry.caller)
            if was_first:
                self._wake_first()

    def _wake_first(self) -> None:
        while (first := self.first) is not None:
            try:
                first.wake()
            except RuntimeError:  # Its task will never run again.
                self._callers.discard(self._queue.popleft().caller)
            else:
                return
