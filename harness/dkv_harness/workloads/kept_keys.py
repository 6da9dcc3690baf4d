"""``KeptKeys`` runs the clients of ``chaos --workload history``, which write keys whose history dkv keeps.

After the faults, ``dkv_harness.checker.versions`` compares that history with their writes.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from dkv.client import AsyncClient, Delete, DkvError, Get, Outcome, Set, UpgradePending
from dkv_harness.checker import versions
from dkv_harness.checker.versions import NAME, Batch
from dkv_harness.errors import Undecided
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, Validity
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.side_client import Exercised, RunContext, SideClient
from dkv_harness.workloads.unexpected import Errors

PREFIX = "history/"
KEEP_S = 10 * 365 * 86_400
"""Longer than any jump of a clock, so that no version expires."""
WRITERS = 2
KEYS = 4
BATCHES_PER_FOLDER = 50
"""A writer uses ``KEYS`` keys for this many batches, and then new ones. So no key gets near its 100 versions."""
PAUSE_S = 0.15
"""The mean pause after a batch."""
TIMEOUT_S = 5.0
HEALTHY_TIMEOUT_S = 30.0
"""The timeout before and after the faults."""
READS_MAX = 5
SPARSE_LEVEL = 9
"""The feature level from which a set of a key's own value records no version."""
REWRITE_SHARE = 0.2


class KeptKeys(SideClient):
    """Writes batches under a kept prefix. No check is made if the nodes' version of dkv keeps no history."""

    def __init__(self, system: DkvSystem, plan: Plan, clock: Callable[[], float]) -> None:
        self._system = system
        self._plan = plan
        self._clock = clock
        self._is_kept = False
        self._rewrites = False
        self._batches: list[Batch] = []
        self._violations: list[Check] = []
        self._failed_key = PREFIX
        self._errors = Errors(NAME, self._report)

    async def prepare(self, context: RunContext) -> None:
        """Turn the history on. Raises ``Undecided``."""
        try:
            async with self._system.session(self._system.nodes, HEALTHY_TIMEOUT_S, as_admin=True) as client:
                await client.keep_history(PREFIX, KEEP_S)
                self._rewrites = (await client.status())["feature_level"] >= SPARSE_LEVEL
        except UpgradePending:
            return
        except DkvError as error:
            raise Undecided(f"the history of {PREFIX} could not be turned on: {error}") from error
        self._is_kept = True

    async def run(self, context: RunContext) -> None:
        if not self._is_kept:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(self._plan.duration_s - self._clock()), asyncio.TaskGroup() as group:
                for writer in range(WRITERS):
                    group.create_task(self._write(writer))

    async def _write(self, writer: int) -> None:
        rng = random.Random(f"dkv-kept-keys {self._plan.seed} {writer}")
        async with self._system.session(self._system.nodes, TIMEOUT_S) as client:
            for number in count():
                folder = f"{PREFIX}{writer}/{number // BATCHES_PER_FOLDER}/"
                keys = [f"{folder}{place}" for place in rng.sample(range(KEYS), rng.randint(1, KEYS))]
                values = {key: None if rng.random() < 0.2 else str(number) for key in keys}
                batch = Batch(values, sent_s=self._clock())
                self._batches.append(batch)
                await self._send(client, batch, is_transaction=rng.random() < 0.5)
                if self._rewrites and rng.random() < REWRITE_SHARE:
                    await self._rewrite(client, batch)
                await asyncio.sleep(rng.uniform(0, 2 * PAUSE_S))

    async def _send(self, client: AsyncClient, batch: Batch, *, is_transaction: bool) -> None:
        commands = [Delete(key) if value is None else Set(key, value) for key, value in batch.values.items()]
        try:
            await (client.txn().then(*commands).commit() if is_transaction else client.batch(commands))
        except DkvError as error:
            batch.end = EventType.FAIL if error.outcome is Outcome.NOT_APPLIED else EventType.INFO
            self._failed_key = min(batch.values)
            self._errors.judge(error)
        else:
            batch.end = EventType.OK

    async def _rewrite(self, client: AsyncClient, batch: Batch) -> None:
        """Set the batch's values again, which must add no version. Comparisons keep a late copy from changing a key."""
        txn = client.txn()
        for key, value in batch.values.items():
            if value is not None:
                txn = txn.compare(key, value=value).then(Set(key, value))
        if not txn.compares:
            return
        try:
            await txn.otherwise(Get(min(batch.values))).commit()
        except DkvError as error:
            self._failed_key = min(batch.values)
            self._errors.judge(error)

    def _report(self, sentence: str) -> None:
        self._violations.append(versions.violation(self._batches, sentence, self._failed_key))

    def online_checks(self) -> list[Check]:
        return self._violations[:1]

    def exercised(self) -> Exercised:
        return Exercised(inconclusive=self._errors.counts)

    async def finish(self, context: RunContext) -> list[Check]:
        """Read the keys between two equal listings of their history, because a write that timed out may still land."""
        if not self._is_kept:
            return []
        try:
            async with self._system.session(self._system.nodes, HEALTHY_TIMEOUT_S) as client:
                before = await client.changes(PREFIX, prefix=True)
                for _ in range(READS_MAX):
                    stored = {item.key: item.value async for item in client.scan(PREFIX)}
                    changes = await client.changes(PREFIX, prefix=True)
                    if changes == before:
                        return [versions.check(self._batches, changes, stored)]
                    before = changes
        except DkvError as error:
            return [Check(name=NAME, validity=Validity.UNKNOWN, sentence=f"the history could not be read: {error}")]
        return [Check(name=NAME, validity=Validity.UNKNOWN, sentence="the history kept changing after the last write")]
