"""Takes the steps that ``Following`` decides on.

A *follower* does that for one mirror in one process: ``ThreadFollower`` in a thread, and ``TaskFollower`` in a task.
A forked child gets a follower of its own, and only reads its parent's.
"""

import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Protocol
lazy import asyncio

from msgspec.structs import replace

from dkv.client import cleanup, forks, threads, uwsgi
from dkv.client.locking import locks
from dkv.client.mirrors import cache
from dkv.client.mirrors.following import Following
from dkv.client.mirrors.loading import Values
from dkv.client.mirrors.saver import Saver
from dkv.client.mirrors.steps import Ask, ChangeClient, OpenWatch, Pause, ReadWatch, Step
from dkv.client.open_waits import Waits
from dkv.client.outages import Health, Subject
from dkv.client.requests.calls import Call
from dkv.client.session import Session
from dkv.client.wakeups import Wakeups
from dkv.client.watches.watch_sync import Watch
from dkv.client.watches.watching import MirrorTerms
from dkv.errors import ClientClosed, DkvError
lazy from dkv.client.watches.watch_aio import AsyncWatch

FRESH_S = 4.0
"""How long a mirror that has older keys, from its cache, fallback or parent process, waits for the cluster's.

The manual promises 5 s.
"""

RECENT_S = 5.0
"""For this long after an outage was met, waiting for the cluster's keys counts as being in vain."""

RECHECK_S: Final = 1.0
"""The interval at which a program's thread that waits for a mirror checks that the mirror still has a thread."""


class Source[W](Protocol):
    """What a mirror uses of its client, whose watches are of type ``W``. An ``AsyncClient``'s results are awaitable."""

    _clock: Callable[[], float]

    @property
    def _session(self) -> Session: ...

    def _health(self, subject: Subject) -> Health: ...

    def _run(self, call: Call[Any]) -> Any: ...

    def _watch(self, prefix: str, token: str | None, *, mirror: MirrorTerms) -> W: ...

    def _unbound(self) -> Source[W]: ...

    def _for_thread(self) -> Source[W]: ...

    def close(self) -> Any: ...


class Follower[W]:
    """The common base of both followers. ``given`` is the program's client, and ``client`` is the one that is used."""

    def __init__(self, prefix: str, path: str | None, given: Source[W], client: Source[W]) -> None:
        self.process = forks.current()
        self.prefix = prefix
        self._given = given
        self.client = client
        self._path = path
        self.saver = None if path is None else Saver(path, prefix)
        health = client._health(Subject.MIRROR)
        rng = random.SystemRandom()
        self.state = Following(prefix, health, client._clock, lambda: locks.now(), rng, self._notify, self._save)
        self._skips_wait = False

    def read_cache(self) -> None:
        if self._path is not None and (saved := cache.load(self._path, self.prefix)) is not None:
            self.state.begin_from_file(self._path, saved.keys(), saved.age_s())

    @contextmanager
    def entering(self, fallback: Values | None) -> Iterator[None]:
        """Surround the wait for the first load with what precedes it, and with the beginning of the program's block."""
        self.read_cache()
        if self.state.snapshot is None and fallback is not None:
            self.state.begin_from_fallback(fallback)
        with self.sharing_wait():
            yield
        self.state.begin_block()

    @contextmanager
    def sharing_wait(self) -> Iterator[None]:
        """Surround the wait for the first load in this process, so that in an outage the waits do not add up.

        With older keys to show, the wait is skipped if another mirror of the client has just waited in vain.
        """
        session = self.client._session
        served_before = session.nodes.served_count
        waited_at, served_then = session.unserved_wait
        is_in_vain = served_then == served_before and time.monotonic() - waited_at < RECENT_S
        self._skips_wait |= is_in_vain and self.state.snapshot is not None
        waits = not self._skips_wait and not self.state.is_decided
        yield
        if waits and self.state.trouble is not None and session.nodes.served_count == served_before:
            session.unserved_wait = time.monotonic(), served_before

    def _notify(self) -> None:
        raise NotImplementedError

    def _save(self, cluster: str, token: str, values: Values) -> None:
        if self.saver is not None:
            self.saver.save_soon(cluster, token, values)


