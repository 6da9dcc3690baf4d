"""``Mirrors`` tests ``client.mirror``, a local copy of keys that a watch keeps current, in ``chaos --workload watch``.

One client writes batches of keys, and several mirrors follow them. ``dkv_harness.checker.mirrors`` checks the mirrors'
snapshots.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import count

from dkv.client import AsyncClient, AsyncMirror, Delete, DkvError, Set, UpgradePending
from dkv_harness.checker.mirrors import FOLDERS, NAME, PREFIX, Snapshot, batch_of, flaws
from dkv_harness.errors import Undecided
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.records import Check, Validity
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.key_log import KeyLog, writes
from dkv_harness.workloads.side_client import Exercised, RunContext, SideClient
from dkv_harness.workloads.unexpected import Errors

MIRRORS = 3
"""The number of mirrors. They share one client, which spreads their watches over the nodes."""
TIMEOUT_S = 5.0
PAUSE_S = 0.3
"""The mean pause after writing a batch.

At that pace, a node's buffer of recent changes covers several minutes. The run's other watchers need that in order to
resume.
"""
BOUND_S = 30.0
"""The time allowed for the mirrors to catch up with a healthy cluster.

A mirror may pause for 10 s before it scans again.
"""
POLL_S = 0.1


class Mirrors(SideClient):
    """Runs a client that writes batches, and the mirrors that follow them.

    No check is made if the nodes' version of dkv does not support mirrors.
    """

    def __init__(self, system: DkvSystem, plan: Plan, clock: Callable[[], float], *, is_sharded: bool) -> None:
        self._system = system
        self._plan = plan
        self._clock = clock
        self._is_sharded = is_sharded
        self._rng = random.Random(f"dkv-mirrors {plan.seed}")
        self._log = KeyLog(NAME, lambda: clock() if self._mirrors else 0.0)  # Batch 0 precedes the clock's start.
        self._errors = Errors("mirrors", self._report)
        self._snapshots = 0
        self._violation: Check | None = None
        self._mirrors: dict[str, AsyncMirror] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._open = AsyncExitStack()

    async def prepare(self, context: RunContext) -> None:
        """Write batch 0, and load the mirrors. Raises ``Undecided``."""
        client = await self._open.enter_async_context(self._client())
        try:
            await self._write(client, 0, FOLDERS)
            for number in range(1, MIRRORS + 1):
                self._mirrors[f"mirror {number}"] = await self._open.enter_async_context(client.mirror(PREFIX))
        except UpgradePending:
            self._mirrors = {}
        except DkvError as error:
            await self._open.aclose()
            raise Undecided(f"the workload's mirrors could not be loaded: {error}") from error
        self._tasks = [context.tasks.create_task(self._judge(*each)) for each in self._mirrors.items()]

    async def _judge(self, name: str, mirror: AsyncMirror) -> None:
        snapshot = mirror.snapshot()
        # After an error the mirror has ended, which ``finish`` reports.
        with self._errors.judging(), self._log.sending({PREFIX: f"follow by {name}"}):
            while True:
                self._snapshots += 1
                for key, sentence in flaws(name, snapshot, is_sharded=self._is_sharded):
                    self._report(sentence, key)
                snapshot = await mirror.wait(snapshot)

    def _report(self, sentence: str, key: str | None = None) -> None:
        self._violation = self._violation or self._log.violation(sentence, key)

    async def run(self, context: RunContext) -> None:
        if not self._mirrors:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(self._plan.duration_s - self._clock()), self._client() as client:
                for number in count(1):
                    with self._errors.judging():
                        await self._write(client, number, self._draw_folders())
                    await asyncio.sleep(self._rng.uniform(0, 2 * PAUSE_S))

    def _draw_folders(self) -> Sequence[str]:
        """Choose the folders from which the next batch takes its keys.

        In a sharded cluster, half of the batches stay within one hash tag, and the others may span Raft groups.
        """
        if self._is_sharded and self._rng.random() < 0.5:
            return [self._rng.choice(FOLDERS)]
        return FOLDERS

    def online_checks(self) -> list[Check]:
        valid = Check(name=NAME, validity=Validity.VALID, detail={"snapshots": self._snapshots})
        return [self._violation or valid] if self._mirrors else []

    def exercised(self) -> Exercised:
        return Exercised(inconclusive=self._errors.counts)

    async def finish(self, context: RunContext) -> list[Check]:
        """Wait until each mirror equals a scan of the store, and record a violation if one does not catch up.

        The other check only verifies that a mirror never shows half of a batch. A mirror that never updates would pass
        that check.
        """
        behind = list(self._mirrors)
        difference: tuple[str, str] | None = None
        give_up = self._clock() + BOUND_S
        async with self._client() as client:
            while behind and self._clock() < give_up:
                with self._errors.judging(), self._log.sending({PREFIX: "scan"}):
                    stored = {item.key: item.value async for item in client.scan(PREFIX)}
                    behind = [name for name in behind if self._is_behind(self._mirrors[name], stored)]
                    difference = _difference(self._mirrors[behind[0]].snapshot(), stored) if behind else None
                await asyncio.sleep(POLL_S)
        if behind and difference is None:
            return [Check(name=NAME, validity=Validity.UNKNOWN, sentence="the mirrors' keys could not be scanned")]
        if difference is not None:
            key, values = difference
            sentence = f"{behind[0]} differed from a scan for {BOUND_S:g} s, although all nodes were healthy"
            self._report(f"{sentence}: {values}", key)
        return []

    @staticmethod
    def _is_behind(mirror: AsyncMirror, stored: dict[str, str | bytes]) -> bool:
        """Whether the mirror wrongly differs from ``stored``, the keys in the store.

        A difference is not wrong if the mirror has stopped because the nodes were downgraded to a version without
        mirrors.
        """
        return mirror.snapshot() != stored and not isinstance(mirror.trouble, UpgradePending)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await self._open.aclose()

    def _client(self) -> AsyncClient:
        return self._system.session(self._system.nodes, TIMEOUT_S)

    async def _write(self, client: AsyncClient, number: int, folders: Sequence[str]) -> None:
        values = batch_of(number, folders)
        with self._log.sending(writes(values)):
            await client.batch([Delete(key) if value is None else Set(key, value) for key, value in values.items()])


def _difference(snapshot: Snapshot, stored: Snapshot) -> tuple[str, str]:
    """Return the first key in which a mirror differs from the store, and a text with both values."""
    key = min(key for key in snapshot.keys() | stored.keys() if snapshot.get(key) != stored.get(key))
    return key, f"it had {snapshot.get(key)!r} for {key}, and the scan {stored.get(key)!r}"
