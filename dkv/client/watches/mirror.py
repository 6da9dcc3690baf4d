"""A *mirror*: a local copy of the keys under a prefix, which a scan loads and a watch keeps up to date.

Invariant: the mapping that readers see (the *snapshot*) is never modified. Changes are applied to a copy, which then
replaces it. So readers need no lock, and never see only a part of an atomic write. To keep that cheap, one copy is made
for all changes that have arrived together (``BatchReader``).

``_Copy`` has the state and the decisions. ``Mirror`` follows the cluster in a thread, and ``AsyncMirror`` in a task.
"""

from __future__ import annotations

import math
import os
import random
import threading
import time
from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from types import MappingProxyType, TracebackType
from typing import TYPE_CHECKING, Final, Self

from dkv.client.interruptions import start_thread
from dkv.client.kernel.retry import Retry
from dkv.client.requests import arguments
from dkv.client.requests.arguments import Duration
from dkv.client.waits import log_warning
from dkv.errors import ClientClosed, ClusterReplaced, Compacted, DkvError, WaitTimeout

if TYPE_CHECKING:
    import asyncio

    from dkv.client.requests.scans import AsyncScan, Item, Scan
    from dkv.client.watches.watch_aio import AsyncWatch
    from dkv.client.watches.watch_sync import Watch
    from dkv.client.watches.watching import WatchEvent

Snapshot = Mapping[str, str | bytes]

FIRST_SCANS_MAX: Final = 3
"""How many times a mirror tries its initial scan when its ``with`` block is entered.

The scan must be repeated if the node drops the scan's snapshot before the scan ends, or drops the later changes before
the mirror's watch has begun.
"""

RESCAN = Retry(base_s=0.2, max_s=10.0)
"""The backoff before a mirror scans its keys again, so that a mirror which cannot keep up does not scan constantly."""

STEADY_S: Final = 30.0
"""If a mirror's watch has lasted this long, the backoff between rescans is reset to its minimum."""

JOIN_S: Final = 1.0
"""How long leaving the ``with`` block waits for the mirror's thread.

If the thread is still in a request by then, it ends by itself after that request.
"""


