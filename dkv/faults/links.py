"""The links of this node to its peers as they should be instead: rules by peer and direction, and who must obey them.

A rule is for a peer's *name* (``n2``, whatever its incarnation) and a direction, ``send`` or ``receive``, and counts
for every byte that goes that way: messages, signs of life, handshakes. ``messages`` in it is for some of them, by name:
``{"n2": {"send": {"delay_s": 0.1, "messages": {"Vote": {"duplicate": 1}}}}}`` (``sorter``). A *cut* is silence, as
packets that vanish make it: nothing arrives, nobody is told, new connections do not come about, and what is closed
meanwhile is closed without a word (``close_when_healed``). Invariant: rules are of this node alone. One that is at both ends of a
link (``send`` here, ``receive`` there) holds even when a process dies meanwhile; one at one end cannot keep the kernel
from reporting that.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import msgspec

from dkv.errors import BadRequest
from dkv.faults.bodies import understood
from dkv.faults.pipe import STRAIGHT, Kind, Pipe, Shape
from dkv.runtime.clock import Clock, MonotonicClock

if TYPE_CHECKING:
    import random


# A pipe that tells messages apart: those of some names have a bad link of their own, before the one that all share.
#
# So an answer can be late, lost or doubled while the heartbeats around it pass. Pure, as ``pipe`` is, and with its
# laws for what has no rule of its own. Names are whatever those who put something in call it by.


T = TypeVar("T")


class Course(Shape, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What one direction of a link does to everything, and in ``messages``, by name, what it does to some before."""

    messages: dict[str, Shape] = msgspec.field(default_factory=dict)

    @property
    def common(self) -> Shape:
        """For everything."""
        return Shape(*(getattr(self, field) for field in Shape.__struct_fields__))


class Sorter(Generic[T]):
    """A ``Pipe`` for all, and one in front of it for each name that ever had a rule."""

    def __init__(self, rng: random.Random, course: Course) -> None:
        self._rng, self.course = rng, course
        self._common: Pipe[T] = Pipe(rng, course.common)
        self._own: dict[str, Pipe[tuple[T, int, Kind]]] = {
            name: Pipe(rng, shape) for name, shape in course.messages.items()
        }

    @property
    def is_straight(self) -> bool:
        """Nothing would happen to what is put in now, whatever it is called."""
        return self._common.is_straight and all(pipe.is_straight for pipe in self._own.values())

    @property
    def waiting_bytes(self) -> int:
        return self._common.waiting_bytes + sum(pipe.waiting_bytes for pipe in self._own.values())

    @property
    def effects(self) -> dict[str, int]:
        """What was done → to how many things; ``Vote lost`` and the like for those with a rule of their own."""
        own = {f"{name} {effect}": n for name, pipe in self._own.items() for effect, n in pipe.effects.items()}
        return {**self._common.effects, **own}

    def put(self, thing: T, size_bytes: int, now: float, kind: Kind = Kind.MESSAGE, name: str = "") -> None:
        """``thing`` sets out."""
        own = self._own.get(name)
        if own is None or own.is_straight:
            self._common.put(thing, size_bytes, now, kind)
        else:
            own.put((thing, size_bytes, kind), size_bytes, now, kind)

    def take_due(self, now: float) -> Iterator[T]:
        """See ``Pipe.take_due``."""
        for pipe in self._own.values():
            for thing, size_bytes, kind in pipe.take_due(now):
                self._common.put(thing, size_bytes, now, kind)
        yield from self._common.take_due(now)

    def next_due(self) -> float:
        """See ``Pipe.next_due``."""
        return min(self._common.next_due(), *(pipe.next_due() for pipe in self._own.values()), float("inf"))

    def reshape(self, course: Course, now: float) -> None:
        """See ``Pipe.reshape``; what waited under a rule that is gone goes on at once."""
        self.course = course
        self._common.reshape(course.common, now)
        for name in {**self._own, **course.messages}:
            own = self._own.setdefault(name, Pipe(self._rng))
            own.reshape(course.messages.get(name, STRAIGHT), now)

    def clear(self) -> None:
        """The link is gone, and what was on it."""
        self._common.clear()
        for pipe in self._own.values():
            pipe.clear()


HELD_OPEN_MAX = 256
"""Connections that were closed in silence and whose other side must not know. A cut peer costs one every few seconds,
at most; beyond this many the oldest is closed aloud, because descriptors are few."""

SLACK_S = 0.001
"""uvloop's timers count in milliseconds and may ring one early."""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


class Direction(StrEnum):
    """As this node sees it."""

    SEND = "send"
    RECEIVE = "receive"


