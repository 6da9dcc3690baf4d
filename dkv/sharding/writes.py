"""``Writes`` brings a client's commands, or a step of a transaction or a move, into the log of one group, wherever its
leader is.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any

import msgspec

from dkv.errors import SlotMoved
from dkv.kv.commands import Command, Result
from dkv.kv.sharded import entries
from dkv.kv.sharded.entries import Prepare, Step
from dkv.kv.sharded.key_sets import key_set_of
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import GroupRequest, Routing
from dkv.store.contract import elsewhere


class Write(GroupRequest, frozen=True):
    """A client's request, all of whose keys are in this group."""

    commands: Sequence[Command]


class TakeStep(GroupRequest, frozen=True):
    step: Step


class Writes:
    """Both ends: ``write`` and ``step`` ask, the rest serves at a leader."""

    def __init__(self, routing: Routing, load: Load) -> None:
        self._routing, self._load = routing, load
        routing.rpc.serve(Write, self._write)
        routing.rpc.serve(TakeStep, self._take)

    async def write(self, group: GroupId, commands: Sequence[Command], deadline: float) -> list[Result]:
        """Raises ``SlotMoved`` if the group does not own all of the keys."""
        results = await self._routing.ask(Write(group, commands), list[Result], deadline)
        if isinstance(results[0].value, list):  # A transaction's own results cross a link as plain lists.
            return [msgspec.structs.replace(results[0], value=msgspec.convert(results[0].value, list[Result]))]
        return results

    async def step(self, group: GroupId, step: Step, answer: Any, deadline: float) -> Any:
        """``answer`` is the type of what is returned. A prepare is not repeated when its outcome is unknown: if it met
        a group that has forgotten the first, a committed transaction would pass for one that was refused."""
        return await self._routing.ask(TakeStep(group, step), answer, deadline, repeats=not isinstance(step, Prepare))

    async def _write(self, request: Write, deadline: float) -> list[Result]:
        local, key_set = await self._led(request.group, deadline), key_set_of(request.commands)
        with local.in_line(key_set) as place:
            while True:
                await local.wait(place, deadline)
                shard = local.replica.machine.shard
                if shard is None or not shard.owns(key_set.keys):
                    raise elsewhere()
                try:
                    results = await local.store.write(request.commands, deadline=deadline)
                except SlotMoved:  # A prepare or a freeze was ahead of it in the log.
                    await self._routing.pause(0, deadline)
                else:
                    self._load.count(key_set.keys)
                    return results

    async def _take(self, request: TakeStep, deadline: float) -> object:
        local, step = await self._led(request.group, deadline), request.step
        key_set = entries.needs(step)
        if key_set is None:
            return await _propose(local, step, deadline)
        self._load.count(key_set.keys)
        with local.in_line(key_set, locks=True) as place:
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
        """A new leader knows what its group owns only when it has applied what was committed before it."""
        local = self._routing.led(group)
        if not local.replica.can_serve_reads:
            await local.store.read((), Level.LINEARIZABLE, deadline=deadline)
        return local


async def _propose(local: LocalGroup, step: Step, deadline: float) -> object:
    (result,) = await local.store.write((entries.command_of(step),), deadline=deadline)
    return result.value
