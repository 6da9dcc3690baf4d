"""The threads that do blocking work for the Raft ``Host``, and pass each result back to the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from dkv.raft.contracts import GroupId

BACKGROUND_THREADS: Final = 2
"""One thread to flush a checkpoint and one to verify a snapshot. More would only compete for the disk."""


class Threads:
    """The threads for the Raft groups' background work, and a separate thread for commits to disk.

    Commits have their own thread so that they never wait behind background work. ``in_next_turn`` schedules a callback
    for the next iteration of the Raft loop. ``on_fatal`` is called if the work raises a ``BaseException`` that is not
    an ``Exception``.
    """

    def __init__(
        self, in_next_turn: Callable[[Callable[[], None]], None], on_fatal: Callable[[BaseException], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._in_next_turn = in_next_turn
        self._on_fatal = on_fatal
        self._background = ThreadPoolExecutor(BACKGROUND_THREADS, thread_name_prefix="dkv-background")
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="dkv-writer")
        self._unfinished: dict[GroupId, int] = {}

    def has_work(self, group: GroupId) -> bool:
        """Whether a background job of this group is running, or has finished and its callback has not run yet."""
        return bool(self._unfinished.get(group))

    def run(self, work: Callable[[], object], done: Callable[[Any], None], group: GroupId) -> None:
        """Run ``work`` in a thread. In a later iteration of the Raft loop, ``done`` gets its result or exception."""
        self._unfinished[group] = self._unfinished.get(group, 0) + 1
        future = self._background.submit(work)
        future.add_done_callback(partial(self._on_work_finished, partial(self._done, group, done)))

    def commit(self, commit: Callable[[], object], done: Callable[[Future[object]], None]) -> None:
        """Run ``commit`` in its thread, and then ``done`` on the event loop."""
        self._writer.submit(commit).add_done_callback(partial(self._threadsafe, done))

    async def stop(self) -> None:
        """Drop the work that has not begun, and wait for the rest."""
        for threads in (self._background, self._writer):
            await asyncio.to_thread(threads.shutdown, cancel_futures=True)

    def _done(self, group: GroupId, done: Callable[[Any], None], outcome: Any) -> None:
        self._unfinished[group] -= 1
        done(outcome)

    def _on_work_finished(self, done: Callable[[Any], None], future: Future[Any]) -> None:
        # Runs in the worker's thread.
        if future.cancelled():
            return  # the node stops
        error = future.exception()
        if isinstance(error, Exception) or error is None:
            outcome = error if error is not None else future.result()
            self._threadsafe(self._in_next_turn, partial(done, outcome))
        else:
            self._threadsafe(self._on_fatal, error)

    def _threadsafe(self, function: Callable[..., None], *arguments: Any) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *arguments)