class ThreadFollower(Follower["Watch"]):
    """Follows in a thread. The program's threads share no lock with it, so they may be interrupted at any point."""

    def __init__(self, prefix: str, path: str | None, given: Source[Watch], client: Source[Watch]) -> None:
        super().__init__(prefix, path, given, client._for_thread())
        self._changed = Wakeups()
        self._claims: dict[None, threads.Thread] = {}
        """Has the thread that follows. ``setdefault`` is atomic, so any other that ``start`` has made ends at once."""
        self._watch: Watch | None = None
        self._waits = Waits()
        """Closing this ends the open call, which might otherwise retry for its whole timeout."""
        self._fresh_by = math.inf
        self._is_successor = False

    @property
    def thread(self) -> threads.Thread | None:
        return self._claims.get(None)

    def successor(self) -> ThreadFollower:
        """Return a follower for the current process that begins with this one's keys, and is not started yet."""
        new = ThreadFollower(self.prefix, self._path, self._given, self.client)
        new.state.begin_from_parent(self.state)
        new._is_successor = True
        new._skips_wait = self.state.has_met_outage and self.process.seconds_since_fork() < RECENT_S
        return new

    def start(self) -> threads.Thread | None:
        """Start a thread unless one follows, and return it. Raises ``threads.NoThread``.

        Any thread may call this, and may do so again after an interruption.
        """
        if self.thread is not None or self.state.end is not None:
            return None
        if self._fresh_by == math.inf:
            self.state.expect_load()
            self._fresh_by = time.monotonic() + FRESH_S
        return threads.start("dkv-mirror", self._run)

    def load(self) -> None:
        """``start``, and wait until the first load has ended. With older keys to show, wait ``FRESH_S`` at most."""
        started = self.start()
        state = self.state
        left_s = math.inf if state.snapshot is None else self._fresh_by - time.monotonic()
        while not state.is_decided and left_s > 0:
            self._changed.wait_until(lambda: state.is_decided, min(left_s, RECHECK_S))
            left_s -= RECHECK_S
            if started is not None and not started.is_alive() and self.thread is None:
                state.stop(ClientClosed("The mirror's thread has ended before it began. A library may wrap threads."))
        state.stop_waiting()

    def wait_for_change(self, seen: object, timeout_s: float) -> None:
        """Wait until the snapshot is no longer ``seen``, or the mirror has ended. This may return early."""
        state = self.state
        self._changed.wait_until(
            lambda: state.snapshot is not seen or state.end is not None or not self.process.is_current,
            min(timeout_s, RECHECK_S),
        )

    def close(self, join_s: float) -> None:
        self.state.stop()
        self._waits.close()
        self._close_watch()
        if self.saver is not None:
            self.saver.close()
        if (thread := self.thread) is not None:
            thread.join(join_s)

    def pause(self) -> ThreadFollower:
        """End all threads of this follower before uWSGI forks, and return its ``successor``."""
        paused = self.successor()
        self.close(FRESH_S)
        uwsgi.finish_requests_before_fork()
        if self.thread is not None and self.thread.is_alive():
            uwsgi.warn_of_lasting_thread("a mirror that cannot finish its request")
        return paused

    def _notify(self) -> None:
        self._changed.wake_all()

    def _run(self) -> None:
        thread = threading.current_thread()
        if self._claims.setdefault(None, thread) is not thread:
            return
        outcome: object = None
        try:
            uwsgi.warn_if_threads_are_off()
            if self._is_successor:
                self._take_later_cache()
            if self._skips_wait:
                self.state.stop_waiting()
            while self.process.is_current and (step := self.state.advance(outcome)) is not None:
                try:
                    outcome = self._take(step)
                except DkvError as error:
                    outcome = error
        finally:
            if self.process.is_current:
                self.state.stop()
                self._close_watch()
                self._close_own_client()
            else:  # This is a greenlet in a forked child. Those that wait for a change must turn to a new follower.
                self._notify()

    def _take_later_cache(self) -> None:
        """Take the keys that the parent or another child has saved since the fork."""
        if self._path is not None and (saved := cache.load(self._path, self.prefix, warns=False)) is not None:
            self.state.take_if_later(self._path, saved.keys(), saved.age_s())

    def _take(self, step: Step) -> object:
        match step:
            case ReadWatch():
                assert self._watch is not None, "a mirror reads its watch before it has opened one"
                return self._watch._next_changes()
            case Ask(call):
                return self.client._run(replace(call, waits=self._waits))
            case OpenWatch(token, terms):
                self._watch = self.client._watch(self.prefix, token, mirror=terms)
                return self._watch._watching
            case Pause(seconds):
                self._close_watch()
                self._changed.wait_until(lambda: self.state.end is not None, seconds)
            case ChangeClient():
                self._close_own_client()
                self.client = self._given._unbound()
        return None

    def _close_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()

    def _close_own_client(self) -> None:
        if self.client is not self._given:
            self.client.close()


class TaskFollower(Follower["AsyncWatch"]):
    """Follows in a task of the running event loop."""

    def __init__(self, prefix: str, path: str | None, client: Source[AsyncWatch]) -> None:
        super().__init__(prefix, path, client, client)
        self.changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._watch: AsyncWatch | None = None

    async def load(self) -> None:
        """Start the task, and wait until the first load has ended. With older keys, wait ``FRESH_S`` at most."""
        self._task = asyncio.create_task(self._run(), name="dkv-mirror")
        if self._skips_wait:
            self.state.stop_waiting()
        with suppress(TimeoutError):
            async with asyncio.timeout(None if self.state.snapshot is None else FRESH_S):
                while not self.state.is_decided:
                    await self.changed.wait()
        self.state.stop_waiting()

    async def close(self) -> None:
        self.state.stop()
        try:
            if self._task is not None:
                self._task.cancel()
                await self._close_watch()
                await asyncio.wait([self._task])
            await self._close_own_client()
        finally:
            if self.saver is not None:
                await cleanup.detach_and_wait(self.saver.close)

    def _notify(self) -> None:
        self.changed.set()
        self.changed.clear()

    async def _run(self) -> None:
        outcome: object = None
        try:
            while (step := self.state.advance(outcome)) is not None:
                try:
                    outcome = await self._take(step)
                except DkvError as error:
                    outcome = error
        finally:
            self.state.stop()
        await self._close_watch()

    async def _take(self, step: Step) -> object:
        match step:
            case ReadWatch():
                assert self._watch is not None, "a mirror reads its watch before it has opened one"
                return await self._watch._next_changes()
            case Ask(call):
                return await self.client._run(call)
            case OpenWatch(token, terms):
                self._watch = self.client._watch(self.prefix, token, mirror=terms)
                await self._watch.__aenter__()
                return self._watch._watching
            case Pause(seconds):
                await self._close_watch()
                await asyncio.sleep(seconds)
            case ChangeClient():
                await self._close_own_client()
                self.client = self._given._unbound()
        return None

    async def _close_watch(self) -> None:
        if self._watch is not None:
            await self._watch.aclose()

    async def _close_own_client(self) -> None:
        if self.client is not self._given:
            await self.client.close()
