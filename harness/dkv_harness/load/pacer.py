"""The open loop of one process: it lets users send at the times of a schedule, and adds users when none is free.

A user sends one request at a time, so slow answers would lower the rate of a fixed number of them. Added users are of
the same classes as Locust's own, which does not count them. They stay until the test ends.
"""

from __future__ import annotations

import math
import os
import random
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from time import perf_counter
from typing import Any

import gevent
from gevent.hub import Waiter
from gevent.pool import Group
from locust.exception import StopUser

from dkv.runtime import linux
from dkv_harness.load.schedule import Schedule
from dkv_harness.load.window import Window

USERS_MAX = 1_000
"""Of one process. Each has a connection to each node, and Locust provides for 10,000 open files."""
ADDS_PER_TICK = 16
"""Enough for any rate of one process."""
BEHIND_S = 0.005
"""A tick that is so late adds one user at most: this process is behind, and busy users may have their answers waiting.
They catch up sooner than new ones, whose connections would put it further behind."""
TICK_S_MIN = 0.0002
"""More wake-ups tell nothing more, and cost: what is due is taken together."""
COARSE_TICK_S = 0.001
"""Of gevent's own timers, which have to do where the system has no finer one."""


class Pacer:
    """Nobody sends until ``set_rate``. ``window`` gives where to count just now."""

    def __init__(self, environment: Any, window: Callable[[], Window]) -> None:
        self._environment, self._window = environment, window
        self._schedule: Schedule | None = None
        self._weights: Mapping[str, float] = {}
        self._timer = ExitStack()
        self._idle: list[Any] = []
        self._added = Group()
        self._starting: set[Any] = set()
        self._full_s = -math.inf
        """When a request was last due while no user was free and none could be added."""
        self._ticked_s = self._sent_s = 0.0
        self._is_stopped = False

    def turn(self) -> float:
        """Wait until the caller is to send. Returns the intended time, by ``perf_counter``."""
        if self._is_stopped:
            return perf_counter()  # What a user sends as it stops is not held up.
        if self._starting:
            self._starting.discard(gevent.getcurrent())
        intended_s = self._schedule.take(perf_counter()) if self._schedule else None
        if intended_s is None:
            intended_s = self._wait()
        self._sent_s = perf_counter()
        if intended_s <= self._full_s:
            self._window().counts["queued"] += 1
        else:
            self._window().sent(self._sent_s - intended_s)
        return intended_s

    def set_rate(self, rate_per_s: float, weights: Mapping[str, float]) -> None:
        """From now on; 0 is a pause. ``weights``: of the classes of users to add, by name."""
        if rate_per_s == (self._schedule.rate_per_s if self._schedule else 0):
            return
        self._timer.close()
        if self._schedule:
            self._window().counts["unsent"] += self._schedule.overdue(max(self._ticked_s, self._sent_s))
        self._schedule, self._weights = None, weights
        if rate_per_s and not self._is_stopped:
            self._ticked_s = perf_counter()
            self._schedule = Schedule(rate_per_s, self._ticked_s)
            self._start_timer(max(1 / rate_per_s, TICK_S_MIN))

    def stop(self) -> float:
        """Stop the added users, and those of Locust that wait for a turn, which ``--stop-timeout`` would wait for.

        Returns for how long no request could leave before this: Locust takes up to 0.1 s to note who stops it.
        """
        idle_s = perf_counter() - max(self._ticked_s, self._sent_s)
        blocked_s = idle_s - 1 / self._schedule.rate_per_s if self._schedule else 0
        self._is_stopped = True
        self.set_rate(0, {})
        for greenlet in self._added:
            if greenlet.args:
                gevent.spawn(greenlet.args[0].stop, force=not self._environment.stop_timeout)
        if self._environment.stop_timeout:  # Else they are killed, which must not meet them in their ``on_stop``.
            gevent.get_hub().loop.run_callback(self._dismiss)
        return max(0, blocked_s)

    def join(self) -> None:
        """After ``stop``. The added users have as long to finish as Locust's own."""
        self._added.join(self._environment.stop_timeout or 0)
        self._added.kill()

    def _dismiss(self) -> None:
        while self._idle:
            self._idle.pop().throw(StopUser())

    def _wait(self) -> float:
        waiter = Waiter()
        self._idle.append(waiter)
        try:
            intended_s: float = waiter.get()
        except BaseException:
            with suppress(ValueError):
                self._idle.remove(waiter)
            raise
        return intended_s

    def _start_timer(self, tick_s: float) -> None:
        loop = gevent.get_hub().loop
        try:
            descriptor = linux.open_timer(math.ceil(tick_s * 1e9))
        except OSError:
            self._timer.enter_context(timer := loop.timer(0, COARSE_TICK_S)).start(self._tick)
            self._timer.callback(timer.stop)
            return

        def expired() -> None:
            with suppress(BlockingIOError):
                os.read(descriptor, 8)
            self._tick()

        self._timer.callback(os.close, descriptor)
        self._timer.enter_context(watcher := loop.io(descriptor, 1)).start(expired)
        self._timer.callback(watcher.stop)

    def _tick(self) -> None:
        """It runs in gevent's hub, so it must not wait. The user that was last busy goes first: its socket is warm."""
        schedule, now_s = self._schedule, perf_counter()
        if schedule is None:
            return
        is_behind, self._ticked_s = now_s - self._ticked_s > 1 / schedule.rate_per_s + BEHIND_S, now_s
        while self._idle and (intended_s := schedule.take(now_s)) is not None:
            self._idle.pop().switch(intended_s)
        wanted = schedule.overdue(now_s) - len(self._starting)
        if wanted <= 0 or self._idle:
            return
        room = USERS_MAX - len(self._added) - self._environment.runner.user_count
        if room <= 0 or not self._weights:
            self._full_s = now_s
            return
        for _ in range(min(wanted, room, 1 if is_behind else ADDS_PER_TICK)):
            self._await_first_turn(self._added.spawn(self._add))

    def _add(self) -> None:
        if self._is_stopped:
            return
        (name,) = random.choices(list(self._weights), list(self._weights.values()))
        self._window().counts["added"] += 1
        user = self._environment.user_classes_by_name[name](self._environment)
        self._await_first_turn(user.start(self._added))
        self._added.discard(gevent.getcurrent())  # It has held the user's place.

    def _await_first_turn(self, greenlet: Any) -> None:
        self._starting.add(greenlet)
        greenlet.rawlink(self._starting.discard)


class PacedEvent:
    """Stands between a user's ``self.client`` and Locust, so that its requests keep the rate too."""

    WAITED = "dkv_waited_ms"

    def __init__(self, client: Any, pacer: Pacer) -> None:
        self._event, self._request, self._pacer = client.request_event, client.request, pacer
        client.request_event, client.request = self, self._paced

    def _paced(self, *arguments: Any, context: Mapping[str, Any] | None = None, **options: Any) -> Any:
        intended_s = self._pacer.turn()
        waited = {self.WAITED: (perf_counter() - intended_s) * 1e3}
        return self._request(*arguments, context={**(context or {}), **waited}, **options)

    def fire(self, *, response_time: float, context: dict[str, Any], **told: Any) -> None:
        """As Locust's event, with the latency from the intended start."""
        self._event.fire(response_time=response_time + context.pop(self.WAITED, 0), context=context, **told)
