"""Keeps this node in step with the table: opens and closes its replicas, begins its duties, and reports.

Law: a replica is closed only when a table that home has confirmed does not name this node. Its files stay. A node that
forgot its log could later vote for a candidate that lacks committed entries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from dkv.errors import DkvError
from dkv.groups.atlas import Atlas, GroupRequest
from dkv.groups.calls import Request
from dkv.groups.duties import STEP_S, Duties, heirs_of
from dkv.groups.load import Load
from dkv.groups.local import LocalGroup
from dkv.groups.tasks import Bell, Tasks, outcomes
from dkv.kv.steps import Phase, TxnId
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.space import Room
from dkv.shard.picture import GroupReport, NodeReport
from dkv.slots import HOME
from dkv.store.router import elsewhere

LOOK_S: Final = 0.25
AGAIN_S: Final = 0.02
"""Between two looks, and between the end of a duty and the next look."""
ORPHANED_S: Final = 1.0
ORPHANED_S_MAX: Final = 5.0
"""A transaction that holds keys for the first of these times is ended, unless its coordinator says that it is at work.
After the second, a request's usual deadline, it is ended anyway. A mistake costs another attempt."""
STALE_S: Final = 10.0
"""A finished one is remembered so long, unless its coordinator says earlier that it has the results."""
SETTLED_MAX: Final = 256
"""Transactions that a group settles at once."""

log = logging.getLogger(__name__)


class Report(Request, frozen=True):
    """Answered with a ``NodeReport``."""


class HandOver(GroupRequest, frozen=True):
    target: NodeId


class Steward:
    """``open_group`` recovers a replica, or founds it as the table says, and takes it into the host's turn."""

    def __init__(
        self,
        atlas: Atlas,
        host: Host,
        duties: Duties,
        load: Load,
        tasks: Tasks,
        open_group: Callable[[GroupId], Awaitable[LocalGroup]],
        zone: str,
    ) -> None:
        self._atlas, self._host, self._duties, self._load, self._tasks = atlas, host, duties, load, tasks
        self._open_group, self._zone = open_group, zone
        self._bell = Bell()
        self._running: set[tuple[GroupId, str]] = set()
        self._seen: dict[GroupId, dict[TxnId, float]] = {}
        self._is_stopping = False
        atlas.on_table.append(self._bell.ring)
        atlas.calls.serve(Report, self._report)
        atlas.calls.serve(HandOver, self._hand_over)

    async def run(self) -> None:
        while True:
            self._look(self._atlas.clock.now())
            await self._bell.wait(LOOK_S)

    def _look(self, now: float) -> None:
        atlas = self._atlas
        self._load.follow(now)
        for group, placement in atlas.table.groups.items():
            if group != HOME and (atlas.me in placement.hosts) != (group in atlas.local):
                self._begin(group, "replica", partial(self._close if group in atlas.local else self._open, group))
        for local in atlas.local.values():
            if local.replica.can_serve_reads:
                self._lead(local, now)

    def _lead(self, local: LocalGroup, now: float) -> None:
        group, table, replica = local.id, self._atlas.table, local.replica
        if group != HOME and (set(replica.voters) != set(table.groups[group].replicas) or replica.changing):
            self._begin(group, "voters", partial(self._duties.change_voters, local))
        if table.move is not None and table.move.source == group and _ended_epoch(local) < table.move.epoch:
            self._begin(group, "move", partial(self._duties.move, local, table.move))
        shard, seen = replica.machine.shard, self._seen.get(group, {})
        records = {} if shard is None else shard.prepared.records
        self._seen[group] = seen = {txn: seen.get(txn, now) for txn in records}
        orphans = [txn for txn, each in records.items() if each.part is not None and now - seen[txn] >= ORPHANED_S]
        for txn in orphans[:SETTLED_MAX]:  # Each by itself: one that waits for a dead group holds no other back.
            free = partial(self._duties.free, local, records[txn], inquires=now - seen[txn] < ORPHANED_S_MAX)
            self._begin(group, f"transaction {txn.number} of {txn.node}", free)
        if stale := [each for txn, each in records.items() if each.part is None and now - seen[txn] >= STALE_S]:
            self._begin(group, "records", partial(self._duties.forget, local, stale[:SETTLED_MAX]))

    def _begin(self, group: GroupId, duty: str, work: Callable[[], Awaitable[None]]) -> None:
        async def carry_out() -> None:
            try:
                await work()
                await asyncio.sleep(AGAIN_S)
                self._bell.ring()
            except DkvError as error:
                level = logging.DEBUG if duty.startswith("transaction") else logging.INFO  # There may be hundreds.
                log.log(level, "group %d goes on with its %s later: %s", group, duty, error)
            finally:
                self._running.discard((group, duty))

        if (group, duty) not in self._running:
            self._running.add((group, duty))
            self._tasks.spawn(carry_out())

    async def _open(self, group: GroupId) -> None:
        self._atlas.local[group] = await self._open_group(group)
        log.info("this node has a replica of group %d", group)

    async def _close(self, group: GroupId) -> None:
        atlas = self._atlas
        await atlas.confirm(atlas.clock.now() + STEP_S)
        if atlas.me not in atlas.table.groups[group].hosts:
            atlas.local.pop(group).send_away(elsewhere)
            log.info("this node closes its replica of group %d", group)
            await self._host.remove(group, elsewhere())

    async def resign(self, deadline: float) -> None:
        """The node stops: all its leaderships but home's go to others."""
        self._is_stopping = True
        led = [local for local in self._atlas.local.values() if local.id != HOME and heirs_of(local)]
        await outcomes({local.id: self._host.transfer(local.id, None, deadline) for local in led})

    async def _hand_over(self, request: HandOver, deadline: float) -> None:
        await self._host.transfer(self._atlas.led(request.group).id, request.target, deadline)

    async def _report(self, request: Report, deadline: float) -> NodeReport:
        led = {group: self._of(local) for group, local in self._atlas.local.items() if local.replica.can_serve_reads}
        return NodeReport(
            self._zone, self._host.space.room() is Room.ALL and not self._is_stopping, led, self._load.rates
        )

    def _of(self, local: LocalGroup) -> GroupReport:
        replica = local.replica
        return GroupReport(
            leader=replica.me,
            term=replica.term,
            voters=replica.voters,
            is_steady=replica.changing is None and (local.id, "voters") not in self._running,
            heirs=tuple(filter(self._atlas.calls.reaches, heirs_of(local))),
            version=self._atlas.table.version,
            epoch=_ended_epoch(local),
            keys=replica.machine.count,
        )


def _ended_epoch(local: LocalGroup) -> int:
    return local.holding.epoch - (local.holding.phase is not Phase.DONE)
