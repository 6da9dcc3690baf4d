"""``Followers`` are a service's watch and mirror, with the tasks that write their keys and check what they show."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from dkv.client import Compacted, Delete, DkvError, Get, Set
from dkv.client.waits import is_outage
from dkv_harness.workloads.owners.model.promises import Broken, ServicePromise
from dkv_harness.workloads.owners.scripts.either_client import EitherClient
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.service.steps import Heard, Shown, Steps

STEP_S = 0.2
LOOK_S = 0.04
"""The interval at which the mirror is read. It is short enough to see the ``trouble`` of nearly every rescan."""
PERSISTS_S = 240.0
"""A watch must not give up in an outage before it is this old. The manual says 5 minutes."""
WATCH_FAILOVER = "failover of a watch"
MIRROR_FAILOVER = "failover of a mirror"
RESCAN = "rescan of a mirror"
STATES = (WATCH_FAILOVER, MIRROR_FAILOVER, RESCAN)


class Followers:
    """A watch and a mirror of ``client``. Another client, whose links never fail, writes their keys.

    The rare states that they reach are counted in ``states``. With ``may_miss``, the watch may end with ``Compacted``.
    """

    def __init__(
        self,
        script: Script,
        client: EitherClient,
        cache: Path,
        states: Counter[str],
        has_had_faults: Callable[[], bool],
        *,
        may_miss: bool,
    ) -> None:
        self._script = script
        self._client = client
        self._has_had_faults = has_had_faults
        self._may_miss = may_miss
        self.cache = cache
        self.states = states
        self.steps = Steps(script.prefix + "{watched}/")  # With one hash tag, a step is atomic in any cluster.
        self.heard = Heard(self.steps, script.shared.tally, 0)
        self.shown = Shown(self.steps, script.shared.tally)
        self.written_s = script.clock()
        """When the last step was acknowledged."""
        self.watch: Any = None
        """The open watch, or None after it has ended with ``Compacted``."""
        self.mirror: Any = None
        self._writing = asyncio.Lock()
        self._open = AsyncExitStack()
        self._group = asyncio.TaskGroup()
        self._tasks: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def following(self) -> AsyncIterator[None]:
        """Write, watch and mirror the keys for the duration of the block. A violation cancels the block."""
        client = self._client
        await self._script.cast.admin.batch([Set(key, value) for key, value in self.steps.state(0).items()])
        async with self._open, self._group:
            await self.ensure_watch()
            mirror = client.api.mirror(self.steps.prefix, cache=self.cache)
            self.mirror = await self._open.enter_async_context(client.entered(mirror))
            self._spawn(self._keep_writing())
            self._spawn(self._keep_looking())
            yield
            for task in self._tasks:
                task.cancel()

    async def ensure_watch(self) -> None:
        """Open a watch if there is none. No step is written meanwhile, so its first change is known."""
        if self.watch is None:
            async with self._writing:
                self.watch = await self._open.enter_async_context(self._client.watching(prefix=self.steps.prefix))
                self.heard = Heard(self.steps, self._script.shared.tally, self.steps.acknowledged)
            self._spawn(self._keep_listening())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._group.create_task(work))

    async def _keep_writing(self) -> None:
        while True:
            await asyncio.sleep(STEP_S)
            async with self._writing:
                self.steps.sent += 1
                while not await self._write(self.steps.sent):  # noqa: ASYNC110 - a retry, which the block's end cancels
                    await asyncio.sleep(STEP_S)
                self.steps.acknowledged = self.steps.sent
                self.written_s = self._script.clock()

    async def _write(self, step: int) -> bool:
        """Return whether the step is written. Only an earlier attempt at the same step can fail the comparison."""
        steps = self.steps
        writes = [Delete(key) if value is None else Set(key, value) for key, value in steps.changes(step).items()]
        txn = self._script.cast.admin.txn().compare(steps.key, value=str(step - 1))
        try:
            await txn.then(*writes).otherwise(Get(steps.key)).commit()
        except DkvError as error:
            if not is_outage(error):
                raise
            return False
        return True

    async def _keep_listening(self) -> None:
        began_s = self._script.clock()
        token = None
        try:
            while True:
                event = await self._client.next_event(self.watch)
                self.heard.hear(event.key, event.val)
                token = event.token
        except Compacted as error:
            if not self._may_miss:
                if token is not None and await self._all_keep_changes_after(token):
                    sentence = "a watch ended with Compacted, although the nodes still have its changes"
                    raise Broken(ServicePromise.WATCH_CATCHES_UP, sentence) from error
                raise
            self._script.session.note(self._script.clock(), "the watch", "ends with Compacted")
            self.watch = None
        except DkvError as error:
            if error.retryable and is_outage(error) and self._script.clock() < began_s + PERSISTS_S:
                raise Broken(ServicePromise.WATCH_CATCHES_UP, f"a watch gave up with {error!r}") from error
            raise

    async def _all_keep_changes_after(self, token: str) -> bool:
        """Whether a new watch can begin at ``token``. Only after a fault can the nodes differ in that.

        Raises ``Compacted`` if the changes are gone.
        """
        async with self._script.cast.admin.watch(self.steps.prefix, token=token):
            return not self._has_had_faults()

    async def _keep_looking(self) -> None:
        seen = None
        missed = None
        while True:
            if (snapshot := self.mirror.snapshot()) is not seen:
                seen = snapshot
                self.shown.see(snapshot)
            if isinstance(trouble := self.mirror.trouble, Compacted) and trouble is not missed:
                missed = trouble
                self.states[RESCAN] += 1
            await asyncio.sleep(LOOK_S)
