"""What the leader of a group does for it: change its voters, send its slots away, and end what coordinators left.

Each duty reads where things stand and goes on from there, so a new leader takes over at any point.
"""

from __future__ import annotations

import asyncio
from typing import Final

from dkv.cluster.autopilot import refusal_to_remove
from dkv.groups.atlas import Atlas
from dkv.groups.commits import INQUIRY_S, Commits
from dkv.groups.local import LocalGroup
from dkv.groups.tasks import outcomes, successes
from dkv.groups.writes import Writes
from dkv.kv.handoff import Handoff
from dkv.kv.steps import Arrive, Branch, Cursor, Drop, Finish, Forget, Freeze, Leave, MoveStep, Phase, Record, Verdict
from dkv.levels import Level
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.shard.table import Move

STEP_S: Final = 5.0
"""For one step of a duty. After that it begins anew."""
HEIR_CONTACT_S: Final = 1.0
HEIR_LAG_ENTRIES: Final = 256
"""A voter that is so near the leader is level with it within a moment, when writes are held back for a handover."""
CHASES_MAX: Final = 200
"""Copies of changes after which slots are frozen although writers are still ahead: some seconds."""
_CURSOR: Final = Cursor | None


def heirs_of(local: LocalGroup) -> tuple[NodeId, ...]:
    """The voters that could take the leadership over at once."""
    status = local.replica.status()
    least = max(1, status.commit_index - HEIR_LAG_ENTRIES)
    near = [
        node
        for node, peer in status.peers.items()
        if peer.last_contact_s < HEIR_CONTACT_S and peer.match_index >= least
    ]
    return tuple(node for node in status.voters if node in near)


class Duties:
    """All of them raise ``DkvError`` when a step fails, and are begun again."""

    def __init__(self, atlas: Atlas, host: Host, writes: Writes, commits: Commits) -> None:
        self._atlas, self._host, self._writes, self._commits = atlas, host, writes, commits

    def _deadline(self) -> float:
        return self._atlas.clock.now() + STEP_S

    async def change_voters(self, local: LocalGroup) -> None:
        """One step towards the table. New voters come before old ones go."""
        await self._atlas.confirm(self._deadline())
        group, replica = local.id, self._atlas.led(local.id).replica
        wanted, voters, heirs = self._atlas.table.groups[group].replicas, replica.voters, heirs_of(local)
        missing, spare = (
            [node for node in wanted if node not in voters],
            [node for node in voters if node not in wanted],
        )
        if (learner := replica.changing) is not None:
            if learner not in wanted and learner not in voters:
                await self._host.remove_voter(group, learner, self._deadline())
        elif missing:
            await self._host.add_voter(group, missing[0], self._deadline())
        elif replica.me in spare:
            if heir := next((node for node in reversed(wanted) if node in heirs), None):
                await self._host.transfer(group, heir, self._deadline())
        elif spare and refusal_to_remove(spare[0], voters, {replica.me, *heirs}) is None:
            await self._host.remove_voter(group, spare[0], self._deadline())

    async def free(self, local: LocalGroup, record: Record, *, inquires: bool) -> None:
        """End a transaction that holds keys here. If it ``inquires``, one whose coordinator is at work is spared."""
        if inquires and await self._commits.is_attended(record.txn):
            await asyncio.sleep(INQUIRY_S)
        elif record.part is not None and record.part.is_hold:  # It changes nothing, so no other group has a say.
            await self._writes.step(local.id, Finish(record.txn, Verdict(Branch.NONE)), object, self._deadline())
        else:
            await self._commits.settle(record.txn, record.groups, self._deadline())

    async def forget(self, local: LocalGroup, records: list[Record]) -> None:
        """These have finished here. Their votes are needed until they have in all groups."""
        ends = await outcomes(
            {each.txn: self._commits.settle(each.txn, each.groups, self._deadline()) for each in records}
        )
        if txns := list(successes(ends)):
            await self._writes.step(local.id, Forget(txns), None, self._deadline())

    async def move(self, local: LocalGroup, move: Move) -> None:
        slots, epoch = list(move.slots), move.epoch
        await self._step(move.source, Leave(epoch, slots, move.target))
        cursor = await self._step(move.target, Arrive(epoch, slots, move.source))
        chases = 0
        while cursor is not None:
            if local.replica.machine.revision < cursor.revision:
                await local.router.read((), Level.LINEARIZABLE, deadline=self._deadline())
            if (handoff := self._handoff(move)) is None:
                return
            machine = local.replica.machine
            copy, is_level = handoff.next_copy(cursor, machine.revision, machine.clock_ms)
            cursor = await self._step(move.target, copy)
            chases += copy.since.after is None
            if (is_level or chases >= CHASES_MAX) and local.holding.phase is Phase.LEAVING:
                await self._step(move.source, Freeze(epoch, slots))
        after: str | None = ""
        while after is not None and (handoff := self._handoff(move)) and handoff.holding.phase is Phase.FROZEN:
            keys, after = handoff.leaving_keys(after)
            await self._step(move.source, Drop(epoch, keys, after is None))

    def _handoff(self, move: Move) -> Handoff | None:
        """None: this node's replica is not in that move, or no more."""
        shard = self._atlas.led(move.source).replica.machine.shard
        return shard.handoff if shard and shard.handoff.moving and shard.handoff.holding.epoch == move.epoch else None

    async def _step(self, group: GroupId, step: MoveStep) -> Cursor | None:
        cursor: Cursor | None = await self._writes.step(group, step, _CURSOR, self._deadline())
        return cursor
