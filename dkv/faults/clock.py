"""Injected clock faults: jumps and wrong rates of the monotonic clock and the wall clock.

A faulty clock is a linear function of the true time. Each new fault starts a new such function from the clock's current
value.

Invariant: the monotonic clock never goes backwards. If it is told to jump back by 5 s, it stands still for 5 s instead.
The wall clock really jumps. When the faults are removed, the wall clock returns to the true time at once. The monotonic
clock keeps its offset, because removing that would be another jump.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, NamedTuple, cast

import msgspec

from dkv.faults.bodies import understood
from dkv.runtime.clock import Clock, MonotonicClock

JUMP_S_MAX = 86_400.0
"""The largest jump of the monotonic clock that a test may inject: a day, which is far beyond every timeout.

The monotonic clock cannot go backwards, so a backward jump makes it stand still for that long instead.
"""

WALL_JUMP_S_MAX = 1e9
"""The largest jump of the wall clock: about thirty years, so that its time stays positive."""

Rate = Annotated[float, msgspec.Meta(ge=0.01, le=100.0)]


class _Drift(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change of a clock: one jump by ``jump_s``, and from then on ``rate`` seconds per real second."""

    jump_s: Annotated[float, msgspec.Meta(ge=-JUMP_S_MAX, le=JUMP_S_MAX)] = 0.0
    rate: Rate = 1.0


class _WallDrift(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    jump_s: Annotated[float, msgspec.Meta(ge=-WALL_JUMP_S_MAX, le=WALL_JUMP_S_MAX)] = 0.0
    rate: Rate = 1.0


class _Body(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    monotonic: _Drift = _Drift()
    wall: _WallDrift = _WallDrift()


class _Line(NamedTuple):
    """A linear function of the true time: ``value`` at ``start``, growing by ``rate`` per second."""

    start: float
    value: float
    rate: float

    def at(self, true: float) -> float:
        return self.value + (true - self.start) * self.rate


class FaultyClock:
    """A monotonic ``Clock`` that can jump and run at a wrong rate."""

    def __init__(self, true: Clock) -> None:
        self._true = true
        # The linear function and its lower bound share one tuple, so that other threads see them change together.
        self._course = _Line(start := true.now(), start, 1.0), float("-inf")
        self.now: Callable[[], float] = partial(true.now)
        """The function that returns this clock's time.

        Raft reads the time dozens of times in each iteration, so this must be fast. Until the first fault is injected,
        it is a ``partial`` that calls the true clock without running any Python code. A fault then changes that
        ``partial`` in place, because callers may have kept a reference to it.
        """

    def _drifted_now(self) -> float:
        """Return the time. After a backward jump it stands still until the clock has caught up."""
        line, floor = self._course
        return max(floor, line.at(self._true.now()))

    def until(self, due: float) -> float:
        """Return how many real seconds will pass until this clock shows the time ``due``.

        The result becomes wrong if another clock fault is injected (``drift``).
        """
        line, floor = self._course
        return 0.0 if due <= floor else max(0.0, (due - line.at(self._true.now())) / line.rate)

    def drift(self, jump_s: float, rate: float) -> None:
        """Jump once, and run at ``rate`` from now on."""
        line, floor = self._course
        if not jump_s and rate == line.rate:
            return
        true = self._true.now()
        self._course = _Line(true, line.at(true) + jump_s, rate), max(floor, line.at(true))
        cast(Any, self.now).__setstate__((self._drifted_now, (), None, None))  # Gives the partial another function.

    @property
    def rate(self) -> float:
        return self._course[0].rate

    @property
    def offset_s(self) -> float:
        """The seconds by which this clock is ahead of the true one."""
        line, floor = self._course
        true = self._true.now()
        return max(floor, line.at(true)) - true


class FaultyWall:
    """A wall clock that can jump and run at a wrong rate."""

    def __init__(self, true: Callable[[], float]) -> None:
        """``true`` returns the real seconds since the epoch, like ``time.time``."""
        self._true = true
        self._line = _Line(true(), 0.0, 0.0)
        """This clock's offset from the true time, as a linear function.

        An offset is stored instead of an absolute time, so that this clock also changes if the machine's clock is set.
        """

    def now(self) -> float:
        """Seconds since the epoch, as this node sees them."""
        true = self._true()
        return true + self._line.at(true)

    def drift(self, jump_s: float, rate: float) -> None:
        """Jump once by ``jump_s``, and run at ``rate`` from now on."""
        true = self._true()
        self._line = _Line(true, self._line.at(true) + jump_s, rate - 1.0)

    def heal(self) -> None:
        """Return to the true time at once."""
        self._line = _Line(self._true(), 0.0, 0.0)

    @property
    def rate(self) -> float:
        return 1.0 + self._line.rate

    @property
    def offset_s(self) -> float:
        """The seconds by which this clock is ahead of the true one."""
        return self._line.at(self._true())


class ClockFaults:
    """A node's two faulty clocks. The callbacks in ``on_change`` run after each change, so timers can be set again."""

    def __init__(self, true: Clock | None = None, wall: Callable[[], float] = time.time) -> None:
        self.monotonic = FaultyClock(true if true is not None else MonotonicClock())
        self.wall = FaultyWall(wall)
        self.on_change: list[Callable[[], None]] = []

    def set(self, document: dict[str, Any]) -> None:
        """Handle ``PUT /faults/clock``. Raises ``BadRequest``.

        The body can have faults for the monotonic clock and for the wall clock. A clock that it omits runs at the
        normal rate again.
        """
        body = understood(document, _Body)
        self.monotonic.drift(body.monotonic.jump_s, body.monotonic.rate)
        self.wall.drift(body.wall.jump_s, body.wall.rate)
        self._changed()

    def heal(self) -> None:
        self.monotonic.drift(0.0, 1.0)
        self.wall.heal()
        self._changed()

    def status(self) -> dict[str, Any]:
        """Return each clock's rate, and as ``offset_s`` how far it is ahead of the machine's."""
        return {
            name: {"rate": clock.rate, "offset_s": round(clock.offset_s, 6)}
            for name, clock in (("monotonic", self.monotonic), ("wall", self.wall))
        }

    def wall_ms(self) -> int:
        """Milliseconds since the epoch, as this node sees them."""
        return self.wall_us() // 1000

    def wall_us(self) -> int:
        return int(self.wall.now() * 1_000_000)

    def _changed(self) -> None:
        for callback in self.on_change:
            callback()
