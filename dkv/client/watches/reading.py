"""The steps of a watch: connect, accept, read, open a standby, break. No I/O; both forms of a watch perform them.

``Watching`` chooses the nodes and the timeouts. ``docs/internals/client.md`` has the table of states.

Invariant: an interruption, such as Ctrl-C, loses no event. The events of a read are stored as a ``Batch`` in a single
assignment. If the interruption comes before that assignment, the connection is dropped, and the watch resumes after the
previous batch. An interruption also ends the generator, so all state is kept outside it, and each *turn* is a new one.
"""

import math
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple, Protocol, Self

from dkv.client import forks
from dkv.client.interruptions import raise_if_interruption
from dkv.client.requests.protocol import Reply
from dkv.client.requests.steps import TIMED_OUT, Raise, Wait
from dkv.client.transport.dialling import is_refused
from dkv.client.transport.pacing import NoPermit
from dkv.client.waits import GRACE_S
from dkv.client.watches.watching import (
    BrokenStream,
    Changes,
    Connect,
    IfQuiet,
    StreamReader,
    WatchEvent,
    Watching,
    is_stream,
    not_streaming,
)
from dkv.errors import DkvError, WrongCluster
from dkv.runtime.certificates import explain

TRANSPORT_ERRORS = (OSError, EOFError, ValueError)
"""How a connection fails. eventlet raises ``EOFError`` after a fork, and ``ValueError`` means an invalid host name."""


class Link(Protocol):
    """The connection of one stream."""

    is_in_step: bool
    """Whether a node has accepted the watch here, and all bytes that were taken from the socket are stored as events.

    If it is false when a turn begins, the last turn was interrupted, and bytes may be lost.
    """

    def close(self) -> None: ...


class Standby[L](Protocol):
    """A second stream that a watch opens in the background, when its first seems dead (``failover``).

    Once ``is_done`` is true, ``reply`` has the reply's status and headers, or None if no reply came.
    """

    node: str
    link: L
    reply: Reply | None

    @property
    def is_done(self) -> bool: ...

    def close(self) -> None: ...


class Open[L](NamedTuple):
    """Wait for a permit to connect (``pacing``), and then send the request on ``link``, if it ``is_wanted`` by then.

    The result is a stream's status and headers, a whole refusal, or None if nothing was sent.
    """

    link: L
    connect: Connect
    is_wanted: Callable[[], bool]


class OpenStandby(NamedTuple):
    """Begin to send the request in the background. The result is the ``Standby``."""

    connect: Connect


class Receive[L](NamedTuple):
    """Wait for data. The result is the body's next bytes, ``b""`` at its end, or None after ``timeout_s``."""

    link: L
    timeout_s: float


class LearnMembers:
    """Let the client refresh its list of members if that is due, since the program may make no other calls."""


type Step[L] = Open[L] | OpenStandby | Receive[L] | Wait | LearnMembers
type Steps[L] = Generator[Step[L], Any]


class Batch(NamedTuple):
    """The events that one read has delivered, each with its resume token. ``end_token`` is the position after all."""

    events: Iterator[tuple[str, WatchEvent]]
    end_token: str


class Position:
    """How far the program has read a watch, and for how long it may read. A forked child goes on from its copy."""

    def __init__(self, token: str, timeout_s: float) -> None:
        self.token = token
        self.batch = Batch(iter(()), token)
        self.is_closed = False
        self.is_served = False
        """Whether a node has ever accepted the watch. Until then, it tries for ``GRACE_S`` beyond its timeout."""
        self._ends_at = time.monotonic() + timeout_s
        self._first_used_at = math.inf

    def left_s(self) -> float:
        now = time.monotonic()
        if self.is_served:
            return self._ends_at - now
        self._first_used_at = min(self._first_used_at, now)  # No node was asked before, so none has failed.
        return max(self._ends_at, self._first_used_at) + GRACE_S - now

    def is_open(self) -> bool:
        return not self.is_closed and (self._ends_at == math.inf or self.left_s() > 0)


