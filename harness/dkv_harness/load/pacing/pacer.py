"""The open loop of one Locust process: it lets users send at scheduled times, and adds users when none is idle.

A user sends one request at a time, so with a fixed number of users slow replies would lower the rate. Added users are
of the same classes as Locust's own, but Locust does not count them. They stay until the test ends.
"""

import math
import os
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from time import perf_counter, process_time
from typing import Any

import gevent
from gevent.hub import Waiter
from gevent.lock import Semaphore
from gevent.pool import Group
from locust.env import Environment
from locust.exception import StopUser
from locust.runners import STATE_RUNNING

from dkv_harness.generators.schedule import Schedule
from dkv_harness.load.counters.window import Window
from dkv_harness.load.pacing.growth import DiallingGrowth, Growth
from dkv_harness.load.pacing.mix import Mix
from dkv_harness.load.patches.parts import wrap
from dkv_harness.load.patches.raised import RAISED, USER
from dkv_harness.load.patches.runners import runner_of
from dkv_harness.runtime import linux

USERS_MAX = 1_000
"""The most users in one process. Each may need a connection to every node, and Locust allows for 10,000 open files."""
TICK_S_MIN = 0.0005
"""The shortest interval between ticks. One tick sends all due requests, and they still count as punctual."""
LAST = -2
"""The lowest priority of a watcher in gevent's loop."""
COARSE_TICK_S = 0.001
"""The resolution of gevent's own timers, which are used where the system has no finer one."""
HANDSHAKES_EVERY_S = 0.02
"""The minimum interval between the TLS handshakes of two users while the load is running.

One user's handshakes cost this process a few milliseconds. Many at once would delay the handling of all replies, and
the pacer would react by adding still more users.
"""
HANDSHAKES_PAUSE_S_MAX = 0.2
"""The maximum pause between one user's TLS handshakes and the next user's.

The pause is three times the CPU time of the handshakes, including any wait for a core. That leaves a slow machine time
for its requests. Network waits, as for a distant node, do not lengthen the pause.
"""
HANDSHAKING_USERS_MAX = 32
"""The most users that connect at once. Hundreds would wait for each other's handshakes until they time out."""
FIRST_REQUEST_S = 0.5
"""How long after its ``on_start`` an added user is expected to ask the pacer for its first request.

A user that sends only through a client of its own never asks, and must not delay the warm-up.
"""


def _awake_s() -> float:
    """Return how long this process has run or waited for a core."""
    return process_time() + linux.processor_wait_s()


