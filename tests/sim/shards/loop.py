"""An asyncio loop for each simulated process, all in one thread and on one virtual clock."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

import pysyncobj.syncobj

from tests.sim.clock import VirtualClock

CALLS_MAX = 100_000
"""At one instant. A process that makes more of them spins."""


class Call:
    """What asyncio calls a handle."""

    __slots__ = ("arguments", "function", "loop")

    def __init__(self, loop: Loop, function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.loop, self.function, self.arguments = loop, function, arguments

    def cancel(self) -> None:
        self.function = None

    def __call__(self) -> None:
        if self.function is not None:
            self.loop.run(self)


class Loop(asyncio.AbstractEventLoop):
    """It is also the process's ``Clock``, with an origin and a rate of its own."""

    def __init__(self, clock: VirtualClock, origin_s: float = 0.0, rate: float = 1.0) -> None:
        self._clock, self._origin_s, self._rate = clock, origin_s, rate
        self._ready: deque[Call] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_due = self._is_closed = self.is_paused = False
        self.thread_s: Callable[[], float] | None = None
        """Draws the duration of work in a thread. Without it, such work takes no time."""

    def time(self) -> float:
        return self._origin_s + self._clock.time * self._rate

    now = time

    def until(self, due: float) -> float:
        return max(0.0, due - self.time())

    def call_soon(self, function: Callable[..., object], *arguments: Any, context: object = None) -> Call:
        self._ready.append(call := Call(self, function, arguments))
        if not self._is_due:
            self._is_due = True
            self._clock.after(0, self.run)
        return call

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, function: Callable[..., object], *arguments: Any) -> Call:
        self._clock.after(delay / self._rate, call := Call(self, function, arguments))
        return call

    def call_at(self, when: float, function: Callable[..., object], *arguments: Any) -> Call:
        return self.call_later(self.until(when), function, *arguments)

    def run_in_executor(self, executor: None, work: Callable[[], object]) -> asyncio.Task[Any]:
        async def run() -> object:
            if self.thread_s is not None:
                await asyncio.sleep(self.thread_s())
            return work()

        return self.create_task(run())

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, work: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(work, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not (self.is_paused or self._is_closed)

    def is_closed(self) -> bool:
        return self._is_closed

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Only the collector calls this, for what a crash has left. An error of a callback ends the world."""

    def run(self, call: Call | None = None) -> None:
        if call is not None:
            self._ready.append(call)
        if self.is_running():
            self._drain()

    def resume(self) -> None:
        self.is_paused = False
        self._clock.after(0, self.run)

    def close(self) -> None:
        """Tasks are unwound here, or the collector would run their ``finally`` at any time, on another's loop."""
        assert asyncio._get_running_loop() is None, "from Python 3.14 on, a task cannot end a process: use clock.after"
        self._is_closed = True
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            self._drain()

    def _drain(self) -> None:
        ready, self._is_due = self._ready, True
        asyncio._set_running_loop(self)
        pysyncobj.syncobj.monotonicTime = self.time  # The library has one clock for all of its objects.
        try:
            for _ in range(CALLS_MAX):
                if not ready:
                    return
                call = ready.popleft()
                if call.function is not None:
                    call.function(*call.arguments)
            raise AssertionError(f"a process spins in {call.function}")
        finally:
            self._is_due = False
            asyncio._set_running_loop(None)
