"""Saves a mirror's newest state in a thread, so that a slow disk delays no change."""

import time
from contextlib import suppress
from typing import Final

from dkv.client import forks, threads
from dkv.client.logs import log_warning
from dkv.client.mirrors import cache
from dkv.client.mirrors.cache import Saved
from dkv.client.mirrors.cache_files import NotOurs, Untrusted
from dkv.client.mirrors.loading import Values
from dkv.client.wakeups import Wakeups
from dkv.runtime.certificates import explain

SAVE_INTERVAL_S = 1.0
"""The least time between two saves by one mirror. A large file is saved less often (``cache.interval_s``)."""

LOCK_POLL_S: Final = 0.05
"""The pause while another process is saving. A blocking lock would stop all greenlets under gevent."""

LOCKED_S_MAX: Final = 30.0
"""A save fails if the file stays locked for this long. That is enough for a hundred workers to save in turn."""

CLOSE_S_MAX: Final = 2.0
"""How long leaving a mirror's block waits for the last save, so that a hung disk does not keep the program alive."""


class Saver:
    """Saves the states of one mirror in one process."""

    def __init__(self, path: str, prefix: str) -> None:
        self._path = path
        self._prefix = prefix
        self._process = forks.current()
        self._newest: Saved | None = None
        self._stored: Saved | None = None
        self._is_closed = False
        self._changed = Wakeups()
        self._closing = Wakeups()
        self._thread: threads.Thread | None = None
        self._has_warned = False

    def save_soon(self, cluster: str, token: str, values: Values) -> None:
        """Hand over a new state. Only the mirror's follower calls this."""
        self._newest = Saved(self._prefix, cluster, token, time.time(), values)
        self._changed.wake_all()
        if self._thread is None:
            try:
                self._thread = threads.start("dkv-mirror-cache", self._run)
            except threads.NoThread as error:  # The next state tries again.
                self._warn_once(str(error))

    def close(self) -> None:
        """Save what is still unsaved, and end the thread."""
        self._is_closed = True
        self._changed.wake_all()
        self._closing.wake_all()
        if self._thread is not None:
            self._thread.join(CLOSE_S_MAX)

    def _run(self) -> None:
        is_last = False
        while not is_last and self._process.is_current:
            self._changed.wait_until(lambda: self._newest is not self._stored or self._is_closed)
            is_last = self._is_closed
            state = self._newest
            if state is not None and state is not self._stored:
                pause_s = self._try_to_store(state, is_last=is_last)
                self._closing.wait_until(lambda: self._is_closed, max(pause_s, SAVE_INTERVAL_S))

    def _try_to_store(self, state: Saved, *, is_last: bool) -> float:
        """Save a state unless the file was saved too recently. Return the time until the next attempt."""
        try:
            self._store_when_unlocked(state, is_last=is_last)
        except cache.TooSoon as error:
            return error.left_s
        except (OSError, NotOurs, Untrusted) as error:
            self._warn_once(explain(error))
        else:
            self._stored = state
            self._has_warned = False
        return cache.interval_s(self._path)

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log_warning(f"dkv: the mirror of {self._prefix!r} cannot save its keys in {self._path}: {reason}.")

    def _store_when_unlocked(self, state: Saved, *, is_last: bool) -> None:
        deadline = time.monotonic() + LOCKED_S_MAX
        while self._process.is_current:
            with suppress(BlockingIOError):
                cache.store(self._path, state, is_paced=not is_last)
                return
            if time.monotonic() >= deadline:
                raise TimeoutError(f"another process has kept it locked for {LOCKED_S_MAX:g} s")
            time.sleep(LOCK_POLL_S)
