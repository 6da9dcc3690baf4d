"""Injected link faults: the rules for each peer and direction, and the delay queues that apply them.

A rule names a peer, such as ``n2``, and a direction, ``send`` or ``receive``. It applies to any node of that name, and
to all traffic in that direction: messages, keep-alives and handshakes. ``messages`` adds rules for single message
types, as in ``{"n2": {"send": {"delay_s": 0.1, "messages": {"Vote": {"duplicate": 1}}}}}``. Each delay queue is a
``Shaper``.

A *cut* acts like dropped packets: nothing arrives, no error is raised, and new connections are not established. The
peer does not see that a connection was closed until the cut ends (``close_when_healed``).

The *base delay* simulates the normal latency of a link, and the rules add to it. It is applied by the receiver. At the
sender it would be distorted, because a leader blocks in its disk flush right after sending an entry, and could not
release the delayed message until then.

Invariant: rules act on this node only. So a cut must be set at both ends (``send`` on this node, ``receive`` on the
peer) in order to hold when a process dies. If it is set at one end only and that process dies, the operating system
closes its connections, and the other end notices.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from dkv.errors import BadRequest
from dkv.faults.bodies import understood
from dkv.faults.pipe import STRAIGHT, Kind, Pipe, Shape
from dkv.faults.timers import Handle, Timers
from dkv.runtime.clock import NEVER, Clock, MonotonicClock

if TYPE_CHECKING:
    import random


class Course(Shape, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The faults injected into one direction of a link, for all traffic and for single message types.

    ``messages`` maps a message type to extra faults, which are applied before the faults for all traffic.
    """

    messages: dict[str, Shape] = msgspec.field(default_factory=dict)

    @property
    def common(self) -> Shape:
        """The faults that apply to all traffic."""
        return Shape(*(getattr(self, field) for field in Shape.__struct_fields__))


class Sorter[T]:
    """Applies the injected faults to one direction of a link, with optional extra faults per message type. Does no I/O.

    A ``Pipe`` is a queue that delays, loses or duplicates items. All traffic passes through one common pipe. A message
    type that has faults of its own first passes through a separate pipe. So a test can, for example, delay only votes
    while heartbeats pass normally.
    """

    def __init__(self, rng: random.Random, course: Course, base_delay_s: float = 0.0) -> None:
        self._rng = rng
        self.course = course
        self._common: Pipe[T] = Pipe(rng, course.common, base_delay_s)
        self._own: dict[str, Pipe[tuple[T, int, Kind]]] = {
            name: Pipe(rng, shape) for name, shape in course.messages.items()
        }

    @property
    def is_straight(self) -> bool:
        """Whether traffic of every message type would now pass without any delay or fault."""
        return self._common.is_straight and all(pipe.is_straight for pipe in self._own.values())

    @property
    def waiting_bytes(self) -> int:
        return self._common.waiting_bytes + sum(pipe.waiting_bytes for pipe in self._own.values())

    @property
    def effects(self) -> dict[str, int]:
        """How often each fault effect occurred. For a message type with its own rule, the key is like ``Vote lost``."""
        own = {f"{name} {effect}": n for name, pipe in self._own.items() for effect, n in pipe.effects.items()}
        return {**self._common.effects, **own}

    def put(self, thing: T, size_bytes: int, now: float, kind: Kind = Kind.MESSAGE, name: str = "") -> None:
        """Put an item of the message type ``name`` on the link."""
        own = self._own.get(name)
        if own is None or own.is_straight:
            self._common.put(thing, size_bytes, now, kind)
        else:
            own.put((thing, size_bytes, kind), size_bytes, now, kind)

    def take_due(self, now: float) -> Iterator[T]:
        """Yield the items that have arrived by ``now``, in order."""
        for pipe in self._own.values():
            for thing, size_bytes, kind in pipe.take_due(now):
                self._common.put(thing, size_bytes, now, kind)
        yield from self._common.take_due(now)

    def next_due(self) -> float:
        """Return when an item next leaves any of the pipes, or infinity if none will."""
        due = self._common.next_due()
        for pipe in self._own.values():
            due = min(due, pipe.next_due())
        return due

    def reshape(self, course: Course, now: float) -> None:
        """Replace the link's faults by ``course``. The new faults also apply to the items in transit.

        If a message type no longer has a rule of its own, the items that this rule was delaying are released at once.
        """
        self.course = course
        self._common.reshape(course.common, now)
        for name in {**self._own, **course.messages}:
            own = self._own.setdefault(name, Pipe(self._rng))
            own.reshape(course.messages.get(name, STRAIGHT), now)

    def clear(self) -> None:
        """Drop everything in transit."""
        self._common.clear()
        for pipe in self._own.values():
            pipe.clear()


