"""Paces the calls that release locks and delete ephemeral keys, which come in thousands when a program shuts down.

A release has a short timeout, so that a ``with`` block ends soon if the cluster is unreachable. A burst of releases
takes longer than that timeout, even in a healthy cluster. So only a few releases are sent at once, and the others wait
in order.

Invariant: a release times out only if no release in its queue has succeeded during its whole timeout.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Final, cast
from weakref import WeakSet
lazy import asyncio

from dkv.client.generators import await_steps, run_steps
from dkv.client.waits import LEAST_S, is_outage
from dkv.errors import DkvError, Outcome, Timeout

IN_FLIGHT_MAX: Final = 128
"""The maximum number of releases of locks and ephemeral keys in flight. Each release of a lock needs a connection.

This many releases can share one Raft commit. They are only an eighth of the requests that a node accepts at once.
"""

ATTEMPTS_MAX: Final = 4
"""The maximum number of attempts to release one lock or ephemeral key.

A release's deadline is extended whenever another release succeeds. So without this limit, a busy client could retry one
release for ever.
"""

RETRY_S_MIN: Final = 0.25
"""A failed release is retried only if its deadline has moved by at least this much since its last attempt.

The deadline moves whenever another release of the same queue succeeds.
"""


class Release:
    """One call that releases a lock or deletes an ephemeral key. Its queue calls ``wake`` when it may be sent."""

    def __init__(self, now: float, timeout_s: float) -> None:
        self.began_at = now
        self.timeout_s = timeout_s
        self.wake: Callable[[], object] = lambda: None
        self.is_admitted = False
        self.is_over = False
        self.attempts = 0
        self.attempt_deadline = -math.inf
        self.error: DkvError | None = None


class ReleaseQueue:
    """One client's releases in one Raft group. Does no I/O. Threads and event loops may share it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self._lock = threading.RLock()
        self._waiting: deque[Release] = deque()
        self._in_flight: WeakSet[Release] = WeakSet()
        """The releases in flight.

        The set is weak. So if Ctrl-C keeps a release from being removed, it still disappears from the set when it is
        garbage collected.
        """
        self._succeeded_at = -math.inf

    def enter(self, release: Release) -> None:
        """Queue a release. ``leave`` must follow."""
        with self._lock:
            self._waiting.append(release)
            self._admit()

    def leave(self, release: Release) -> None:
        with self._lock:
            release.is_over = True
            self._in_flight.discard(release)
            self._admit()

    def _admit(self) -> None:
        with suppress(IndexError):  # None is waiting.
            while len(self._in_flight) < IN_FLIGHT_MAX:
                release = self._waiting.popleft()
                if not release.is_over:
                    self._in_flight.add(release)
                    release.is_admitted = True
                    release.wake()

    def restart(self, release: Release) -> None:
        """Count the release's timeout from now."""
        release.began_at = self.clock()

    def left_s(self, release: Release) -> float:
        """Return the time that the release has left. If no time is left, raise its last error, or else ``Timeout``."""
        left_s = self._deadline(release) - self.clock()
        if left_s >= LEAST_S:
            return left_s
        raise release.error or Timeout(
            f"None of this client's releases succeeded for {release.timeout_s:g} s, so this one was not sent.",
            outcome=Outcome.NOT_APPLIED,
        )

    def _deadline(self, release: Release) -> float:
        return max(release.began_at, self._succeeded_at) + release.timeout_s

    def begin_attempt(self, release: Release) -> float:
        """Return the timeout of the release's next attempt. Raises as ``left_s`` does."""
        release.attempts += 1
        release.attempt_deadline = self._deadline(release)
        return self.left_s(release)

    def note_success(self) -> None:
        self._succeeded_at = self.clock()

    def note_error(self, release: Release, error: DkvError) -> None:
        """Handle a failed attempt of a release.

        If this method returns, the caller should retry the release. Otherwise it raises the error with which the
        release ends.
        """
        if error.is_final:  # The cluster has applied the call, as when another program has written the key.
            self.note_success()
            raise error
        if release.error is None or release.error.outcome is Outcome.NOT_APPLIED:  # No refusal ends an earlier doubt.
            release.error = error
        gained_s = self._deadline(release) - release.attempt_deadline
        if not is_outage(error) or gained_s < RETRY_S_MIN or release.attempts >= ATTEMPTS_MAX:
            raise release.error


def _attempts[T](queue: ReleaseQueue, release: Release) -> Generator[float, T, T]:
    """Yield the timeout of each attempt, and return the result of the one that succeeds."""
    while True:
        left_s = queue.begin_attempt(release)
        try:
            result = yield left_s
        except DkvError as error:
            queue.note_error(release, error)
        else:
            queue.note_success()
            return result


def send[T](queue: ReleaseQueue, attempt: Callable[[float], T], timeout_s: float) -> T:
    """Wait until ``queue`` lets this release be sent, and then call the blocking ``attempt(timeout_s)``.

    ``attempt`` is called again for each retry.
    """
    release = Release(queue.clock(), timeout_s)
    admitted = threading.Lock()  # An ``Event`` can deadlock in a signal handler.
    admitted.acquire()
    release.wake = admitted.release
    try:
        queue.enter(release)
        while not release.is_admitted:
            admitted.acquire(timeout=queue.left_s(release))
        return cast(T, run_steps(_attempts(queue, release), attempt))
    finally:
        queue.leave(release)


async def send_async[T](queue: ReleaseQueue, attempt: Callable[[float], Awaitable[T]], timeout_s: float) -> T:
    """Like ``send``, in an event loop.

    The timeout starts only in the event loop's next pass. Thousands of ``async with`` blocks may end in the same pass.
    That pass then takes seconds, during which no release can be sent.
    """
    loop = asyncio.get_running_loop()
    release = Release(queue.clock(), timeout_s)
    loop.call_soon(queue.restart, release)
    try:
        queue.enter(release)
        if not release.is_admitted:
            await _wait_for_admission(queue, release)
        return cast(T, await await_steps(_attempts(queue, release), attempt))
    finally:
        queue.leave(release)


async def _wait_for_admission(queue: ReleaseQueue, release: Release) -> None:
    admitted = asyncio.Event()
    release.wake = partial(_call_in_loop, asyncio.get_running_loop().call_soon_threadsafe, admitted.set)
    while not release.is_admitted:
        left_s = queue.left_s(release)
        with suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                await admitted.wait()


def _call_in_loop(call_soon: Callable[[Callable[[], None]], object], callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # The loop is closed.
        call_soon(callback)
