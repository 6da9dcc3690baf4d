"""Lets the requests that wait for the same key share linearizable reads of it, and one copy of its value.

Each read decodes the value anew, or fetches it from another node. So only one read of a key runs at a time, and its
result goes to all requests that asked before it began.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from dkv.errors import DkvError, Outcome, Timeout
from dkv.kv.commands import Row, Value
from dkv.kv.history import Change, row_of
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import NEVER, Clock

RECENT_S: Final = 0.25
"""The maximum age of a read's result that a waiting request may reuse for its periodic check of the key.

Thousands of requests that wait for one key then cause only four reads a second.
"""

VALUES_MAX: Final = 3
"""The number of a key's recent values that are cached, so that the requests waiting for the key share one copy.

Three allow for the old value, a short-lived intermediate value, and the new value.
"""


class Reading(NamedTuple):
    """A key's ``row``, as of the ``revision`` of its ``group``."""

    group: GroupId
    revision: int
    row: Row | None


class SharedReads:
    """The linearizable reads of one key, shared among the requests that wait for it.

    ``read_key(deadline)`` performs one read. Reads are numbered in the order in which they begin.
    """

    def __init__(self, read_key: Callable[[float], Awaitable[Reading]], clock: Clock) -> None:
        self._read_key = read_key
        self._clock = clock
        self._values: deque[Value] = deque(maxlen=VALUES_MAX)
        self._decoded: deque[tuple[bytes, Row | None]] = deque(maxlen=VALUES_MAX)
        self._running: asyncio.Event | None = None
        self._begun_number = 0
        self._ended_number = 0
        self._outcome: Reading | DkvError | None = None
        self._recent_until = -NEVER

    def recent(self) -> Reading | None:
        """Return the result of the last read if that read began within ``RECENT_S``, and otherwise None."""
        if isinstance(self._outcome, Reading) and self._clock.now() < self._recent_until:
            return self._outcome
        return None

    async def read(self, deadline: float) -> Reading:
        """Return the result of a read that began after this call, or raise its error."""
        needed_number = self._begun_number + 1
        while self._ended_number < needed_number:
            if self._running is None:
                await self._run(deadline)
            else:
                await self._wait_for(self._running, deadline)
        if isinstance(self._outcome, DkvError):
            raise self._outcome.with_traceback(None)
        assert self._outcome is not None, "a read has ended without an outcome"
        return self._outcome

    def row_of(self, change: Change) -> Row | None:
        """Return the row that ``change``, a set of the key, wrote. The row is decoded once, and cached for other
        requests.
        """
        for record, row in self._decoded:
            if record is change.record:
                return row
        row = self._shared(row_of(change))
        self._decoded.appendleft((change.record, row))
        return row

    def _shared(self, row: Row | None) -> Row | None:
        """Return a row equal to ``row`` that shares its value object with the other waiting requests, to save
        memory.
        """
        if row is None:
            return None
        for value in self._values:
            if value == row.value:
                return replace(row, value=value)
        self._values.appendleft(row.value)
        return row

    async def _run(self, deadline: float) -> None:
        """Perform one read on behalf of all waiting callers.

        If this task is cancelled, another caller begins the next read.
        """
        running = self._running = asyncio.Event()
        self._begun_number += 1
        began_at = self._clock.now()
        try:
            reading = await self._read_key(deadline)
            self._outcome = reading._replace(row=self._shared(reading.row))
        except DkvError as error:
            self._outcome = error
        finally:
            self._running = None
            running.set()
        self._ended_number = self._begun_number
        self._recent_until = began_at + RECENT_S

    async def _wait_for(self, running: asyncio.Event, deadline: float) -> None:
        try:
            async with asyncio.timeout(self._clock.until(deadline)):
                await running.wait()
        except TimeoutError:
            text = "The key could not be read within the deadline; nothing was changed. Try again."
            raise Timeout(text, outcome=Outcome.NOT_APPLIED) from None
