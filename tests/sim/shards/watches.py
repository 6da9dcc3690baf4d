"""A client that follows a prefix through the storm, from node to node, and must hear each change of a key in order."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING

from dkv.errors import Compacted, DkvError
from dkv.kv.history import CLEARED, DELETED, EXPIRED, Change, row_of
from dkv.store.contract import Scan
from tests.sim.shards.clients import LEVELS, PREFIXES
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.process import Process
    from tests.sim.shards.world import World


class Watch:
    """It begins at a scan's token or at the present, and anew when it is told that it has missed changes."""

    def __init__(self, world: World) -> None:
        self._world, self._rng, self._model = world, world.rng, world.truth.model
        self._prefix = self._rng.choice(("", "", *PREFIXES))
        self._token, self._since = "", 0
        self._heard: dict[str, list[str | None]] = {}

    async def run(self) -> None:
        await asyncio.sleep(self._rng.choice((0, self._rng.random() * self._world.profile.storm_s)))
        while True:
            with suppress(DkvError):
                try:
                    await self._world.call(self._rng.choice(list(self._world.disks)), self._listen, 1.0)
                except Compacted:
                    self._world.note("watches begun anew")
                    self._token = ""
            await asyncio.sleep(0.05)

    async def _listen(self, at: Process, deadline: float) -> None:
        feed, prefix, rng = at.feed, self._prefix, self._rng
        if not self._token:
            self._heard = {key: [] for key in self._world.keys if key.startswith(prefix)}
        if not self._token and rng.random() < 0.6:
            reply = await at.keys.scan(Scan(prefix, "", 100, False, False, None, rng.choice(LEVELS)), deadline=deadline)
            found = {key: row.value for key, row in reply.page.rows}
            self._token, self._since = reply.token, self._model.moment
            self._heard = {key: [found.get(key)] for key in self._heard}
            self._world.note("watches from a scan", reply)
            return
        cursor = await at.host.waiters.outcome(
            lambda ticket: feed.begin(self._token, prefix, ticket, deadline=deadline)
        )
        self._world.note("watches resumed" if self._token else "watches from the present", at.me, cursor)
        if not self._token:
            self._token, self._since = feed.token(cursor), self._model.moment
        for _ in range(rng.randint(1, 60)):
            feed.catch_up()
            told, cursor = feed.merge.read(feed.checked(cursor), prefix, rng.choice((1, 64)))
            for each in told:
                self._hear(each.change)
            self._token = feed.token(told[-1].cursor if told else cursor)
            await asyncio.sleep(0.001 if told else 0.06)

    def _hear(self, change: Change) -> None:
        self._world.note("changes watched", change)
        value = None if change.record in (CLEARED, DELETED, EXPIRED) else row_of(change).value
        keys = [key for key in self._heard if key.startswith(change.key)] if change.record == CLEARED else [change.key]
        for key in keys:
            heard, had = self._heard[key], self._values(key)
            if value is not None or heard[-1:] != [None]:
                heard.append(value)
            if not any(had[at : at + len(heard)] == heard for at in range(len(had))):
                raise Broken(Rule.FRESH, f"a watch has heard {heard} of {key}, which had {had}")

    def _values(self, key: str) -> list[str | None]:
        return [value for value, _ in groupby([None, *(each.value for each in self._model.versions[key])])]

    def missed(self) -> str:
        """What it has yet to hear."""
        for key, heard in self._heard.items():
            had, least = self._values(key), sum(each.moment > self._since for each in self._model.versions[key])
            if len(heard) < least or had[len(had) - len(heard) :] != heard:
                return f"a watch has only heard {heard} of {key}, which had {had}"
        return "" if self._token else "a watch never begins"