class _Copy(Mapping[str, str | bytes]):
    """The common base of ``Mirror`` and ``AsyncMirror``. ``_notify`` wakes the callers that wait for a change."""

    def __init__(self, prefix: str) -> None:
        self._prefix = arguments.text("prefix", prefix)
        self._snapshot: MappingProxyType[str, str | bytes] | None = None
        self._draft: dict[str, str | bytes] | None = None
        """The next snapshot of the keys, while it is being built from a batch of changes. Otherwise None."""
        self._watch: Watch | AsyncWatch | None = None
        self._error: DkvError | None = None
        self._end: DkvError | None = None
        """The error that says why the mirror has stopped updating, or None while it still updates."""
        self._pid: int | None = None
        self._loaded_at = 0.0
        self._failures = 0

    def snapshot(self) -> Snapshot:
        """Return the keys and values as they are now. The result never changes, and taking it costs no copy."""
        if self._snapshot is None:
            raise RuntimeError("A mirror is loaded when its block begins; use it in a with statement.")
        return self._snapshot

    @property
    def trouble(self) -> DkvError | None:
        """An error if the mirror may be behind the cluster; otherwise None."""
        if (end := self._why_ended()) is not None:
            return end
        watch = self._watch
        return self._error or (None if watch is None else watch.trouble)

    def __getitem__(self, key: str) -> str | bytes:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def keys(self) -> KeysView[str]:
        """The keys of the current snapshot."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[str | bytes]:
        """The values of the current snapshot."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, str | bytes]:
        """The keys and values of the current snapshot."""
        return self.snapshot().items()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._prefix!r} with {len(self._snapshot or ())} keys>"

    def _notify(self) -> None:
        raise NotImplementedError

    def _begin(self) -> None:
        if self._pid is not None:
            raise RuntimeError("A mirror serves one block; call mirror() again for another.")
        self._pid = os.getpid()

    def _load(self, values: dict[str, str | bytes], watch: Watch | AsyncWatch) -> None:
        """Publish the ``values`` that a scan has read, and keep the open ``watch`` that reports the changes after that
        scan.
        """
        self._watch = watch
        self._draft = self._error = None
        self._loaded_at = time.monotonic()
        self._publish(values)

    def _apply(self, event: WatchEvent) -> None:
        assert self._snapshot is not None, "an event arrived before the scan"
        values = self._snapshot.copy() if self._draft is None else self._draft
        if event.val is not None:
            values[event.key] = event.val
        elif event.kind == "delete_prefix":
            values = {key: value for key, value in values.items() if not key.startswith(event.key)}
        else:
            values.pop(event.key, None)
        self._draft = values if event.more else None
        if not event.more:
            self._publish(values)

    def _publish(self, values: dict[str, str | bytes]) -> None:
        if self._end is None:
            self._snapshot = MappingProxyType(values)
            self._notify()

    def _pause_after(self, error: DkvError) -> float:
        """Record the failure of a watch or a scan, and return the pause before the next scan."""
        if self._error is None:
            if self._end is None:
                log_warning(f"The mirror of {self._prefix!r} may be out of date, and will be loaded again: {error}")
            if time.monotonic() - self._loaded_at >= STEADY_S:
                self._failures = 0
        self._error = error
        self._failures += 1
        if isinstance(error, ClusterReplaced):  # A scan might read the other cluster, and empty the mirror.
            self._stop(error)
        return RESCAN.pause_s(self._failures, random.SystemRandom())

    def _stop(self, why: DkvError | None = None) -> None:
        self._end = self._end or why or ClientClosed("This mirror has ended, and no longer follows its keys.")
        self._notify()

    def _why_ended(self) -> DkvError | None:
        if self._pid not in (None, os.getpid()):
            return ClientClosed("A mirror does not follow its keys in a forked child; open a new one there.")
        return self._end

    def _newer_than(self, seen: Snapshot) -> Snapshot | None:
        """Return the mirror's current snapshot if it differs from ``seen``, and otherwise None.

        If the snapshot is unchanged and the mirror has stopped updating, raise the error that stopped it.
        """
        snapshot = self.snapshot()
        if snapshot is not seen:
            return snapshot
        if (end := self._why_ended()) is not None:
            raise end.with_traceback(None)
        return None

    def _unchanged(self, timeout_s: float) -> WaitTimeout:
        return WaitTimeout(f"The mirror of {self._prefix!r} has not changed within {timeout_s:g} s.")


def _seconds(timeout: Duration | None) -> float:
    timeout_s = arguments.wait_timeout(timeout)
    return math.inf if timeout_s is None else timeout_s


class Mirror(_Copy):
    """The read-only mapping that ``Client.mirror`` returns. Any thread may read it.

    Each lookup sees the newest state, so take a ``snapshot`` to read several keys that belong together. During an
    outage the mirror keeps its keys, sets ``trouble``, and retries. After its ``with`` block has ended, it keeps its
    last snapshot.
    """

    def __init__(self, prefix: str, scan: Callable[..., Scan[Item]], watch: Callable[[str, str | None], Watch]) -> None:
        super().__init__(prefix)
        self._scan = partial(scan, prefix, snapshot=True, level="linearizable")
        self._open_watch = partial(watch, prefix)
        self._events: Watch | None = None
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._follow, name="dkv-mirror", daemon=True)

    def __enter__(self) -> Self:
        self._begin()
        try:
            for _ in range(FIRST_SCANS_MAX - 1):
                with suppress(Compacted):
                    self._reload()
                    break
            else:
                self._reload()
            start_thread(self._thread)
        except BaseException:  # No ``__exit__`` follows.
            self._close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pid == os.getpid():  # A forked child must not end its parent's connection.
            self._close()
            self._thread.join(JOIN_S)

    def wait(self, seen: Snapshot | None = None, *, timeout: Duration | None = None) -> Snapshot:
        """Wait until the mirror has changed since the snapshot ``seen``, or since this call, and return a snapshot.

        Raises ``WaitTimeout`` after ``timeout`` seconds, and ``ClientClosed`` or ``ClusterReplaced`` if the mirror has
        ended.
        """
        seen = self.snapshot() if seen is None else seen
        timeout_s = _seconds(timeout)
        deadline = time.monotonic() + timeout_s
        if (snapshot := self._newer_than(seen)) is not None:  # A forked child raises here, before it takes the lock.
            return snapshot
        with self._changed:
            while (snapshot := self._newer_than(seen)) is None:
                if (left_s := deadline - time.monotonic()) <= 0:
                    raise self._unchanged(timeout_s)
                self._changed.wait(min(left_s, threading.TIMEOUT_MAX))
        return snapshot

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _close(self) -> None:
        self._stop()
        if self._events is not None:
            self._events.close()

    def _reload(self) -> None:
        scan = self._scan()
        values: dict[str, str | bytes] = {}
        for item in scan:
            if self._end is not None:
                raise self._end
            values[item.key] = item.value
        self._events = self._open_watch(scan.token)
        self._load(values, self._events)

    def _follow(self) -> None:
        try:
            while self._end is None:
                try:
                    self._take_turn()
                except DkvError as error:
                    pause_s = self._pause_after(error)
                    with self._changed:
                        self._changed.wait_for(lambda: self._end is not None, pause_s)
        finally:
            self._close()

    def _take_turn(self) -> None:
        """Scan again after a failure, or else apply changes until the watch ends."""
        if self._error is not None:
            self._reload()
            return
        assert self._events is not None, "a mirror is followed before it was loaded"
        with self._events:
            for event in self._events:
                self._apply(event)


