"""Enforces the deadlines of operations whose outcome goes to a callback (a ``Ticket``).

A timer per request would cost more than the rest of the request's bookkeeping, so one sweep now and then checks all
deadlines. Invariant: an operation that times out before it was handed to the log fails as "not applied"; one that
times out later fails as "unknown". Each ticket gets one outcome.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from dkv.errors import DkvError, Outcome, Timeout
from dkv.raft.contracts import Ticket
from dkv.runtime.clock import NEVER, Clock

SWEEP_S = 0.02
"""The shortest interval between two checks of all deadlines, and so how late a timeout may be noticed.

It is far below any deadline that a person sets.
"""
SWEEP_S_MAX: Final = 0.25
FEW_WAITERS: Final = 256
"""With fewer waiters than this, their deadlines are checked only when one is due, or after ``SWEEP_S_MAX``.

More frequent checks would wake a moderately loaded node one extra time for every two requests. With this many waiters
or more, the check runs soon, because it also frees the waiters that have finished.
"""


class Waiter:
    """A pending operation with a deadline. It wraps a ``Ticket``, the callback that receives the operation's outcome.

    ``appended`` is true once the operation may be in the Raft log. ``done`` is true once the operation has completed,
    failed, timed out or been abandoned. Any outcome that arrives after that is ignored.
    """

    __slots__ = ("_ticket", "appended", "deadline", "done", "what")

    def __init__(self, what: str, deadline: float, ticket: Ticket) -> None:
        """``what`` names the operation in the timeout's message. ``deadline`` is in the clock's seconds."""
        self.what = what
        self.deadline = deadline
        self.appended = False
        self.done = False
        self._ticket: Ticket | None = ticket

    def complete(self, value: Any) -> None:
        if not self.done:
            self._end().complete(value)

    def fail(self, error: DkvError) -> None:
        if not self.done:
            self._end().fail(error)

    def _end(self) -> Ticket:
        """Mark the waiter as done, and return its ``Ticket``, the callback for the operation's outcome.

        The waiter drops its reference to the ticket. Otherwise hundreds of finished tickets would stay alive until the
        next check of the deadlines, and fill the CPU's cache.
        """
        ticket = self._ticket
        self._ticket = None
        self.done = True
        assert ticket is not None, "a waiter that had ended was opened again"
        return ticket

    def expire(self) -> None:
        """Fail the operation with ``Timeout``. If it may already be in the Raft log, the error reports an unknown
        outcome.
        """
        if self.appended:
            text = f"The {self.what} was not confirmed within its deadline; it may still take effect."
            self.fail(Timeout(text, outcome=Outcome.UNKNOWN))
        else:
            text = f"The {self.what} was not started within its deadline; nothing was changed. Try again."
            self.fail(Timeout(text, outcome=Outcome.NOT_APPLIED))


class FutureTicket:
    """A ``Ticket`` (callback for an operation's outcome) that resolves a future, so that a coroutine can await it."""

    __slots__ = ("future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[Any] = loop.create_future()

    def complete(self, value: Any) -> None:
        if not self.future.done():
            self.future.set_result(value)

    def fail(self, error: DkvError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class Waiters:
    """Holds the waiters of one node, and expires those whose deadline has passed."""

    def __init__(self, clock: Clock, loop: asyncio.AbstractEventLoop) -> None:
        self._clock = clock
        self._loop = loop
        self._waiting: list[Waiter] = []
        self._timer: asyncio.TimerHandle | None = None
        self._sweep_at = NEVER

    def __len__(self) -> int:
        return sum(not waiter.done for waiter in self._waiting)

    def add(self, waiter: Waiter) -> None:
        """Start watching the waiter's deadline."""
        self._waiting.append(waiter)
        if self._timer is None or waiter.deadline < self._sweep_at - SWEEP_S or len(self._waiting) == FEW_WAITERS:
            self._sweep_by(waiter.deadline)

    def _sweep_by(self, deadline: float) -> None:
        now = self._clock.now()
        sweep_at = max(min(deadline, now + SWEEP_S_MAX) if len(self._waiting) < FEW_WAITERS else now, now + SWEEP_S)
        if self._timer is None or sweep_at < self._sweep_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(self._clock.until(sweep_at), SWEEP_S), self._sweep)
            self._sweep_at = sweep_at

    async def outcome(self, begin: Callable[[Ticket], Waiter | None]) -> Any:
        """Start an operation with ``begin(ticket)``, wait for it, and return its result or raise its error.

        ``ticket`` is the callback to which the operation reports its outcome. If this coroutine is cancelled, the
        ``Waiter`` that ``begin`` returned is marked as done, and its outcome is ignored.
        """
        ticket = FutureTicket(self._loop)
        waiter = begin(ticket)
        try:
            return await ticket.future
        finally:
            if waiter is not None:
                waiter.done = True

    def clock_changed(self) -> None:
        """Check all deadlines soon, because the clock has jumped or changed its speed."""
        self._sweep_at = NEVER
        self._sweep_by(-NEVER)

    def fail_all(self, error: DkvError) -> None:
        """Fail all waiters because the node stops. An operation that may be in the log gets an unknown outcome."""
        for waiter in list(self._waiting):
            outcome = Outcome.UNKNOWN if waiter.appended else Outcome.NOT_APPLIED
            waiter.fail(type(error)(error.message, outcome=outcome))

    def _sweep(self) -> None:
        self._timer = None
        now = self._clock.now()
        self._waiting = [waiter for waiter in self._waiting if not waiter.done]
        for waiter in [waiter for waiter in self._waiting if waiter.deadline <= now]:
            waiter.expire()
        if self._waiting:
            self._sweep_by(min([waiter.deadline for waiter in self._waiting]))
