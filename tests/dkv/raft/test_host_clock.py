"""The turn's timer under a clock that lies: it rings when the *node's* time has come."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import pytest_asyncio

from dkv.faults.clock import ClockFaults
from dkv.raft.host import Host
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.metrics import Metrics
from tests.waiting import until

pytestmark = pytest.mark.plain


class Sleeper:
    """A group that wants nothing but one turn at ``due``."""

    group = 1

    def __init__(self) -> None:
        self.due = float("inf")
        self.ticks = 0
        self.state = self

    def tick(self) -> None:
        self.ticks += 1

    def next_timer(self) -> float:
        return self.due

    def take_early_messages(self) -> list[Any]:
        return []

    def take_messages(self) -> list[Any]:
        return []

    lacking_bytes = applied_index = 0
    is_leader = False

    def after_commit(self, *, short_of_room: bool = False) -> None: ...

    def has_more_work(self) -> bool:
        return False

    # as its own source
    def hand_over(self, replica: Any) -> None: ...

    def refuse(self, error: Any) -> None: ...


class Source(Sleeper):
    def next_timer(self, replica: Any = None) -> float:  # type: ignore[override]
        return float("inf")


class Disk:
    reserve_bytes = 0

    def commit(self) -> None: ...

    def free_bytes(self) -> int:
        return 0

    def be_sparing(self, sparing: bool) -> None: ...


class Scene:
    def __init__(self) -> None:
        self.faults = ClockFaults()
        self.sleeper = Sleeper()
        self.host = Host(
            storage=Disk(),
            send=lambda node, frames: None,
            clock=self.faults.monotonic,
            metrics=Metrics("0"),
            die=lambda error: pytest.fail(str(error)),  # type: ignore[arg-type, return-value]
        )
        self.faults.on_change.append(self.host.clock_changed)
        self.host.add(self.sleeper, Source())  # type: ignore[arg-type]

    async def time_until(self, fact: Callable[[], bool]) -> float:
        """Real seconds that it took."""
        real = MonotonicClock()
        began = real.now()
        await until(fact)
        return real.now() - began

    async def sleep_until(self, ahead_s: float) -> None:
        """The sleeper wants a turn in so many of the node's seconds; the timer for it is set."""
        self.sleeper.due = self.faults.monotonic.now() + ahead_s
        await self.turn()

    async def turn(self) -> None:
        ticks = self.sleeper.ticks
        self.host.wake()
        await self.time_until(lambda: self.sleeper.ticks > ticks)
        assert self.host._timer.due < float("inf") or self.sleeper.due == float("inf")

    def rings(self) -> bool:
        """The sleeper's time has come, and it had its turn."""
        return self.faults.monotonic.now() >= self.sleeper.due and self.sleeper.ticks > self.ticks

    def start_counting(self) -> None:
        self.ticks = self.sleeper.ticks


@pytest_asyncio.fixture
async def scene() -> AsyncIterator[Scene]:
    scene = Scene()
    await scene.turn()
    yield scene
    await scene.host.stop()


@pytest.mark.asyncio
async def test_a_forward_clock_jump_fires_a_timer_that_was_hours_away(scene: Scene) -> None:
    await scene.sleep_until(10_000.0)
    scene.start_counting()
    scene.faults.set({"monotonic": {"jump_s": 10_001.0}})
    await scene.time_until(scene.rings)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_speeding_up_the_clock_fires_an_already_set_timer_early(scene: Scene) -> None:
    await scene.sleep_until(200.0)
    scene.start_counting()
    scene.faults.set({"monotonic": {"rate": 100.0}})
    await scene.time_until(scene.rings)


@pytest.mark.asyncio
async def test_a_slowed_clock_fires_the_timer_late(scene: Scene) -> None:
    scene.faults.set({"monotonic": {"rate": 0.1}})
    await scene.sleep_until(0.02)
    scene.start_counting()
    assert await scene.time_until(scene.rings) > 0.15


@pytest.mark.asyncio
async def test_a_backward_clock_jump_delays_the_timer(scene: Scene) -> None:
    await scene.sleep_until(0.05)
    scene.start_counting()
    scene.faults.set({"monotonic": {"jump_s": -0.3}})
    assert await scene.time_until(scene.rings) > 0.2
