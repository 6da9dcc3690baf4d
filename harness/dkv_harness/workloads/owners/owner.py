"""An ``Owner`` is a test client that is the only writer of a key prefix.

While it writes, it also reads, waits for and watches its keys, and resends old writes.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from enum import Enum, auto
from itertools import islice
from typing import Any

from dkv.client import AsyncClient
from dkv_harness.workloads.owners.drawing import RESTING, SHORT_TTLS_S, Drawing
from dkv_harness.workloads.owners.model.lifetime import QUICK_S
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.reads import Miscount
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.reader import Reader
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.watcher import Watcher
from dkv_harness.workloads.owners.writer import Unsettled, Writer

CHANGES_MAX = 100_000
WRITES_MAX = 3000
"""An owner (the only writer of a key prefix) stops after WRITES_MAX writes or CHANGES_MAX changed keys.

The limits are needed because its model keeps every change in memory.
"""
BRIEF_WATCH_S = 3.0
LAST_READS_S = 10.0
"""At the end of a run, the test keeps reading keys that have yet to expire for at most this long.

That is long enough to prove that an expiry is overdue.
"""
SILENCE_S = 30.0
"""It is a violation if a watch has undelivered changes and delivers nothing for this long after all faults were healed.

For comparison, dkv's client detects a dead stream and gives it up after 9 s.
"""
POLL_S = 0.1


class Watch(Enum):
    """The kinds of watch that an owner keeps on its own keys."""

    STEADY = auto()
    """A watch on the owner's whole prefix that is read all the time."""
    BRIEF = auto()
    """A short watch on one key or folder, which is replaced by another every BRIEF_WATCH_S."""
    LATE = auto()
    """A watch on the owner's whole prefix whose events are read only at the end of the run.

    This tests that the nodes' history of changes survives restarts and snapshots.
    """


class Owner:
    """The only writer of the session's key prefix. It checks every answer against a model of its keys.

    ``client`` is used for its watches.
    """

    def __init__(self, session: Session, client: AsyncClient, *, has_ids: bool, has_bulk: bool) -> None:
        shared = session.shared
        self.session = session
        self.timeline = Timeline(shared.tally, shared.is_sharded, shared.clocks_right_until_s)
        self.writer = Writer(session, self.timeline, has_ids=has_ids)
        self.drawing = Drawing(session.rng, self.timeline, session.prefix, has_bulk=has_bulk)
        self._reader = Reader(session, self.timeline, self.drawing)
        self._client = client
        self._clock = shared.clock
        self._read_pauses = 6 if has_bulk else 2
        self._watchers: dict[Watch, Watcher] = {}
        self._group = asyncio.TaskGroup()
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self, ended: asyncio.Event, healed: asyncio.Event) -> None:
        """Work until the load has ``ended``, and check the final state once the cluster has ``healed``.

        It returns early after a violation, after a write whose outcome stays unknown, or after the maximum number of
        writes.
        """
        with self.session.reporting():
            async with self._explaining(), self._group:
                self._spawn(self._keep_doing(self._reader.read_any, self._read_pauses, ended))
                self._spawn(self._keep_doing(self._reader.wait, 6, ended))
                self._spawn(self._keep_doing(self.writer.repeat_any, 3 * self._read_pauses, ended))
                self._spawn(self._keep_timing(ended))
                try:
                    await self._keep_writing(ended)
                    if ended.is_set():
                        await self._finish(healed)
                except Unsettled as error:
                    self.timeline.tally.give_up(error)
                for task in self._tasks:
                    task.cancel()

    @asynccontextmanager
    async def _explaining(self) -> AsyncIterator[None]:
        """If the block ends with a wrong count, look for the key that is at fault before it is reported."""
        try:
            yield
        except ExceptionGroup as group:
            if isinstance(first := group.exceptions[0], Miscount):
                with suppress(Broken):  # The scan may be wrong too.
                    await self._reader.explain(first)
            raise

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._group.create_task(work))

    async def _keep_doing(self, operation: Callable[[], Awaitable[None]], pauses: float, ended: asyncio.Event) -> None:
        while not ended.is_set():
            await self.session.pause(pauses)
            await operation()

    async def _keep_timing(self, ended: asyncio.Event) -> None:
        while not ended.is_set():
            await self._reader.scan_strongly(RESTING)
            await asyncio.sleep(QUICK_S / 3)
            await self.session.shared.pace.sleep(2)

    async def _keep_writing(self, ended: asyncio.Event) -> None:
        rng = self.session.rng
        for write in islice(self.drawing.writes(), WRITES_MAX):
            if ended.is_set() or len(self.timeline.changes) > CHANGES_MAX:
                return
            earlier = len(self.timeline.changes)
            await self.writer.write(write)
            if (changed := self.timeline.changes[earlier:]) and rng.random() < 0.5:
                self._spawn(self._reader.get(rng.choice(changed).change.key, self.session.shared.caller.nodes()[0]))
            if rng.random() < 0.2:
                await self._open_watchers()
            if rng.random() < 0.3:  # Writes come in bursts, so that some meet what the last one has left half done.
                await self.session.pause(4)

    async def _open_watchers(self) -> None:
        rng = self.session.rng
        for kind in Watch:
            if kind in self._watchers and self._watchers[kind].is_open:
                continue
            name, is_key = self.session.prefix, False
            if kind is Watch.BRIEF:
                name, is_key = rng.choice([(self.drawing.key(), True), (self.drawing.folder(), False)])
            watcher = Watcher(self.session, self.timeline, self._client, name, kind.name.lower(), is_key=is_key)
            await watcher.open(by_scan=kind is Watch.LATE or rng.random() < 0.5)
            if not watcher.is_open:
                return
            self._watchers[kind] = watcher
            if kind is not Watch.LATE:
                self._spawn(watcher.follow(BRIEF_WATCH_S if kind is Watch.BRIEF else None))

    async def _finish(self, healed: asyncio.Event) -> None:
        for watcher in self._watchers.values():
            watcher.hurries = True
        await healed.wait()
        if Watch.LATE in self._watchers:
            self._spawn(self._watchers[Watch.LATE].follow(None))
        give_up_s = self._clock() + LAST_READS_S
        while self._clock() < give_up_s:
            if await self._reader.scan_strongly() and not self._awaits_expiry():
                break
            await asyncio.sleep(POLL_S)
        for watcher in self._watchers.values():
            await self._wait_caught_up(watcher)

    def _awaits_expiry(self) -> bool:
        for row in map(self.timeline.row, self.timeline.versions):
            if row and row.lifetime and row.lifetime.ttl_s in SHORT_TTLS_S and not row.was_gone(math.inf):
                return True
        return False

    async def _wait_caught_up(self, watcher: Watcher) -> None:
        """Wait until the watcher has received all changes. Raises ``Broken`` if it stays silent for too long.

        The silence is measured by counting polls, so that time in which the testbed was suspended does not count.
        """
        silent_s = 0.0
        while watcher.is_open and (lacking := watcher.mirror.lacks(self._clock())):
            template = "a watch has been silent for {:g} s in a healed cluster, and has not told {}"
            with watcher.explaining():
                self.timeline.tally.expect(Promise.WATCHES, silent_s < SILENCE_S, template, SILENCE_S, lacking)
            heard_s = watcher.heard_s
            await asyncio.sleep(POLL_S)
            silent_s = silent_s + POLL_S if watcher.heard_s == heard_s else 0.0
