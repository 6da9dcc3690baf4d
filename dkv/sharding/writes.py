"""Sends writes to a group's leader, which proposes them.

A write is a client's commands, a step of a transaction, or a step of a move of slots.
"""

from collections.abc import Sequence
from itertools import count
from typing import Any

import msgspec

from dkv.errors import SlotMoved
from dkv.kv.commands import Command, Result, text_of, utf8_bytes
from dkv.kv.sharded import entries
from dkv.kv.sharded.entries import Copy, Prepare, Step
from dkv.kv.sharded.key_sets import key_set_of
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import ATTEMPT_S, GroupRequest, Routing
from dkv.store.contract import elsewhere

SLOW_LINK_BYTES_PER_S = 100_000
"""The assumed speed of a slow link, about 1 Mbit/s.

When slots move, a batch of copied keys is not sent again while it could still be crossing such a link.
"""


class Write(GroupRequest, frozen=True):
    """Asks a group's leader to apply a client's request, all of whose keys are in that group."""

    commands: Sequence[Command]

    @property
    def may_be_abandoned(self) -> bool:
        return bool(text_of(self.commands[0].id))


class TakeStep(GroupRequest, frozen=True):
    """Asks a group's leader to apply a step of a transaction or a move."""

    step: Step

    @property
    def may_be_abandoned(self) -> bool:
        return True

    @property
    def attempt_s(self) -> float:
        if not isinstance(self.step, Copy):
            return ATTEMPT_S
        size_bytes = sum(utf8_bytes(row.value) for _, row in self.step.rows if row is not None)
        return ATTEMPT_S + size_bytes / SLOW_LINK_BYTES_PER_S


class Writes:
    """Both sides of a write to a group: ``write`` and ``step`` send it, and the other methods serve it at the
    leader.
    """

    def __init__(self, routing: Routing, load: Load) -> None:
        self._routing = routing
        self._load = load
        routing.rpc.serve(Write, self._write)
        routing.rpc.serve(TakeStep, self._take)

    async def write(self, group: GroupId, commands: Sequence[Command], deadline: float) -> list[Result]:
        """Apply a request in one group. Raises ``SlotMoved`` if the group does not own all of the keys."""
        results = await self._routing.ask(Write(group, commands), list[Result], deadline)
        if isinstance(results[0].value, list):  # A transaction's inner results arrive as plain lists.
            return [msgspec.structs.replace(results[0], value=msgspec.convert(results[0].value, list[Result]))]
        return results

    async def step(self, group: GroupId, step: Step, answer: Any, deadline: float) -> Any:
        """Apply a step of a transaction or of a move of slots in one group. Return its answer, decoded as type
        ``answer``.

        A step with an unknown outcome is retried, unless it is a ``Prepare``. The transaction might have been committed
        and its record dropped in the meantime. The group would then refuse the second ``Prepare``, and the transaction
        would wrongly appear to have failed.
        """
        return await self._routing.ask(TakeStep(group, step), answer, deadline, repeats=not isinstance(step, Prepare))

    async def _write(self, request: Write, deadline: float) -> list[Result]:
        local = await self._led(request.group, deadline)
        key_set = key_set_of(request.commands)
        with local.queued(key_set) as place:
            while True:
                await local.wait(place, deadline)
                shard = local.replica.machine.shard
                if shard is None or not shard.owns(key_set.keys):
                    raise elsewhere()
                try:
                    results = await local.store.write(request.commands, deadline=deadline)
                except SlotMoved:  # An earlier entry in the log has locked the keys or frozen their slot.
                    await self._routing.pause(0, deadline)
                else:
                    self._load.count(key_set.keys)
                    return results

    async def _take(self, request: TakeStep, deadline: float) -> object:
        local = await self._led(request.group, deadline)
        step = request.step
        key_set = entries.needs(step)
        if key_set is None:
            return await _propose(local, step, deadline)
        self._load.count(key_set.keys)
        with local.queued(key_set, locks=True) as place:
            if isinstance(step, Prepare) and not step.is_patient:
                against = entries.Resolve(step.txn, step.groups)
                return await _propose(local, against if local.must_wait(place) else step, deadline)
            attempts = count()
            while True:
                await local.wait(place, deadline)
                try:
                    return await _propose(local, step, deadline)
                except SlotMoved:
                    await self._routing.pause(next(attempts), deadline)

    async def _led(self, group: GroupId, deadline: float) -> LocalGroup:
        """Return this node's replica of the group, once it has applied everything that earlier leaders committed.

        Only then does it know which slots its group owns. Raises ``NotLeader`` or ``NoLeader`` unless it is the leader.
        """
        local = self._routing.led(group)
        if not local.replica.leadership.can_serve_reads:
            await local.store.read((), Level.LINEARIZABLE, deadline=deadline)
        return local


async def _propose(local: LocalGroup, step: Step, deadline: float) -> object:
    (result,) = await local.store.write((entries.command_of(step),), deadline=deadline)
    return result.value
