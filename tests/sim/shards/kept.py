"""In some worlds, the history of a prefix is turned on during the storm. Afterwards it must match the model's."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import TYPE_CHECKING

from dkv.kv.versions import names, stored
from dkv.kv.versions.recording import VERSIONS_MAX
from dkv.protocol.levels import Level
from dkv.sharding.history_rules import HistoryRules
from dkv.store.contract import Scan
from tests.sim.shards.process import Process
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World

PREFIX = "k/"
KEEP_MS = 3_600_000


class Kept:
    def __init__(self, world: World) -> None:
        self._world, self._model = world, world.truth.model
        self._since = 0
        """The model's moment at which the rule was complete."""

    async def turn_on(self) -> None:
        async def keep(at: Process, deadline: float) -> None:
            await HistoryRules(at.sharding, at.components.membership.raise_level).keep(PREFIX, KEEP_MS, deadline)

        await asyncio.sleep(self._world.rng.choice((0.0, 0.5)) * self._world.rng.random())
        await self._world.operator.insist(keep)
        self._since = self._model.moment
        self._world.tell("the history is complete from moment", self._since)

    async def check(self) -> None:
        """Raises ``Broken``. The cluster must be settled."""
        for key in self._world.keys:
            recorded = [each for each in await self._versions(key) if not each.is_renewal]
            self._compare(key, recorded)
            self._world.counts["versions checked"] += len(recorded)

    async def _versions(self, key: str) -> list[stored.Version]:
        scan = Scan(names.stem_of(key), "", VERSIONS_MAX, False, False, None, Level.LINEARIZABLE, of_versions=True)
        node = self._world.rng.choice(list(self._world.processes))
        reply = await self._world.call(node, lambda at, deadline: at.keys.scan(scan, deadline=deadline), 2.5)
        versions = [stored.decode(row.value) for _, row in reversed(reply.page.rows)]
        if [each.number for each in versions] != list(range(len(versions))) and len(versions) < VERSIONS_MAX:
            raise Broken(Rule.DURABLE, f"the versions of {key} have gaps: {versions}")
        return versions

    def _compare(self, key: str, recorded: list[stored.Version]) -> None:
        changes = {}
        required = set()
        for before, change in pairwise([None, *self._model.versions[key]]):
            if change.why == "expired" or not key.startswith(PREFIX):
                continue
            changes[change.revision] = (before and before.value, change.value)
            may_have_expired = change.why == "cleared" and before.ends_at is not None
            is_equal = before is not None and before.value == change.value
            if change.moment > self._since and not may_have_expired and not is_equal:
                required.add(change.revision)
        revisions = [each.revision for each in recorded]
        if revisions != sorted(set(revisions)):
            raise Broken(Rule.ONCE, f"a change of {key} is recorded twice, or out of order: {recorded}")
        for each in recorded:
            if changes.get(each.revision) != (each.old and each.old.value, each.new):
                raise Broken(Rule.ATOMIC, f"{key} has the version {each}, but its changes were {changes}")
        oldest = revisions[0] if recorded and recorded[0].number else 0
        if missing := {revision for revision in required - set(revisions) if revision > oldest}:
            raise Broken(Rule.DURABLE, f"the changes of {key} at {sorted(missing)} have no version: {changes}")