class _Rules(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    send: Course = Course()
    receive: Course = Course()


_NONE = _Rules()


class Transport(Protocol):
    """What is held_open."""

    def abort(self) -> None: ...


class Lane:
    """One direction of one link: a pipe and the timer that empties it. What it carries are calls."""

    def __init__(self, rng: random.Random, clock: Clock, course: Course) -> None:
        """``clock``: a true one, since it is the event loop that waits."""
        self._clock = clock
        self._pipe: Sorter[Callable[[], object]] = Sorter(rng, course)
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_straight(self) -> bool:
        """Whoever would put something in may as well do it directly."""
        return self._pipe.is_straight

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
        """``call`` is called when its time has come: at once, later, twice or never."""
        self._pipe.put(call, size_bytes, self._clock.now(), kind, name)
        self._deliver_due()

    def reshape(self, course: Course) -> None:
        self._pipe.reshape(course, self._clock.now())
        self._deliver_due()

    def clear(self) -> None:
        """The link is gone."""
        self._pipe.clear()
        self._deliver_due()

    def _deliver_due(self) -> None:
        for call in self._pipe.take_due(self._clock.now() + SLACK_S):
            call()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due = self._pipe.next_due()
        if due != float("inf"):
            self._timer = asyncio.get_running_loop().call_later(max(0.0, due - self._clock.now()), self._deliver_due)


class LinkFaults:
    """The rules of one node, and its links' lanes."""

    def __init__(
        self,
        rng: random.Random,
        clock: Clock | None = None,
        *,
        names: Collection[str] = (),
        name_of: Callable[[bytes], str] = lambda body: "",
    ) -> None:
        """``name_of``: what the body of a frame is called, one of ``names``; "" for what has no name."""
        self.name_of, self._names = name_of, names
        self._rng, self._clock = rng, clock if clock is not None else MonotonicClock()
        self._rules: dict[str, _Rules] = {}
        self._lanes: dict[Lane, tuple[str, Direction]] = {}
        self._effects: dict[str, dict[str, int]] = {}
        self._held_open: deque[tuple[str, Transport]] = deque()
        self._watchers: dict[Callable[[], None], None] = {}
        self._changed = asyncio.Event()
        self._closing = False

    # ---- for people and their tools

    def set(self, document: dict[str, Any]) -> None:
        """``PUT /faults/links``: replaces all rules. Raises ``BadRequest``."""
        rules = understood(document, dict[str, _Rules])
        for name, rule in rules.items():
            if not _NAME.fullmatch(name):
                raise BadRequest(f"{name!r} is no name of a node (n2, not n2.3f9a2c1b). No fault was changed.")
            for message in (*rule.send.messages, *rule.receive.messages):
                if message not in self._names:
                    known = ", ".join(self._names) or "none that can be told apart"
                    raise BadRequest(f"No message is called {message!r}; there are {known}. No fault was changed.")
        self._rules = rules
        for lane, (name, direction) in list(self._lanes.items()):
            lane.reshape(self.shape(name, direction))
        for watcher in list(self._watchers):
            if watcher in self._watchers:  # still: the one before may have ended it
                watcher()
        self._close_healed()
        self._changed.set()
        self._changed = asyncio.Event()

    def heal(self) -> None:
        """What was held is delivered now."""
        self.set({})

    def status(self) -> dict[str, Any]:
        """The rules that are in force, as they would be given."""
        rules: dict[str, Any] = msgspec.to_builtins(self._rules)
        return rules

    def effects(self) -> dict[str, dict[str, int]]:
        """Peer → ``send lost`` and the like → how many messages and signs of life, since the node started."""
        total = {name: dict(counts) for name, counts in self._effects.items()}
        for lane, (name, direction) in self._lanes.items():
            _add(total.setdefault(name, {}), direction, lane)
        return {name: counts for name, counts in total.items() if counts}

    # ---- for the links

    def shape(self, name: str, direction: Direction) -> Course:
        """What is in force."""
        rules = self._rules.get(name, _NONE)
        return rules.send if direction is Direction.SEND else rules.receive

    def is_cut(self, name: str) -> bool:
        """In either direction: no connection comes about, since each needs both."""
        return any(self.shape(name, direction).cut for direction in Direction)

    async def passage(self, name: str) -> None:
        """Returns once a connection to ``name`` could come about."""
        while self.is_cut(name):
            await self._changed.wait()

    def lane(self, name: str, direction: Direction) -> Lane:
        """A new one; give it back with ``close_lane``."""
        lane = Lane(self._rng, self._clock, self.shape(name, direction))
        self._lanes[lane] = (name, direction)
        return lane

    def close_lane(self, lane: Lane) -> None:
        """What is on it is lost."""
        name, direction = self._lanes.pop(lane)
        _add(self._effects.setdefault(name, {}), direction, lane)
        lane.clear()

    def watch(self, watcher: Callable[[], None]) -> None:
        """``watcher`` is called after each change of the rules, until ``unwatch``."""
        self._watchers[watcher] = None

    def unwatch(self, watcher: Callable[[], None]) -> None:
        self._watchers.pop(watcher, None)

    def close_when_healed(self, name: str, transport: Transport) -> None:
        """Close ``transport`` once the way to ``name`` is open again: until then nothing can tell the other side."""
        self._held_open.append((name, transport))
        if self._closing or len(self._held_open) > HELD_OPEN_MAX:
            self._held_open.popleft()[1].abort()

    def close(self) -> None:
        """The node stops, and with it every pretence: what is still open is closed."""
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


def _add(counts: dict[str, int], direction: Direction, lane: Lane) -> None:
    for effect, count in lane.effects.items():
        counts[f"{direction} {effect}"] = counts.get(f"{direction} {effect}", 0) + count


def name_in(identity: str) -> str:
    """``n1.3f9a2c1b`` → ``n1``."""
    return identity.rpartition(".")[0] or identity
