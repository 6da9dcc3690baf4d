"""The objects that ``lock`` and ``election`` return: ``with client.lock("jobs", ttl=10) as held:``.

Threads, greenlets or tasks may share one lock object. They wait their turn in its ``Entries``, and each grant is a new
``Tenure`` with its own token. Entering returns a *handle*: a copy of the object that speaks for that one grant.

Invariant: no caller is told of a grant that may be its successor's. So a handle never follows the object to its next
grant, and an object that several have entered answers only the holder.
"""

from __future__ import annotations

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from dkv.client import cleanup
from dkv.client.locking import locks
from dkv.client.locking.entries import Entries, Entry
from dkv.client.locking.locks import LockLease, Tenure, Terms, drive, drive_async, new_renewals
from dkv.client.locking.on_lost import OnLost, for_loop, for_thread
from dkv.client.locking.renewals import Renewals, Run, Runner
from dkv.client.open_waits import Waits
from dkv.client.requests.advice import WAIT_LONGER
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Steps
from dkv.client.waits import LEAST_S
from dkv.errors import BadArgument, ClientClosed, Locked, LockLost

if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine

    from dkv.client.locking.locks import AsyncSleep
    from dkv.client.loop_resources import LoopResources


class BaseLock(ABC):
    """The base of ``Lock`` and ``AsyncLock``: whose turn it is, and what a holder can ask about its lock."""

    def __init__(self, terms: Terms, renewals: Renewals) -> None:
        self._terms, self._renewals = terms, renewals
        self._entries_by_pid: dict[int, Entries] = {}
        """The object and its handles share these. A forked child starts with an empty queue of its own."""
        self._handle_of: Entry | None = None

    @property
    def name(self) -> str:
        return self._terms.name

    @property
    def token(self) -> int:
        """The fencing token: greater than that of every holder before. Raises ``LockLost`` without the lock."""
        return self._checked().token

    @property
    def is_held(self) -> bool:
        """Whether the lock is certainly held at this moment."""
        tenure = self._tenure()
        return tenure is not None and tenure.is_held

    @property
    def held_until(self) -> float:
        """When the lock may pass on unless it is renewed, on the clock ``dkv.client.locks.now``."""
        tenure = self._tenure()
        return locks.now() if tenure is None else tenure.held_until

    def check(self) -> None:
        """Raises ``LockLost`` unless the lock is held. Call it before each step that must not happen twice."""
        self._checked()

    # Answering

    @abstractmethod
    def _caller(self) -> object:
        """Return the running thread, greenlet or task."""

    @property
    def _entries(self) -> Entries:
        pid = os.getpid()
        if (entries := self._entries_by_pid.get(pid)) is None:
            entries = self._entries_by_pid.setdefault(pid, Entries())
        return entries

    def _entry(self) -> Entry | None:
        """Return the entry for which this object or handle answers its present caller."""
        entries = self._entries
        first = entries.first
        is_holder = first is not None and self._caller() in (first.caller, first.user)
        if self._handle_of is None:
            return first if is_holder or not entries.is_shared else None
        return first if is_holder and first is not None and first.through is self else self._handle_of

    def _tenure(self) -> Tenure | None:
        entry = self._entry()
        return None if entry is None or entry.lease is None else entry.tenure

    def _checked(self) -> Tenure:
        tenure = self._tenure()
        if tenure is None or not tenure.is_held:
            raise self._lost(tenure)
        return tenure

    def _lost(self, tenure: Tenure | None) -> LockLost:
        if self._is_parents(tenure):
            return LockLost(f"Lock {self.name!r} is the parent's: a forked process does not have it. Take it anew.")
        if tenure is not None:
            return LockLost(
                f"Lock {self.name!r} was lost: it could not be renewed in time, or was revoked. Somebody else may "
                "have it, and what was done since then may be done twice, unless its token guards it."
            )
        text = f"Lock {self.name!r} is not held: that is so within its block only."
        if self._handle_of is None and self._entries.is_shared:
            text += " Several have entered this object, so it answers only the holder. Give workers `held` instead"
            text += ", from `with lock as held`."
        return LockLost(text)

    def _is_parents(self, tenure: Tenure | None) -> bool:
        if tenure is not None:
            return tenure.pid != os.getpid()
        return bool(self._parents_callers())

    def _parents_callers(self) -> list[object]:
        """Return the caller whose turn it was at the fork, for each process from which this one descends."""
        firsts = [entries.first for pid, entries in self._entries_by_pid.copy().items() if pid != os.getpid()]
        return [first.caller for first in firsts if first is not None]

    # Entering

    def _join(self, entry: Entry) -> bool:
        """Join the queue, and return whether the entry must wait for its turn."""
        if not self._entries.join(entry):
            raise BadArgument(
                f"This thread or task holds lock {self.name!r} already, or waits for it, and would wait for itself. "
                "A lock is not reentrant. Nothing was sent."
            )
        return self._entries.first is not entry

    def _begin(self, entry: Entry, waited_s: float) -> Tenure:
        """Begin the entry's tenure, with what is left of the timeout. Raises ``Locked`` if its turn has not come."""
        terms, first = self._terms, self._entries.first
        if first is not entry:
            raise self._locked(first)
        if terms.timeout_s and waited_s:
            terms = replace(terms, timeout_s=max(terms.timeout_s - waited_s, LEAST_S))
        entry.tenure = Tenure(terms)
        return entry.tenure

    def _locked(self, first: Entry | None) -> Locked:
        error = Locked(f"Another thread or task of this process holds or awaits lock {self.name!r}. {WAIT_LONGER}")
        error.details.update(waiting=max(len(self._entries) - 2, 0), place=0)
        if first is not None and (tenure := first.tenure) is not None and tenure.is_held:
            ttl_s = tenure.held_until - tenure.now()
            error.details["holder"] = {"label": tenure.label, "token": tenure.token, "ttl": ttl_s}
        return error

    def _keep(self, entry: Entry, lease: LockLease) -> Self:
        """Renew the entry's grant from now on, and return its handle."""
        entry.lease, handle = lease, copy(self)
        handle._handle_of = entry
        self._renewals.add(lease)
        return handle

    def _withdraw(self, entry: Entry) -> None:
        """Take an entry out of the queue whose caller has got an exception in place of the lock."""
        if (lease := self._entries.take_lease(entry)) is not None:
            self._renewals.discard(lease)
        self._entries.leave(entry)

    # Leaving

    def _to_release(self) -> Entry:
        """Return the entry that ``release`` ends. Raises ``BadArgument`` rather than end another caller's."""
        entry = self._entry()
        if entry is None or entry.tenure is None or entry.lease is None or entry.tenure.pid != os.getpid():
            raise self._not_acquired()
        if entry.is_block:
            raise BadArgument(f"Lock {self.name!r} was entered by `with`, whose end releases it. Nothing was sent.")
        return entry

    def _not_acquired(self) -> BadArgument:
        return BadArgument(
            f"This caller has not acquired lock {self.name!r}, or has released it already. Nothing was sent."
        )

    def _finish(self, entry: Entry) -> tuple[Tenure, LockLost | None]:
        """Stop renewing. Returns the ``Tenure`` to give back, and a ``LockLost`` if the lock was lost."""
        lease, tenure = self._entries.take_lease(entry), entry.tenure
        if lease is None or tenure is None:
            raise self._not_acquired()
        self._renewals.discard(lease)
        return tenure, None if tenure.is_held else self._lost(tenure)

    def _of_block(self, error: BaseException | None) -> Entry | None:
        """Return the entry whose block ends. A forked child has none for its parent's block, and reports a loss.

        Another thread or task may end a block than has begun it, as when a framework drives a context manager.
        """
        first, caller, parents = self._entries.first, self._caller(), self._parents_callers()
        if parents and (first is None or (first.caller is not caller and caller in parents)):
            _report(self._lost(None), error)
            return None
        if first is None:
            raise self._not_acquired()
        return first