HELD_OPEN_MAX = 256
"""The maximum number of sockets that are kept open only to simulate a network cut.

If this node closes a connection to a peer that is cut off, the peer must not notice, so the socket is not really closed
yet. Each such peer adds at most one socket every few seconds. Beyond this limit the oldest is really closed, to save
file descriptors.
"""

PART_S = 0.05
PART_BYTES_MIN = 4096
"""On a link with simulated limited bandwidth, a large message is split into parts. These constants set their size.

A part holds the bytes that the link carries in ``PART_S`` seconds, but at least ``PART_BYTES_MIN``. The minimum limits
the number of parts in a full queue.
"""

RESEND_S = 0.2
"""On a link with injected packet loss, the simulated delay until a lost HTTP request or reply is retransmitted.

It equals TCP's minimum retransmission timeout on Linux.
"""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


class Direction(StrEnum):
    """The direction of traffic, as seen from this node."""

    SEND = "send"
    RECEIVE = "receive"


class _Rules(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    send: Course = Course()
    receive: Course = Course()


_NONE = _Rules()


class Transport(Protocol):
    """The part of a transport that ``close_when_healed`` needs."""

    def abort(self) -> None: ...


class Shaper:
    """A delay queue that applies the injected faults to one direction of one link.

    Each queued item is a callback that delivers a piece of traffic. A timer calls it at its simulated arrival time.
    """

    def __init__(self, pipe: Sorter[Callable[[], object]], clock: Clock, timers: Timers) -> None:
        """Create the shaper. ``clock`` must be the real clock, without injected clock faults.

        The reason is that the delays are waited out on the event loop, which runs in real time.
        """
        self._clock = clock
        self._pipe = pipe
        self._timers = timers
        self._timer: Handle | None = None
        self._timer_due = NEVER
        self.is_straight = self._pipe.is_straight
        """Whether the shaper currently neither delays nor changes traffic, so that callers may bypass it.

        The value is cached because it is read for every message.
        """

    @property
    def is_cut(self) -> bool:
        return self._pipe.course.cut

    @property
    def waiting_bytes(self) -> int:
        return self._pipe.waiting_bytes

    @property
    def effects(self) -> dict[str, int]:
        return self._pipe.effects

    def put(self, call: Callable[[], object], size_bytes: int, kind: Kind, name: str = "") -> None:
        """Send one item over the faulty link. The callback ``call`` delivers it.

        Depending on the injected faults, the callback is called at once, later, twice or never.
        """
        if self.is_straight:
            call()
        else:
            self._pipe.put(call, size_bytes, self._clock.now(), kind, name)
            self._deliver_due()

    def put_leading_parts(self, on_part: Callable[[], object], size_bytes: int) -> int:
        """Simulate the gradual arrival of a large message on a link with limited bandwidth.

        The message's size is divided into parts, and all but the last are queued. ``on_part`` is called each time one
        of them has crossed the link. The result is the size of the last part. The caller must then queue the real
        message with ``put``, giving that size.
        """
        rate_bytes_s = self._pipe.course.rate_bytes_s
        if rate_bytes_s is None:
            return size_bytes
        part_bytes = max(PART_BYTES_MIN, int(rate_bytes_s * PART_S))
        while size_bytes > part_bytes:
            self.put(on_part, part_bytes, Kind.SIGN)
            size_bytes -= part_bytes
        return size_bytes

    def reshape(self, course: Course) -> None:
        self._pipe.reshape(course, self._clock.now())
        self._deliver_due()

    def clear(self) -> None:
        """Drop everything in transit."""
        self._pipe.clear()
        self._deliver_due()

    def _deliver_due(self) -> None:
        self.is_straight = self._pipe.is_straight
        for call in self._pipe.take_due(self._clock.now() + self._timers.slack_s):
            call()
        self.is_straight = self._pipe.is_straight
        self._set_timer(self._pipe.next_due())

    def _set_timer(self, due: float) -> None:
        if due == self._timer_due:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_due = due
        if due != NEVER:
            self._timer = self._timers.call_later(max(0.0, due - self._clock.now()), self._on_timer)

    def _on_timer(self) -> None:
        self._set_timer(NEVER)
        self._deliver_due()


class LinkFaults:
    """The network faults injected into one node's links, and the delay queues (``Shaper``) that apply them."""

    def __init__(
        self,
        rng: random.Random,
        clock: Clock | None = None,
        *,
        names: Collection[str] = (),
        name_of: Callable[[bytes], str] = lambda body: "",
        base_delay_s: float = 0.0,
        timers: Timers | None = None,
    ) -> None:
        """The callback ``name_of`` returns the message type of an encoded message, so that rules can match on it.

        Its result is one of ``names``, or "" if the data have no message type.
        """
        self.name_of = name_of
        self.timers = timers if timers is not None else Timers()
        self._base_delays_s = {Direction.SEND: 0.0, Direction.RECEIVE: base_delay_s}
        self._names = names
        self._rng = rng
        self._clock = clock if clock is not None else MonotonicClock()
        self._rules: dict[str, _Rules] = {}
        self._shapers: dict[Shaper, tuple[str, Direction]] = {}
        self._effects: dict[str, dict[str, int]] = {}
        self._http_turns: dict[tuple[str, Direction], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._held_open: deque[tuple[str, Transport]] = deque()
        self._watchers: dict[Callable[[], None], None] = {}
        self._changed = asyncio.Event()
        self._closing = False

    # ---- called by the fault port

    def set(self, document: dict[str, Any]) -> None:
        """Handle ``PUT /faults/links``, which replaces all rules. Raises ``BadRequest``."""
        rules = understood(document, dict[str, _Rules])
        for name, rule in rules.items():
            if not _NAME.fullmatch(name):
                raise BadRequest(f"{name!r} is not a node name (write n2, not n2.3f9a2c1b). No fault was changed.")
            for message in (*rule.send.messages, *rule.receive.messages):
                if message not in self._names:
                    known = ", ".join(self._names) or "none that can be told apart"
                    raise BadRequest(f"No message is called {message!r}; there are {known}. No fault was changed.")
        self._rules = rules
        for shaper, (name, direction) in list(self._shapers.items()):
            shaper.reshape(self.shape(name, direction))
        for watcher in list(self._watchers):
            if watcher in self._watchers:  # An earlier watcher may have removed it.
                watcher()
        self._close_healed()
        self._changed.set()
        self._changed = asyncio.Event()

    def heal(self) -> None:
        """Remove all link fault rules, and deliver the traffic that they held back."""
        self.set({})

    def status(self) -> dict[str, Any]:
        """Return the current rules, in the form that ``set`` takes."""
        rules: dict[str, Any] = msgspec.to_builtins(self._rules)
        return rules

    def effects(self) -> dict[str, dict[str, int]]:
        """Return, by peer, how often each effect (such as ``send lost``) has occurred since the node started."""
        total = {name: dict(counts) for name, counts in self._effects.items()}
        for shaper, (name, direction) in self._shapers.items():
            _add(total.setdefault(name, {}), direction, shaper)
        return {name: counts for name, counts in total.items() if counts}

    # ---- called by the links

    def shape(self, name: str, direction: Direction) -> Course:
        """Return the current faults for a peer and direction."""
        rules = self._rules.get(name, _NONE)
        return rules.send if direction is Direction.SEND else rules.receive

    def base_delay_s(self, direction: Direction) -> float:
        return self._base_delays_s[direction]

    @property
    def has_rules(self) -> bool:
        return bool(self._rules)

    def is_cut(self, name: str) -> bool:
        """Return whether either direction is cut. No connection can be established then."""
        return any(self.shape(name, direction).cut for direction in Direction)

    async def passage(self, name: str) -> None:
        """Wait until the link to ``name`` is not cut."""
        while self.is_cut(name):
            await self._changed.wait()

    async def cross(self, name: str, size_bytes: int = 0, *, is_reply: bool = False) -> None:
        """Delay an HTTP request to the node ``name``, or its reply, according to the injected link faults.

        The other node does not apply its own fault rules to HTTP, so this node simulates both ends. It uses the worse
        of its send and receive rules for both directions. During a cut, the wait lasts until the cut ends or the
        caller's own timeout expires. A change of the rules also affects a request or reply that is still waiting here.
        """
        rules = self._rules.get(name, _NONE)
        delay_s = self.base_delay_s(Direction.RECEIVE) + max(rules.send.delay_s, rules.receive.delay_s)
        if delay_s:
            await self.timers.sleep(delay_s)
        if rules is not _NONE:
            await self._wait_bandwidth(name, size_bytes, Direction.RECEIVE if is_reply else Direction.SEND)
            await self._resend_while_lost(name)
            await self.passage(name)

    async def _wait_bandwidth(self, name: str, size_bytes: float, direction: Direction) -> None:
        """Wait as long as ``size_bytes`` need on a link with limited bandwidth.

        Concurrent requests share the bandwidth: each is split into parts, and the requests take turns to send one part.
        """
        while size_bytes > 0 and self._least_rate_bytes_s(name):
            async with self._http_turns[name, direction]:
                if rate_bytes_s := self._least_rate_bytes_s(name):
                    part_bytes = min(size_bytes, rate_bytes_s * PART_S)
                    await self.timers.sleep(part_bytes / rate_bytes_s)
                    size_bytes -= part_bytes

    def _least_rate_bytes_s(self, name: str) -> float | None:
        rates = [self.shape(name, direction).rate_bytes_s for direction in Direction]
        return min(filter(None, rates), default=None)

    async def _resend_while_lost(self, name: str) -> None:
        while self._rng.random() < max(self.shape(name, direction).loss for direction in Direction):
            await self.timers.sleep(RESEND_S)

    def shaper(self, name: str, direction: Direction) -> Shaper:
        """Create the delay queue that applies the faults for one peer and direction. Release it with
        ``close_shaper``.
        """
        course = self.shape(name, direction)
        shaper = Shaper(Sorter(self._rng, course, self.base_delay_s(direction)), self._clock, self.timers)
        self._shapers[shaper] = (name, direction)
        return shaper

    def close_shaper(self, shaper: Shaper) -> None:
        """Release a shaper, and drop what is in transit on it."""
        name, direction = self._shapers.pop(shaper)
        _add(self._effects.setdefault(name, {}), direction, shaper)
        shaper.clear()

    def watch(self, watcher: Callable[[], None]) -> None:
        """``watcher`` is called after each change of the rules, until ``unwatch``."""
        self._watchers[watcher] = None

    def unwatch(self, watcher: Callable[[], None]) -> None:
        self._watchers.pop(watcher, None)

    def close_when_healed(self, name: str, transport: Transport) -> None:
        """Close ``transport``, but only once the injected cut toward the node ``name`` has ended.

        On a really broken network, the peer would not learn of the close before then either.
        """
        self._held_open.append((name, transport))
        if self._closing or len(self._held_open) > HELD_OPEN_MAX:
            self._held_open.popleft()[1].abort()

    def close(self) -> None:
        """At node shutdown, abort the connections that were kept open to hide their close from a cut-off peer."""
        self._closing = True
        while self._held_open:
            self._held_open.popleft()[1].abort()

    def _close_healed(self) -> None:
        held_open, self._held_open = self._held_open, deque()
        for name, transport in held_open:
            if self.shape(name, Direction.SEND).cut:
                self._held_open.append((name, transport))
            else:
                transport.abort()


def _add(counts: dict[str, int], direction: Direction, shaper: Shaper) -> None:
    for effect, count in shaper.effects.items():
        counts[f"{direction} {effect}"] = counts.get(f"{direction} {effect}", 0) + count


def name_in(identity: str) -> str:
    """Return the node name that is part of a node identity: ``n1`` for ``n1.3f9a2c1b``."""
    return identity.rpartition(".")[0] or identity