class Pacer:
    """Releases users one at a time, so that they send at a fixed rate. No user sends before ``set_rate`` is called.

    ``window`` returns the ``Window`` in which requests are currently counted. ``users_dial`` says that added users
    make their TLS handshakes within their requests, where ``handshakes`` cannot pace them.
    """

    def __init__(self, environment: Environment, window: Callable[[], Window], *, users_dial: bool = False) -> None:
        self._environment = environment
        self._window = window
        self._schedule: Schedule | None = None
        self._rate_per_s = 0.0
        self._mix = Mix()
        growth = DiallingGrowth if users_dial else Growth
        self._growth = growth(_awake_s, perf_counter())
        self._timer = ExitStack()
        self._idle: defaultdict[str, list[Any]] = defaultdict(list)
        """The gevent waiters of the users that are waiting to send, by class name."""
        self._added = Group()
        self._added_by_class = Counter[str]()
        self._starting: dict[Any, str] = {}
        """Maps the greenlet of each added user that has not yet called ``wait_until_due`` to its class name."""
        self._expected_by_s: dict[Any, float] = {}
        """For each user in ``_starting`` whose ``on_start`` has returned: its deadline for calling
        ``wait_until_due``.
        """
        self._paced_classes: set[str] = set()
        """The user classes of which at least one user has called ``wait_until_due``, and so follows the pacer.

        The pacer adds at most one user of any other class. Such users may send at their own pace, so adding more would
        change the load.
        """
        self._provided: Mapping[str, float] = {}
        self._connecting = 0
        self._handshaking = Semaphore(HANDSHAKING_USERS_MAX)
        self._handshakes_from_s = 0.0
        """When the next user may make its TLS handshakes; 0 if none has made any."""
        self._was_ready = False
        self._full_s = -math.inf
        """The last time at which a request was due while no user was idle and none could be added."""
        self._ticked_s = self._sent_s = 0.0
        self._is_rate_over = self._is_stopped = False

    def is_ready(self) -> bool:
        """Whether the initial users are running and connected, so that measuring can begin. Once true, it
        stays true.
        """
        runner = runner_of(self._environment)
        self._was_ready |= not self._connecting and bool(runner.user_count or runner.state == STATE_RUNNING)
        return self._was_ready

    @property
    def is_paused(self) -> bool:
        return self._schedule is None

    @property
    def paced_classes(self) -> list[str]:
        return sorted(self._paced_classes)

    @property
    def starting(self) -> int:
        """The number of users that are not yet ready to send, and are expected to become so."""
        now_s = perf_counter()
        expected = sum(now_s < self._expected_by_s.get(greenlet, math.inf) for greenlet in self._starting)
        return max(expected, self._connecting)

    def provide(self, users: Mapping[str, float]) -> None:
        """Start users until each class has the number that ``users`` gives for it.

        If the total exceeds USERS_MAX, all numbers are scaled down by the same factor.
        """
        self._provided = users
        running = self._added_by_class + Counter(runner_of(self._environment).user_classes_count)
        part = USERS_MAX / max(USERS_MAX, sum(users.values()))
        for name, count in users.items():
            if not self._environment.user_classes_by_name[name].fixed_count:
                for _ in range(math.ceil(count * part) - running[name]):
                    self._add(name)

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Keep the load from beginning while a user connects inside this context."""
        self._connecting += 1
        try:
            yield
        finally:
            self._connecting -= 1

    @contextmanager
    def handshakes(self) -> Iterator[None]:
        """Pace the TLS handshakes that a user makes inside this context, before its first request."""
        at_s = perf_counter()
        if not self.is_paused:
            at_s = max(self._handshakes_from_s, at_s)
        self._handshakes_from_s = at_s + HANDSHAKES_EVERY_S
        gevent.sleep(at_s - perf_counter())
        with self._handshaking:
            before_s = _awake_s()
            yield
        pause_s = min(3 * (_awake_s() - before_s), HANDSHAKES_PAUSE_S_MAX)
        self._handshakes_from_s = max(self._handshakes_from_s, perf_counter() + pause_s)

    def wait_until_due(self, user_class: str) -> float:
        """Wait until the calling user may send. Return the request's scheduled time, by ``perf_counter``."""
        if self._is_stopped:
            return perf_counter()  # Do not delay requests that a user sends while it stops.
        if user_class not in self._paced_classes:
            self._paced_classes.add(user_class)
            if self._provided:
                self.provide(self._provided)
        now_s = perf_counter()
        if self._starting.pop(gevent.getcurrent(), None) is None:
            self._growth.note_answer(now_s)
        intended_s = self._schedule.take(now_s) if self._schedule else None
        if intended_s is None:
            intended_s = self._wait(self._idle[user_class])
        self._mix.sent(user_class)
        self._sent_s = perf_counter()
        if intended_s <= self._full_s:
            self._window().counts["queued"] += 1
        else:
            self._window().sent(self._sent_s - intended_s)
        return intended_s

    def set_rate(self, rate_per_s: float, users: Mapping[str, float]) -> None:
        """Change the rate; 0 pauses, and drops overdue requests.

        ``users`` maps each class to its number of users, which determines its share of the requests.
        """
        self._mix.weigh(users)
        if rate_per_s == self._rate_per_s or (rate_per_s and self._is_rate_over):
            return
        self._timer.close()
        self._rate_per_s = rate_per_s
        wait_s = 0.0
        if self._schedule and not rate_per_s:
            self._window().counts["unsent"] += self._schedule.overdue(max(self._ticked_s, self._sent_s))
            self._schedule = None
            return
        if self._schedule:
            wait_s = self._schedule.suspend(perf_counter()) + 1 / rate_per_s - perf_counter()
        if wait_s < COARSE_TICK_S:
            self._resume()
        else:
            self._timer.enter_context(timer := gevent.get_hub().loop.timer(wait_s)).start(self._resume, update=True)
            self._timer.callback(timer.stop)

    def _resume(self) -> None:
        """Resume sending: start the request schedule and the tick timer at the same moment.

        That way each tick comes just when a request is due.
        """
        self._ticked_s = perf_counter()
        if self._schedule:
            self._schedule.resume(self._rate_per_s, self._ticked_s)
        else:
            self._schedule = Schedule(self._rate_per_s, self._ticked_s)
        self._start_timer(max(1 / self._rate_per_s, TICK_S_MIN))
        gevent.get_hub().loop.run_callback(self._tick)

    def end_rate(self) -> None:
        """Stop scheduling requests permanently. The users keep running, so that their open requests can still be
        answered.
        """
        self._is_rate_over = True
        self.set_rate(0, {})

    def stop(self) -> None:
        """Stop the users that the pacer has added, and those of Locust's users that are waiting for their turn to send.

        With ``--stop-timeout``, Locust would otherwise wait for the latter.
        """
        self._is_stopped = True
        self.end_rate()
        for greenlet in self._added:
            if greenlet.args:
                gevent.spawn(greenlet.args[0].stop, force=not self._environment.stop_timeout)
        # Without a stop timeout Locust kills the waiting users, and the kill must not find them in ``on_stop``.
        if self._environment.stop_timeout:
            gevent.get_hub().loop.run_callback(self._dismiss)

    def join(self) -> None:
        """Wait for the added users to end after ``stop``. They get the same stop timeout as Locust's own users."""
        self._added.join(self._environment.stop_timeout or 0)
        self._added.kill()

    def _dismiss(self) -> None:
        for waiters in list(self._idle.values()):
            while waiters:
                waiters.pop().throw(StopUser())

    def _wait(self, waiters: list[Any]) -> float:
        waiter = Waiter()
        waiters.append(waiter)
        try:
            intended_s: float = waiter.get()
        except BaseException:
            with suppress(ValueError):
                waiters.remove(waiter)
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
            loop.run_callback(self._tick)

        self._timer.callback(os.close, descriptor)
        # A tick comes after the replies of the same wake-up, whose users can then send again, so that none is added.
        self._timer.enter_context(watcher := loop.io(descriptor, 1, priority=LAST)).start(expired)
        self._timer.callback(watcher.stop)

    def _tick(self) -> None:
        """Wake a user for each request that is due, and add users if too few are idle.

        This runs in gevent's hub, so it must not block. The most recently used user is woken first, since its
        connections are open.
        """
        schedule = self._schedule
        now_s = perf_counter()
        if schedule is None:
            return
        self._ticked_s = now_s
        self._growth.follow(now_s)
        while any(self._idle.values()) and (intended_s := schedule.take(now_s)) is not None:
            name = self._mix.first(filter(self._idle.get, self._idle))
            assert name is not None, "a user is idle, but the mix has chosen no class"
            self._idle[name].pop().switch(intended_s)
        if (wanted := schedule.overdue(now_s) - len(self._starting)) <= 0:
            self._add_missing_class(now_s)
            return
        names = self._addable()
        if not names:
            self._full_s = now_s
        elif now_s >= self._handshakes_from_s:
            count = self._growth.take(1 if self._handshakes_from_s else wanted, now_s)
            for name in random.choices(names, [self._mix.shares[name] for name in names], k=count):
                self._add(name)

    def _addable(self) -> list[str]:
        """Return the names of the classes of which another user may be started."""
        classes = self._environment.user_classes_by_name
        return [name for name in self._mix.shares if not classes[name].fixed_count] if self._has_room() else []

    def _has_room(self) -> bool:
        return bool(len(self._added) + runner_of(self._environment).user_count < USERS_MAX)

    def _add_missing_class(self, now_s: float) -> None:
        """Add a user to a class that is behind its share and has no idle user, so that the mix of requests is kept."""
        name = self._mix.behind()
        if name is None or self._idle[name] or name in self._starting.values() or now_s < self._handshakes_from_s:
            return
        if name in self._addable() and self._growth.take(1, now_s):
            self._add(name)

    def _add(self, name: str) -> None:
        if name not in self._paced_classes and name in self._starting.values():
            return
        if self._has_room():
            self._added_by_class[name] += 1
            self._await_first_request(self._added.spawn(RAISED.noting(USER, lambda: self._start_user(name))), name)

    def _start_user(self, name: str) -> None:
        if self._is_stopped:
            return
        self._window().counts["added"] += 1
        user = self._environment.user_classes_by_name[name](self._environment)
        wrap(user, "on_start", self._run_on_start)
        self._await_first_request(user.start(self._added), name)
        self._added.discard(gevent.getcurrent())  # This greenlet was a placeholder for the user.

    def _run_on_start(self, on_start: Callable[[], None]) -> None:
        on_start()
        self._expected_by_s[gevent.getcurrent()] = perf_counter() + FIRST_REQUEST_S

    def _await_first_request(self, greenlet: Any, name: str) -> None:
        self._starting[greenlet] = name
        greenlet.rawlink(self._forget)

    def _forget(self, greenlet: Any) -> None:
        self._starting.pop(greenlet, None)
        self._expected_by_s.pop(greenlet, None)