class Lock(BaseLock):
    """The lock that ``Client.lock`` returns. Threads and greenlets may share it, and then take turns.

    ``with lock as held`` gives a handle of that one grant, which any thread may ask. Once several threads have entered
    the object, the object itself answers only the holder.
    """

    def __init__(
        self,
        terms: Terms,
        run: Callable[[Call[Any], float], Any],
        on_lost: Callable[[], None] | None,
        renewals: Renewals | None = None,
        waits: Callable[[], Waits] = Waits,
    ) -> None:
        super().__init__(terms, renewals or new_renewals(lambda: Runner(run)))
        self._waits = waits
        self._run, self._on_lost = run, for_thread(on_lost)

    def acquire(self) -> Self:
        """Wait for the lock as ``with`` does, and return the grant's handle. Raises ``Locked`` after the timeout."""
        return self._enter(is_block=False)

    def release(self) -> None:
        """Release what ``acquire`` took, and raise ``LockLost`` if it was lost. Any thread may release a handle."""
        self._leave(self._to_release(), None)

    def __enter__(self) -> Self:
        """Acquire the lock, and return the grant's handle. Raises ``Locked`` after the timeout."""
        return self._enter(is_block=True)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock. If it was lost, raise ``LockLost``, or add a note to the block's own exception."""
        if (entry := self._of_block(error)) is not None:
            self._leave(entry, error)

    def _caller(self) -> object:
        return threading.current_thread()  # gevent and eventlet give each greenlet one. An ident may be used again.

    def _enter(self, *, is_block: bool) -> Self:
        waits, woken = self._waits(), threading.Lock()
        woken.acquire()
        entry = Entry(self._caller(), self._caller(), self, is_block, partial(_release, woken))
        try:
            tenure = self._begin(entry, self._wait_until_first(entry, woken, waits) if self._join(entry) else 0.0)
            self._drive(tenure, tenure.taking(waits))
            return self._keep(entry, LockLease(tenure, self._on_lost, self._run))
        except BaseException as error:
            self._withdraw(entry)
            if isinstance(error, ClientClosed) and (begun := entry.tenure) is not None:
                waits.leaving.add(lambda: drive(begun.giving_back(), self._run))
            raise

    def _wait_until_first(self, entry: Entry, woken: threading.Lock, waits: Waits) -> float:
        """Wait until the entry is the first or the timeout is over, and return how long that took."""
        began_at, timeout_s = time.monotonic(), self._terms.timeout_s
        with waits.waking(entry.wake):
            woken.acquire(timeout=-1 if timeout_s is None else min(timeout_s, threading.TIMEOUT_MAX))
        return time.monotonic() - began_at

    def _leave(self, entry: Entry, error: BaseException | None) -> None:
        tenure, lost = self._finish(entry)
        try:
            self._drive(tenure, tenure.giving_back())
        finally:
            self._entries.leave(entry)
        _report(lost or _taken_away(tenure), error)

    def _drive(self, tenure: Tenure, steps: Steps) -> None:
        """Run ``steps``. If Ctrl-C or gevent's timeout interrupts a release, finish it in a thread."""
        try:
            drive(steps, self._run)
        finally:
            if tenure.is_release_pending:
                cleanup.detach(lambda: drive(tenure.giving_back(), self._run))


