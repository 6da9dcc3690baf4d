"""HTTP pipelining: decides which requests of one connection may be in flight together, and orders their replies.

The lane (dkv's own fast HTTP handler) has one ``Pipeline`` for each connection. This module does no I/O.

Invariant: the effect is the same as serving the requests one by one (RFC 9112 §9.3.2). So requests may overlap only if
a single queue of one Raft group keeps them in order. There are two such queues:

- The group's log orders writes. A get that follows a write goes through the log too, so it sees the earlier sets and
  none of the later ones.
- The group's ReadIndex *rounds* order linearizable reads. A round is one confirmation of leadership that serves many
  reads.

Any other request waits until the pipeline is empty.

A group may refuse a request, because the key moves to another group or the leader is deposed. The request is then
*taken back*, and is served again with no other request in flight. But if a later request has been served meanwhile, a
retry would take effect out of order, so the client gets the refusal.
"""

from collections import deque
from enum import Enum, auto
from typing import Final

from dkv.api.admission.limits import LOGGED_VALUE_BYTES_MAX
from dkv.api.exchange import Exchange
from dkv.api.lane.heads import Head
from dkv.api.response import Response
from dkv.errors import DkvError
from dkv.protocol.pipelining import REQUESTS_MAX
from dkv.runtime.counters import RouteMeter

BYTES_MAX: Final = 1024 * 1024
"""The limit for the total size of the requests in flight on one connection.

It also bounds the size of the replies to sets, which echo the values.
"""


class Way(Enum):
    """How a pipelined request is served.

    ``ALONE``: with no other request of its connection in flight. ``WRITE``: as a write in the Raft log. ``LOG_READ``:
    as a get that goes through the Raft log. ``ROUND_READ``: as a linearizable read by ReadIndex.
    """

    ALONE = auto()
    WRITE = auto()
    LOG_READ = auto()
    ROUND_READ = auto()


ALONE: Final = Way.ALONE
WRITE: Final = Way.WRITE
LOG_READ: Final = Way.LOG_READ
ROUND_READ: Final = Way.ROUND_READ


class Pipelined(Exchange):
    """A request in a connection's pipeline.

    ``raw`` has the request's bytes as received. If the request was withdrawn without effect (``Pipeline.take_back``),
    ``refusal`` is the error that caused that.
    """

    __slots__ = ("head", "raw", "refusal", "response", "way")

    def __init__(self, head: Head, raw: bytes, request_id: str, started: float, meter: RouteMeter) -> None:
        super().__init__(head.name, head.target, head.headers, request_id, started, meter)
        self.head = head
        self.raw = raw
        self.way = ALONE
        self.response: Response | None = None
        self.refusal: DkvError | None = None

    @property
    def takes_chunks(self) -> bool:
        return self.head.minor_version > 0


class Pipeline:
    """The requests of one connection that are in flight or waiting.

    - ``waiting``: the requests that are parsed but not begun, in order.
    - ``group``: the Raft group in whose queue the begun requests are, or 0.
    - ``is_used``: the client has sent a request without waiting for the previous reply, so it may do that again.
    """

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
        """Whether every begun request has been answered."""
        return not self._begun

    @property
    def has_room(self) -> bool:
        return self._is_open and len(self._begun) < REQUESTS_MAX and self._bytes < BYTES_MAX

    def way_of_write(self) -> Way:
        """Return whether the next write may overlap with earlier requests (``WRITE``) or must wait for them
        (``ALONE``).

        It must wait if it follows a linearizable read by ReadIndex (``ROUND_READ``). Such a read looks at the state
        only after the leadership is confirmed, and must not see the later write.
        """
        return ALONE if self._begun and self._begun[-1].way is ROUND_READ else WRITE

    def way_of_read(self, *, is_linearizable: bool, is_strong: bool, has_one_key: bool) -> Way:
        """Return how the next read is served: by ReadIndex, through the Raft log, or with no other request in flight.

        A read at a level below linearizable never uses ReadIndex, because it is answered at once from the current
        state.
        """
        if self._begun and self._begun[-1].way is not ROUND_READ:
            is_behind_write = self._writes > 0 or is_strong
            return LOG_READ if is_behind_write and has_one_key and not self._large else ALONE
        if is_strong:
            return LOG_READ if has_one_key and not self._begun else ALONE
        return ROUND_READ if is_linearizable else ALONE

    def begin(self, request: Pipelined, way: Way, group: int) -> None:
        assert not self._begun or (way is not ALONE and group == self.group), f"{way} of {group} behind {self.group}"
        request.way = way
        self.group = group
        self._is_open = way is not ALONE
        self._begun.append(request)
        self._running += 1
        self._bytes += len(request.raw)
        if way is WRITE:
            self._count_write(request, 1)

    def is_first(self, request: Pipelined) -> bool:
        """Whether all earlier requests of the connection have been answered.

        Only then may a linearizable read by ReadIndex (``ROUND_READ``) be answered.
        """
        return self._begun[0] is request

    def end(self, request: Pipelined, response: Response) -> None:
        assert request.response is None, "a second reply to one request: a ticket was called twice"
        request.response = response
        self._stop(request)

    def take_back(self, request: Pipelined, refusal: DkvError) -> None:
        """Withdraw a request that was refused without having any effect, so that it can be retried.

        The pipeline then begins no other request until ``next_answered`` has dealt with this one. That method either
        queues the request for the retry, or returns it to be answered with ``refusal``.
        """
        request.refusal = refusal
        self._is_open = False
        self._stop(request)

    def forget(self, request: Pipelined) -> None:
        """Remove the only request in flight from the pipeline, because it is handed to aiohttp."""
        assert request.way is ALONE, f"a request is handed over from the midst of a pipeline, as {request.way}"
        self._stop(request)
        self._leave(self._begun.pop())

    def next_answered(self) -> Pipelined | None:
        """Remove and return the oldest request if its reply can be sent now, and otherwise return None.

        The reply is the request's ``response``, or its ``refusal`` if it has no response.

        This method also arranges retries. Once no request is running, each request that ``take_back`` has withdrawn is
        moved back to ``waiting``, unless a later request has already been served.
        """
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
        if request.head.content_length > 2 * LOGGED_VALUE_BYTES_MAX:  # Twice, to allow for key and id.
            self._large += change

    def _leave(self, request: Pipelined) -> Pipelined:
        self._bytes -= len(request.raw)
        if not self._begun:
            self.group = 0
            self._is_open = True
        return request