class Reading[L: Link]:
    """The streams of one watch in one process. A forked child gets a ``successor``, which connects anew."""

    def __init__(
        self,
        watching: Watching,
        position: Position,
        lock: Callable[[], threading.RLock],
        clock: Callable[[], float],
        new_link: Callable[[], L],
    ) -> None:
        """``lock`` returns the client's lock in the current process."""
        self.process = forks.current()
        self._watching = watching
        self._position = position
        self._lock = lock
        self._clock = clock
        self._new_link = new_link
        self.link: L | None = None
        self.standby: Standby[L] | None = None
        self._reader = StreamReader()
        self._heard_at = time.monotonic()

    def successor(self) -> Self:
        return type(self)(self._watching, self._position, self._lock, self._clock, self._new_link)

    @property
    def is_connected(self) -> bool:
        """Whether a stream is open, and a token is known. Without one, a reconnect would miss changes."""
        return self.link is not None and self.link.is_in_step and bool(self._position.batch.end_token)

    def trouble(self) -> DkvError | None:
        with self._lock():
            if not self._position.is_open():
                self._watching.end_silence()
            return self._watching.trouble(self._clock())

    def take_changes(self) -> Changes:
        """Return the whole current batch, as a mirror reads it."""
        batch = self._position.batch
        return Changes([event for _, event in batch.events], batch.end_token, not self._reader.is_leaderless)

    def turn(self) -> Steps[L]:
        """Pause, or ask one node, or read until a new batch has come or the stream is gone."""
        self._watching.token = self._position.batch.end_token
        if self.link is not None and self.link.is_in_step:
            return self._reading(self.link)
        return self._connecting()

    def drop(self) -> None:
        self._drop_standby()
        self._drop_link()

    # Connect and accept

    def _connecting(self) -> Steps[L]:
        self.drop()
        with self._lock():
            self._watching.hung_up(self._clock())
            step = self._watching.next_step(self._clock())
        if isinstance(step, Raise):
            raise step.error
        self._watching.report_failure()
        if isinstance(step, Wait):
            yield step
            return
        try:
            yield from self._asking(step)
        except DkvError, GeneratorExit:
            raise
        except BaseException:
            # A program may interrupt each attempt, as by an alarm, and would then never see one fail.
            if time.monotonic() >= self._heard_at + self._watching.late_s:
                self._watching.note_silence()
            raise

    def _asking(self, connect: Connect) -> Steps[L]:
        link = self.link = self._new_link()
        try:
            reply: Reply | None = yield Open(link, connect, self._is_node_still_wanted)
            if reply is not None and is_stream(reply):
                with self._lock():
                    self._watching.opened(self._clock(), reply.headers)
                self._accept(link)
                return
        except NoPermit as error:
            if not self._watching.queued(self._clock()):
                self._break(error)
            return
        except (*TRANSPORT_ERRORS, WrongCluster) as error:
            self._break(error)
            return
        self.drop()
        if reply is None:
            return
        if reply.status < 300:
            raise not_streaming(reply, connect.node)
        with self._lock():
            refusal = self._watching.refused(reply, self._clock())
        if refusal is not None:
            raise refusal

    def _is_node_still_wanted(self) -> bool:
        self._watching.queued(self._clock())
        return not self._watching.should_choose_again(self._clock())

    def _accept(self, link: L) -> None:
        self._reader = self._watching.new_reader()
        self._heard_at = time.monotonic()
        self._position.is_served |= bool(self._position.batch.end_token)
        self.link = link
        link.is_in_step = True

    # Read

    def _reading(self, link: L) -> Steps[L]:
        """The timeouts count from the last data, so a dead node is detected even if each read is interrupted."""
        position = self._position
        batch = position.batch
        while self.link is link and position.batch is batch and position.is_open():
            quiet_s = time.monotonic() - self._heard_at
            is_standby_done = None if self.standby is None else self.standby.is_done
            read = self._watching.next_read(self._reader, is_standby_done, quiet_s, self._clock())
            try:
                data: bytes | None = yield Receive(link, read.timeout_s)
                if data:
                    self._keep(data)
                    link.is_in_step = True
            except (*TRANSPORT_ERRORS, BrokenStream) as error:
                self._break(error)
                return
            if data:
                self._watching.report_data()
                yield LearnMembers()
            elif data is not None:
                self._break(None)
            elif position.is_open():  # Otherwise the wait was cut short.
                yield from self._after_quiet(link, read.if_quiet)

    def _keep(self, data: bytes) -> None:
        position = self._position
        self._heard_at = time.monotonic()
        received = self._reader.feed(data)
        events = [(token, event) for token, event in received if event is not None]
        if events or not self._reader.is_leaderless:
            self._drop_standby()
        if received:
            position.is_served = True
            position.batch = Batch(iter(events), received[-1][0])
            if not position.token and received[0][1] is None:
                position.token = received[0][0]

    # Standby

    def _after_quiet(self, link: L, action: IfQuiet) -> Steps[L]:
        match action:
            case IfQuiet.NOTE_SILENCE:
                self._watching.note_silence()
            case IfQuiet.OPEN_STANDBY:
                with self._lock():
                    connect = self._watching.standby(self._clock())
                self.standby = yield OpenStandby(connect)
            case IfQuiet.SETTLE_STANDBY:
                self._settle_standby(link)
            case IfQuiet.GIVE_UP:
                self._break(TimeoutError(TIMED_OUT))
        self._watching.report_failure()

    def _settle_standby(self, link: L) -> None:
        standby = self.standby
        assert standby is not None, "a standby is settled that was never opened"
        link.is_in_step = False
        with self._lock():
            has_moved = self._watching.settle_standby(standby.node, standby.reply, self._clock())
        if has_moved:
            self._drop_link()
            link = self.link = standby.link
            self.standby = None
            self._accept(link)
        else:
            standby.close()
            self.standby = None
            link.is_in_step = True

    def _drop_standby(self) -> None:
        if self.standby is not None:
            self.standby.close()
            self.standby = None
            self._watching.drop_standby(self._clock())

    # Break

    def _break(self, error: Exception | None) -> None:
        if error is not None:
            raise_if_interruption(error)
        self.drop()
        if not self._position.is_open() or not self.process.is_current:  # The node is not at fault.
            return
        reader = self._reader
        with self._lock():
            self._watching.broke(
                reader.end if error is None else explain(error),
                self._clock(),
                is_refused=is_refused(error),
                next_node=reader.next_node,
                has_stopped=reader.has_stopped,
            )

    def _drop_link(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            link.close()