def _release(woken: threading.Lock) -> None:
    with suppress(RuntimeError):  # It is released already. An ``Event`` can deadlock in a signal handler.
        woken.release()


class AsyncLock(BaseLock):
    """The lock that ``AsyncClient.lock`` returns. Tasks may share it, as threads share a ``Lock``.

    ``on_lost`` is called in the event loop, and may be a coroutine function.

    ``blocking()`` creates a blocking client for work in a thread. It returns two functions: one runs a call, and the
    other closes that client. ``resources()`` returns what the client has in the running loop.
    """

    def __init__(
        self,
        terms: Terms,
        run: Callable[[Call[Any], float], Awaitable[Any]],
        blocking: Callable[[], tuple[Run, Callable[[], None]]],
        on_lost: OnLost | None,
        renewals: Renewals | None = None,
        resources: Callable[[], Awaitable[LoopResources]] | None = None,
    ) -> None:
        super().__init__(terms, renewals or new_renewals(lambda: Runner(*blocking())))
        self._resources = resources
        self._run, self._blocking, self._on_lost = run, blocking, for_loop(on_lost)

    def acquire(self) -> Coroutine[Any, Any, Self]:
        """Wait for the lock as ``async with`` does, and return the grant's handle. Await the result."""
        return self._enter(self._caller(), is_block=False)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release what ``acquire`` took, and raise ``LockLost`` if it was lost. Any task may release a handle.

        Await the result. The caller is noted at once, because ``shield`` and ``gather`` await it in another task.
        """
        return self._leave(self._to_release(), None)

    async def __aenter__(self) -> Self:
        """Acquire the lock, and return the grant's handle. Raises ``Locked`` after the timeout."""
        return await self._enter(self._caller(), is_block=True)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock, and report a loss as ``Lock.__exit__`` does."""
        if (entry := self._of_block(error)) is not None:
            await self._leave(entry, error)

    def _caller(self) -> object:
        import asyncio  # Imported here to keep the blocking client's import fast.

        try:
            return asyncio.current_task()
        except RuntimeError:  # This thread runs no event loop.
            return None

    async def _enter(self, user: object | None, *, is_block: bool) -> Self:
        import asyncio

        from dkv.client.locking.loop_calls import LoopCalls

        resources = None if self._resources is None else await self._resources()
        waits, sleep = (Waits(), None) if resources is None else (resources.waits, resources.sleep)
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            loop.call_soon_threadsafe(woken.set)

        entry, waited_s = Entry(self._caller(), user or self._caller(), self, is_block, wake), 0.0
        try:
            if self._join(entry) and self._terms.timeout_s != 0:
                began_at = loop.time()
                with waits.waking(wake), suppress(TimeoutError):
                    async with asyncio.timeout(self._terms.timeout_s):
                        await woken.wait()
                waited_s = loop.time() - began_at
            tenure = self._begin(entry, waited_s)
            await self._drive(tenure, tenure.taking(waits), sleep)
            in_loop = LoopCalls(loop, self._run)
            return self._keep(entry, LockLease(tenure, in_loop.callback(self._on_lost), in_loop))
        except BaseException as error:
            self._withdraw(entry)
            if isinstance(error, ClientClosed) and (begun := entry.tenure) is not None:
                waits.leaving.add(lambda: _give_back(begun, *self._blocking()))
            raise

    async def _leave(self, entry: Entry, error: BaseException | None) -> None:
        tenure, lost = self._finish(entry)
        try:
            await self._drive(tenure, tenure.giving_back())
        finally:
            self._entries.leave(entry)
        _report(lost or _taken_away(tenure), error)

    async def _drive(self, tenure: Tenure, steps: Steps, sleep: AsyncSleep | None = None) -> None:
        """Run ``steps``. If the task is cancelled during a release, finish it in a thread."""
        import asyncio

        try:
            await drive_async(steps, self._run, sleep)
        except asyncio.CancelledError:
            if tenure.is_release_pending:
                await cleanup.detach_and_wait(partial(_give_back, tenure, *self._blocking()))
            raise


def _give_back(tenure: Tenure, run: Run, close: Callable[[], None]) -> None:
    try:
        drive(tenure.giving_back(), run)
    finally:
        close()


def _taken_away(tenure: Tenure) -> LockLost | None:
    if not tenure.was_taken_away:
        return None
    return LockLost(
        f"Lock {tenure.terms.name!r} was taken away before it was released. Somebody else may have had it "
        "meanwhile, and what the block did may have been done twice, unless its token guards it."
    )


def _report(lost: LockLost | None, error: BaseException | None) -> None:
    """Raise ``lost``, or add it as a note to the ``error`` with which a block has ended."""
    if lost is None or isinstance(error, LockLost):
        return
    if error is None:
        raise lost
    error.add_note(lost.message)


# Elections

L = TypeVar("L")
"""``Lock`` or ``AsyncLock``."""

S = TypeVar("S")
"""The result of ``leader``: the holder, or an awaitable of it."""


class Election(Generic[L, S]):
    """A leader election, as a client's ``election`` returns it. The holder of the lock of that name leads."""

    def __init__(self, name: str, lock: Callable[..., L], leader: Callable[[], S]) -> None:
        self.name = name
        self._lock, self._leader = lock, leader

    def campaign(
        self,
        label: str | None = None,
        *,
        ttl: Duration = 10.0,
        timeout: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> L:
        """Return a context whose block runs while this process leads. The arguments are those of ``lock``."""
        return self._lock(self.name, ttl=ttl, timeout=timeout, label=label, on_lost=on_lost)

    def leader(self) -> S:
        """Return the leader's ``Holder``, or None if there is none. With an ``AsyncClient``, await the result."""
        return self._leader()