class AsyncMirror(_Copy):
    """The asyncio version of ``Mirror``, returned by ``AsyncClient.mirror``.

    Only ``wait`` and ``async with`` are asynchronous. Reading keys needs no ``await``.
    """

    def __init__(
        self, prefix: str, scan: Callable[..., AsyncScan[Item]], watch: Callable[[str, str | None], AsyncWatch]
    ) -> None:
        import asyncio  # Imported here to keep the blocking client's import fast.

        super().__init__(prefix)
        self._scan = partial(scan, prefix, snapshot=True, level="linearizable")
        self._open_watch = partial(watch, prefix)
        self._events: AsyncWatch | None = None
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        import asyncio

        self._begin()
        try:
            for _ in range(FIRST_SCANS_MAX - 1):
                with suppress(Compacted):
                    await self._reload()
                    break
            else:
                await self._reload()
        except BaseException:  # No ``__aexit__`` follows.
            self._stop()
            raise
        self._task = asyncio.create_task(self._follow(), name="dkv-mirror")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        import asyncio

        assert self._task is not None, "a mirror is left that was not entered"
        assert self._events is not None, "a mirror was entered without a watch"
        self._stop()
        self._task.cancel()
        await self._events.aclose()
        await asyncio.wait([self._task])

    async def wait(self, seen: Snapshot | None = None, *, timeout: Duration | None = None) -> Snapshot:
        """Wait until the mirror has changed since the snapshot ``seen``, or since this call, and return a snapshot.

        Raises ``WaitTimeout`` after ``timeout`` seconds, and ``ClientClosed`` or ``ClusterReplaced`` if the mirror has
        ended.
        """
        import asyncio

        seen = self.snapshot() if seen is None else seen
        timeout_s = _seconds(timeout)
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                while (snapshot := self._newer_than(seen)) is None:
                    await self._changed.wait()
                return snapshot
        raise self._unchanged(timeout_s)

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _reload(self) -> None:
        scan = self._scan()
        values = {item.key: item.value async for item in scan}
        self._events = await self._open_watch(scan.token).__aenter__()
        self._load(values, self._events)

    async def _follow(self) -> None:
        import asyncio

        try:
            while self._end is None:
                try:
                    await self._take_turn()
                except DkvError as error:
                    await asyncio.sleep(self._pause_after(error))
        finally:
            self._stop()

    async def _take_turn(self) -> None:
        """Scan again after a failure, or else apply changes until the watch ends."""
        if self._error is not None:
            await self._reload()
            return
        assert self._events is not None, "a mirror is followed before it was loaded"
        try:
            async for event in self._events:
                self._apply(event)
        finally:
            await self._events.aclose()
