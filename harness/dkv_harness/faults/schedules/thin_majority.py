"""The fault ``thin-majority`` makes the leader offer a bare majority a snapshot that is older than their logs, and then
kills the leader.

1. As many followers as the cluster can spare are silenced, and the replies of the others are delayed.
2. The leader thus commits entries long after they were acknowledged, and the followers learn of it later still.
3. The followers miss a few messages, whose entries the leader may have trimmed already.
4. The leader then offers a snapshot that ends before their logs do.
5. The leader is killed as soon as a log is seen to have become shorter, or after WATCHED_S.

A follower that drops its log for that snapshot forgets entries that it has acknowledged, and no other node has them.

A network may do all this (Raft §2): a link that is slow in one direction, a moment's loss, and messages that overtake
others because they travel by another connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import poll_for, poll_until
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, MessageKind, Shape

if TYPE_CHECKING:
    import random

WRITES = 100
WRITE_BYTES = 100
AT_ONCE = 3
"""The maximum number of concurrent clients that write to the leader. Each sends WRITES writes of WRITE_BYTES.

That is more than the leader can accept in the available time. Each write becomes a separate log entry.
"""
ANSWERS_S = (0.5, 0.7)
"""The range of the delay that is added to the followers' replies.

It is about half of the time after which a leader that gets no replies steps down.
"""
UNDER_WAY = 50
FLOW_S = 2.0
"""The time limit for filling the leader's log with UNDER_WAY uncommitted entries. It matters only on a busy machine."""
MORE_S = 0.35
"""How long writes continue after the leader has reached UNDER_WAY uncommitted entries.

The followers' replies to these writes arrive only after the leader has made its checkpoint.
"""
CONFIRMED_S = 1.5
"""The maximum wait for the followers' delayed replies to reach the leader.

After this wait, the leader's appends no longer match the followers' logs.
"""
APPEND_DELAY_S = 0.6
"""The delay of AppendEntries messages while the leader offers its snapshot (step 4). Snapshots are not delayed.

If a follower wrongly drops its log for the snapshot, the leader cannot repair that log for this long.
"""
SILENCE = Shape(loss=1.0)
APPENDS_DELAYED = Shape(messages={MessageKind.APPEND_ENTRIES: Shape(delay_s=APPEND_DELAY_S)})
WATCHED_S = 2.5
"""The maximum wait for a follower's log to become shorter, before the leader is killed anyway (step 5).

It covers a rejected append, a snapshot and its effect, which take some link delays and a retry after one second.
"""
AFTER_S = 2.0
"""How long the nodes are polled at the end, while the survivors elect a leader."""


class ThinMajority(Kind):
    """A fault that makes the leader offer a minimal majority a snapshot older than their logs, and then kills the
    leader.

    The module docstring lists its five steps. The parameter ``delay_s`` is the delay of the followers' replies
    (ANSWERS_S).
    """

    name = "thin-majority"
    does = "offers a bare majority a snapshot that is older than their logs, and kills the leader"
    family = Family.PARTITION
    needs = frozenset({Ability.SHAPE, Ability.SORT, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",), {"delay_s": milli(rng.uniform(*ANSWERS_S))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused(f"this fault needs more nodes than {', '.join(nodes)}, but another fault is using the others")
        first = world.survey.claimant if world.survey.claimant in nodes else nodes[0]
        others = [name for name in nodes if name != first]
        away = rng.sample(others, ClusterShape(len(nodes)).spare)
        near = [name for name in others if name not in away]
        lines = [(first, name) for name in near]
        answers = [(name, first) for name in near]
        # Drop instead of cutting: after a cut, what the kernel has buffered would still arrive when the leader is dead.
        silent = dict.fromkeys(both_ways(away, nodes), SILENCE)
        was_silenced = await evidence.watch_links(world, silent, SILENCE)
        await world.links.shape(fault.number, silent)
        slow = silent | dict.fromkeys(answers, Shape(delay_s=fault.parameters["delay_s"]))
        await world.links.shape(fault.number, slow)
        await _press(world, first, AT_ONCE, FLOW_S, lambda: _last(world, first) - _commit(world, first) >= UNDER_WAY)
        await _press(world, first, 1, MORE_S, lambda: False)
        await world.links.shape(fault.number, slow | dict.fromkeys(lines, SILENCE))
        await poll_until(world, CONFIRMED_S, lambda: _commit(world, first) >= max(_last(world, name) for name in near))
        await world.links.shape(fault.number, silent | dict.fromkeys(lines, APPENDS_DELAYED))
        shorter = await self._shorter(world, near)
        await world.system.kill([first])
        await world.links.release(fault.number)
        await poll_for(world, AFTER_S)
        detail = f"{first} died when the log of {shorter} had become shorter" if shorter else f"{first} died"
        was_felt = await evidence.all_are("dead", world, [first]) and await was_silenced()
        return Injection(nodes, detail=detail, at_s=world.clock(), was_felt=was_felt)

    async def _shorter(self, world: World, names: Sequence[str]) -> str | None:
        """Wait until the log of one of ``names`` becomes shorter, and return that node; None after WATCHED_S."""
        longest = {name: _last(world, name) for name in names}

        def shorter() -> list[str]:
            return [name for name in names if 0 < _last(world, name) < longest[name]]

        await poll_until(world, WATCHED_S, lambda: bool(shorter()))
        return next(iter(shorter()), None)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))


async def _press(world: World, node: str, at_once: int, seconds: float, is_enough: Callable[[], bool]) -> None:
    """Send writes to ``node`` from ``at_once`` concurrent tasks, until ``is_enough()`` is true or ``seconds`` have
    passed.
    """
    async with asyncio.TaskGroup() as group:
        for _ in range(at_once):
            group.create_task(world.press(node, WRITES, WRITE_BYTES))
        await poll_until(world, seconds, is_enough)
        group.cancel()


def _last(world: World, name: str) -> int:
    """Return the node's last log index, or 0 if it reports none."""
    sample = world.survey.samples.get(name)
    return sample.last if sample is not None else 0


def _commit(world: World, name: str) -> int:
    """Return the node's commit index, or 0 if it reports none."""
    sample = world.survey.samples.get(name)
    return sample.commit if sample is not None else 0
