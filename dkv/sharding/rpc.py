"""Requests between nodes, carried over the links that Raft uses.

Sharding, watches and backups register their handlers with ``Rpc``.

Invariant: a request is served at most once, even if a link duplicates its frame. A process remembers which requests it
has served, but a restart erases that memory. So each process has a random incarnation id (``life`` in the code). A
request carries the id of the process that it is meant for, and a restarted node does not serve it.

A request that is refused before it is sent has the outcome "not applied". If it was sent and gets no answer, the
outcome is "unknown". Requests are identified on the wire by the name of their class, so these classes must not be
renamed.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from typing import Any, Final, Protocol

import msgspec

from dkv.directory import name_in
from dkv.errors import (
    BY_CODE,
    Busy,
    DkvError,
    InternalError,
    LeaderHint,
    LeadershipLost,
    NoLeader,
    Outcome,
    Timeout,
    TooLarge,
    Unimplemented,
)
from dkv.kv.commands import UNREADABLE
from dkv.raft.contracts import GroupId, NodeId, Ticket
from dkv.raft.waiters import Waiter, Waiters
from dkv.runtime.clock import NEVER, Clock
from dkv.sharding.tasks import Tasks

CHANNEL: Final[GroupId] = 0
"""The group id in the frames of RPCs. No Raft group has it."""
ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit of an answer, which must fit into one frame."""
SERVED_MAX: Final = 8192
"""The maximum number of requests from other nodes that are served at once. It is twice one Raft group's limit."""
NUMBERS_KEPT: Final = 4096
LIVES_KEPT: Final = 64
"""The number of sending processes whose request numbers a node remembers, in order to detect duplicate frames.

For each process, the last ``NUMBERS_KEPT`` numbers are remembered. A request with an even older number is dropped,
since it may have been served already.
"""
MARGIN_S: Final = 0.05
"""The node that serves a request times out this much earlier than the caller.

The caller then receives the serving node's error, which is more precise than its own timeout would be.
"""
BULK_S_MAX: Final = 120.0
"""How long a large answer may take to arrive.

At 1 Mbit/s, that is enough time to wait behind a full flow-control window of Raft appends.
"""

