"""A ``Pipeline`` decides which requests of one connection may be in flight together, and gives their replies back in
order. The lane has one for each connection. Pure.

Invariant: the effect is that of serving the requests one by one (RFC 9112 §9.3.2). Requests overlap only where one
queue keeps their order: writes in a group's log, or linearizable reads in its read rounds. A get behind a write goes
into the log too, where it sees the sets before it and none after it. All else waits until the pipeline is empty.

A request that its queue refuses (its slot moves, its leader is deposed) is *taken back*. It is served again, alone,
unless a later one has been served meanwhile. Then its refusal stands, since it would take effect out of its order.
"""

from __future__ import annotations

from collections import deque
from enum import Enum, auto
from typing import Final

from dkv.api.exchange import Exchange
from dkv.api.heads import Head
from dkv.api.response import Response
from dkv.errors import DkvError
from dkv.protocol.pipelining import REQUESTS_MAX
from dkv.runtime.counters import RouteMeter

BYTES_MAX: Final = 1024 * 1024
"""Of the requests in flight on one connection, and so of the replies to its sets, which repeat their values."""

LOGGED_VALUE_BYTES_MAX: Final = 1024
"""A get goes into the log only where it is likely to find no more than this: every replica reads its value, and its
reply cannot be put off."""


class Way(Enum):
    """How a request is served."""

    ALONE = auto()
    WRITE = auto()
    LOG_READ = auto()
    ROUND_READ = auto()


ALONE: Final = Way.ALONE
WRITE: Final = Way.WRITE
LOG_READ: Final = Way.LOG_READ
ROUND_READ: Final = Way.ROUND_READ


class Pipelined(Exchange):
    """A request in a pipeline. ``raw``: its bytes as they came. ``refusal``: why it was taken back, if it ever was."""

    __slots__ = ("head", "raw", "refusal", "response", "way")

    def __init__(self, head: Head, raw: bytes, request_id: str, started: float, meter: RouteMeter) -> None:
        super().__init__(head.name, head.target, head.headers, request_id, started, meter)
        self.head, self.raw = head, raw
        self.way = ALONE
        self.response: Response | None = None
        self.refusal: DkvError | None = None


class Pipeline:
    """``waiting``: read and not begun, in order. ``group``: in whose queue the begun ones are, 0 if there are none.
    ``is_used``: the client has sent a request before the reply to the last one, so it may do that again."""

    __slots__ = ("_begun", "_bytes", "_is_open", "_large", "_running", "_writes", "group", "is_used", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[Pipelined] = deque()
        self.group = 0
        self.is_used = False
        self._begun: deque[Pipelined] = deque()
        self._is_open = True
        self._running = self._writes = self._large = self._bytes = 0

    @property
    def is_empty(self) -> bool:
        """All that was begun has been answered."""
        return not self._begun

    @property
    def has_room(self) -> bool:
        return self._is_open and len(self._begun) < REQUESTS_MAX and self._bytes < BYTES_MAX

    def way_of_write(self) -> Way:
        """``ALONE`` behind reads of a round, which read the state when their round has ended."""
        return ALONE if self._begun and self._begun[-1].way is ROUND_READ else WRITE

    def way_of_read(self, *, is_linearizable: bool, is_strong: bool, has_one_key: bool) -> Way:
        """Other levels answer at once, from whatever state there is."""
        if self._begun and self._begun[-1].way is not ROUND_READ:
            is_behind_write = self._writes > 0 or is_strong
            return LOG_READ if is_behind_write and has_one_key and not self._large else ALONE
        if is_strong:
            return LOG_READ if has_one_key and not self._begun else ALONE
        return ROUND_READ if is_linearizable else ALONE

    def begin(self, request: Pipelined, way: Way, group: int) -> None:
        assert not self._begun or (way is not ALONE and group == self.group), f"{way} of {group} behind {self.group}"
        request.way, self.group, self._is_open = way, group, way is not ALONE
        self._begun.append(request)
        self._running += 1
        self._bytes += len(request.raw)
        if way is WRITE:
            self._count_write(request, 1)

    def is_first(self, request: Pipelined) -> bool:
        """Whether all before it have been answered. A read of a round counts only then."""
        return self._begun[0] is request

    def end(self, request: Pipelined, response: Response) -> None:
        assert request.response is None, "a second reply to one request: a ticket was called twice"
        request.response = response
        self._stop(request)

    def take_back(self, request: Pipelined, refusal: DkvError) -> None:
        """The request had no effect. Nothing more begins until it has been answered, or waits again."""
        request.refusal, self._is_open = refusal, False
        self._stop(request)

    def forget(self, request: Pipelined) -> None:
        """Somebody else answers this request, which ran alone."""
        assert request.way is ALONE, f"a request is handed over from the midst of a pipeline, as {request.way}"
        self._stop(request)
        self._leave(self._begun.pop())

    def next_answered(self) -> Pipelined | None:
        """The next to be replied to: with its ``response``, or with its ``refusal`` if it has none."""
        begun = self._begun
        if begun and begun[0].response is None:
            if self._running:
                return None
            while begun and begun[-1].response is None:
                self.waiting.appendleft(self._leave(begun.pop()))
        return self._leave(begun.popleft()) if begun else None

    def _stop(self, request: Pipelined) -> None:
        self._running -= 1
        if request.way is WRITE:
            self._count_write(request, -1)

    def _count_write(self, request: Pipelined, change: int) -> None:
        self._writes += change
        if request.head.content_length > 2 * LOGGED_VALUE_BYTES_MAX:  # The rest of a body is its key and its id.
            self._large += change

    def _leave(self, request: Pipelined) -> Pipelined:
        self._bytes -= len(request.raw)
        if not self._begun:
            self.group, self._is_open = 0, True
        return request
