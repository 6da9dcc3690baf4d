"""Delays the requests that allow it (``dkv.protocol.delays``), and then begins them all at the same moment.

Writes that begin together share a log entry and its fsync, or a bundle if they are forwarded.

Invariant: a request is delayed before anything else is done with it, and then served as if it had just arrived. So the
delay does not count against the limit of requests in flight, a timeout or a latency, and no other request waits for it.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from dkv.api.exchange import KEEP_ALIVE, Exchange
from dkv.protocol import delays
from dkv.runtime.clock import NEVER, Clock

REQUESTS_MAX: Final = 128
"""This many delayed requests begin at once. More would save little, and hold up other requests for too long."""

BODY_BYTES_MAX: Final = 4096
"""A larger body that has arrived is not delayed. It has some fifty renewals, which are worth their own log entry."""


class _Delayed(NamedTuple):
    exchange: Exchange
    delay_s: float
    begin: Callable[[], None]


class Delays:
    """One node's delayed requests. ``members_digest`` returns the value of ``delays.MEMBERS_HEADER``."""

    def __init__(self, clock: Clock, members_digest: Callable[[], str]) -> None:
        self._clock = clock
        self._members_digest = members_digest
        self._delayed: list[_Delayed] = []
        self._timer: asyncio.TimerHandle | None = None
        self._ends_at = NEVER

    def add(self, exchange: Exchange, begin: Callable[[], None]) -> bool:
        """Return whether the request is delayed. If so, ``begin`` is called later, and must not raise."""
        delay_s = delays.allowed_s(exchange.header(KEEP_ALIVE) or "")
        if not delay_s or len(exchange.content or b"") > BODY_BYTES_MAX:
            return False
        self._delayed.append(_Delayed(exchange, delay_s, begin))
        self._end_within(delay_s if len(self._delayed) < REQUESTS_MAX else 0.0)
        return True

    async def wait(self, exchange: Exchange) -> None:
        """Return when the request is to begin."""
        is_due = asyncio.Event()
        if self.add(exchange, is_due.set):
            await is_due.wait()

    def end(self) -> None:
        """Begin all delayed requests now."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        self._ends_at = NEVER
        delayed, self._delayed = self._delayed, []
        members = f"{delays.MEMBERS_HEADER}: {self._members_digest()}\r\n"
        now = self._clock.now()
        for exchange, delay_s, begin in delayed:
            waited_s = min(now - exchange.started, delay_s)  # Any more is the latency of a busy node.
            exchange.started += waited_s
            exchange.reply_headers = f"{delays.DELAYED_HEADER}: {waited_s:.3f}\r\n{members}"
            begin()

    def _end_within(self, seconds: float) -> None:
        ends_at = self._clock.now() + seconds
        if ends_at < self._ends_at:
            if self._timer is not None:
                self._timer.cancel()
            self._ends_at = ends_at
            self._timer = asyncio.get_running_loop().call_later(seconds, self.end)