log = logging.getLogger(__name__)


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all requests. Later versions may add fields with defaults at the end."""


class Hello(Request, frozen=True):
    """An empty request, sent to learn the serving process's incarnation id (``life``), which every answer carries.

    Any incarnation of the node may serve it.
    """


class _Failure(msgspec.Struct, array_like=True, gc=False):
    """A ``DkvError`` on the wire."""

    code: str
    message: str
    outcome: Outcome
    retryable: bool
    retry_after_s: float | None
    leader: LeaderHint | None


class _RequestFrame(msgspec.Struct, array_like=True, gc=False, tag=100):
    """The frame of a request. ``name`` is the request's class.

    The sender's incarnation id (``life``) and ``number`` together identify the request.
    """

    life: int
    number: int
    name: str
    timeout_s: float
    body: bytes
    server_life: int | None = None
    """The incarnation id of the process that is to serve the request, or None for any process."""


class _AnswerFrame(msgspec.Struct, array_like=True, gc=False, tag=101):
    """The frame of an answer. ``life`` and ``number`` are those of the request."""

    life: int
    number: int
    failure: _Failure | None
    body: bytes = b""
    server_life: int | None = None


_encode: Final = msgspec.msgpack.Encoder().encode
_frames: Final[msgspec.msgpack.Decoder[_RequestFrame | _AnswerFrame]] = msgspec.msgpack.Decoder(
    _RequestFrame | _AnswerFrame
)
_decoder_of: Final[Callable[[Any], msgspec.msgpack.Decoder[Any]]] = cache(msgspec.msgpack.Decoder)


class Links(Protocol):
    """What ``Rpc`` needs of ``dkv.net.peers.Peers``."""

    def send(self, node: NodeId, frames: Sequence[tuple[GroupId, bytes]]) -> None: ...

    def is_up(self, node: NodeId) -> bool: ...


class _Seen:
    """The request numbers that one process has used, to detect repeated frames."""

    def __init__(self) -> None:
        self._numbers: OrderedDict[int, None] = OrderedDict()
        self._floor = 0

    def is_new(self, number: int) -> bool:
        if number <= self._floor or number in self._numbers:
            return False
        self._numbers[number] = None
        if len(self._numbers) > NUMBERS_KEPT:
            self._floor = max(self._floor, self._numbers.popitem(last=False)[0])
        return True


class Rpc:
    """One node's RPC client and server. ``life`` is a random number that identifies this process."""

    def __init__(self, me: NodeId, life: int, links: Links, waiters: Waiters, tasks: Tasks, clock: Clock) -> None:
        self.me = me
        self.life = life
        self._links = links
        self._waiters = waiters
        self._tasks = tasks
        self._clock = clock
        self._handlers: dict[str, tuple[type[Request], Callable[[Any, float], Awaitable[Any]]]] = {}
        self._pending: dict[int, tuple[NodeId, Waiter]] = {}
        self._seen: dict[int, _Seen] = {}
        self._outbox: dict[NodeId, list[tuple[GroupId, bytes]]] = {}
        self._lives: dict[NodeId, int | None] = {}
        """For each node, the incarnation id of its process that last answered. Forgotten when a link to the
        node ends.
        """
        self._number = self._serving = 0
        self._senders: set[NodeId] = set()
        self.on_lost: Callable[[NodeId], None] = lambda node: None
        """Called when a link to or from a node has ended."""
        self.serve(Hello, _nothing)

    def serve[R: Request](self, kind: type[R], handler: Callable[[R, float], Awaitable[Any]]) -> None:
        """Register the handler of a kind of request. ``handler(request, deadline)`` answers, or raises a
        ``DkvError``.
        """
        assert kind.__name__ not in self._handlers, f"two requests are named {kind.__name__}"
        self._handlers[kind.__name__] = (kind, handler)

    def reaches(self, node: NodeId) -> bool:
        return node == self.me or self._links.is_up(node)

    def take_senders(self) -> set[NodeId]:
        """Return the nodes from which a frame has come since the last call."""
        senders, self._senders = self._senders, set()
        return senders

    async def ask[T](
        self, node: NodeId, request: Request, answer: type[T], deadline: float, serve_s: float = NEVER
    ) -> T:
        """Send a request to ``node``, which may be this one, and return the answer, decoded as the type ``answer``.

        A remote node may spend at most ``serve_s`` on the request. The remaining time until ``deadline`` is for the
        network.
        """
        if node == self.me:
            value: T = await self._handlers[type(request).__name__][1](request, deadline)
            return value
        if node not in self._lives:
            await self._greet(node, deadline)
        if node not in self._lives:
            raise _out_of_reach(node)
        return await self._exchange(node, self._lives[node], request, answer, deadline, serve_s)

    async def ask_for_bulk[T](
        self, node: NodeId, request: Request, answer: type[T], timeout_s: float, deadline: float = NEVER
    ) -> T:
        """Like ``ask``, for a large answer: keep waiting after ``timeout_s`` while the answer may be crossing a slow
        link.

        A link delivers in order. So the answer is considered lost only when the answer to a later request arrives
        first. If the node is dead, the link closes, which fails the request.
        """
        now = self._clock.now()
        if node == self.me:
            return await self.ask(node, request, answer, min(deadline, now + timeout_s))
        deadline = min(deadline, now + BULK_S_MAX)
        asking = self._tasks.spawn(self.ask(node, request, answer, deadline, serve_s=timeout_s))
        try:
            await asyncio.wait([asking], timeout=timeout_s)
            while not asking.done() and (now := self._clock.now()) < deadline:
                if await self._answers_by(node, min(deadline, now + timeout_s)):
                    await asyncio.wait([asking], timeout=MARGIN_S)  # The two answers may have come together.
                    break
            if not asking.done():
                raise Timeout(f"{name_in(node)} did not answer in time.")
            return asking.result()
        finally:
            asking.cancel()

    async def _answers_by(self, node: NodeId, deadline: float) -> bool:
        try:
            await self.ask(node, Hello(), type(None), deadline)
        except Timeout:
            return False
        return True

    async def _greet(self, node: NodeId, deadline: float) -> None:
        try:
            await self._exchange(node, None, Hello(), type(None), deadline)
        except Timeout:
            text = f"{name_in(node)} did not answer in time. Nothing was sent; try again shortly."
            raise Timeout(text, outcome=Outcome.NOT_APPLIED) from None
        except DkvError as error:  # An error answer also carries the life, which is all that is needed.
            log.debug("%s did not answer the RPC handshake: %s", node, error)

    async def _exchange[T](
        self, node: NodeId, life: int | None, request: Request, answer: type[T], deadline: float, serve_s: float = NEVER
    ) -> T:
        if not self._links.is_up(node):
            raise _out_of_reach(node)
        self._number = number = self._number + 1

        def begin(ticket: Ticket) -> Waiter:
            waiter = Waiter(f"request to {name_in(node)}", deadline, ticket)
            waiter.appended = True
            self._pending[number] = (node, waiter)
            self._waiters.add(waiter)
            left_s = min(serve_s, deadline - self._clock.now())
            timeout_s = max(left_s - MARGIN_S, left_s / 2)
            self._send(
                node, _RequestFrame(self.life, number, type(request).__name__, timeout_s, _encode(request), life)
            )
            return waiter

        try:
            value: T = _decoder_of(answer).decode(await self._waiters.outcome(begin))
            return value
        finally:
            del self._pending[number]

    def lost(self, node: NodeId) -> None:
        """Fail the pending requests to ``node``, because a link has ended and may have lost a request or its answer."""
        self._lives.pop(node, None)
        self.on_lost(node)
        for asked, waiter in list(self._pending.values()):
            if asked == node:
                text = f"The link to {name_in(node)} ended after the request was sent; it may have taken effect."
                waiter.fail(LeadershipLost(text, retry_after_s=MARGIN_S))

    def deliver(self, sender: NodeId, body: bytes) -> None:
        self._senders.add(sender)
        try:
            frame = _frames.decode(body)
        except UNREADABLE as error:
            log.debug("a frame from %s cannot be read: %s", sender, error)
            return
        if isinstance(frame, _RequestFrame):
            self._seen[frame.life] = seen = self._seen.pop(frame.life, None) or _Seen()
            if len(self._seen) > LIVES_KEPT:
                del self._seen[next(iter(self._seen))]
            if seen.is_new(frame.number):
                self._tasks.spawn(self._answer(sender, frame))
        elif frame.life == self.life and frame.number in self._pending:
            waiter = self._pending[frame.number][1]
            if not waiter.done:
                self._lives[sender] = frame.server_life
            waiter.complete(frame.body) if frame.failure is None else waiter.fail(_error_of(frame.failure))

    async def _answer(self, sender: NodeId, asked: _RequestFrame) -> None:
        answer = _AnswerFrame(asked.life, asked.number, None, server_life=self.life)
        self._serving += 1
        try:
            answer.body = await self._carry_out(asked)
        except DkvError as error:
            answer.failure = _Failure(
                error.code, error.message, error.outcome, error.retryable, error.retry_after_s, error.leader
            )
        finally:
            self._serving -= 1
        self._send(sender, answer)

    async def _carry_out(self, asked: _RequestFrame) -> bytes:
        if asked.server_life not in (None, self.life):
            text = f"{name_in(self.me)} was restarted after the request was sent; it may have taken effect before."
            raise LeadershipLost(text, retry_after_s=MARGIN_S)
        if self._serving > SERVED_MAX:
            raise Busy(f"{name_in(self.me)} serves {SERVED_MAX} requests of other nodes already. Nothing was done.")
        try:
            kind, handler = self._handlers[asked.name]
            request = _decoder_of(kind).decode(asked.body)
        except (KeyError, *UNREADABLE):
            raise Unimplemented(f"{name_in(self.me)} does not know the request {asked.name}: upgrade it.") from None
        body = _encode(await handler(request, self._clock.now() + asked.timeout_s))
        if len(body) > ANSWER_BYTES_MAX:
            raise TooLarge(
                f"One group's values come to {len(body)} bytes, but the limit between nodes is {ANSWER_BYTES_MAX}. "
                "Writes of the request took effect; ask for fewer keys at once.",
                outcome=Outcome.UNKNOWN,
            )
        return body

    def _send(self, node: NodeId, frame: _RequestFrame | _AnswerFrame) -> None:
        if not self._outbox:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outbox.setdefault(node, []).append((CHANNEL, _encode(frame)))

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for node, frames in outbox.items():
            self._links.send(node, frames)


async def _nothing(request: Hello, deadline: float) -> None:
    return None


def _out_of_reach(node: NodeId) -> NoLeader:
    return NoLeader(f"{name_in(node)} cannot be reached. Nothing was sent; try again shortly.")


def _error_of(failure: _Failure) -> DkvError:
    return BY_CODE.get(failure.code, InternalError)(
        failure.message,
        outcome=failure.outcome,
        leader=failure.leader,
        retry_after_s=failure.retry_after_s,
        retryable=failure.retryable,
    )
