"""The fault ``thin-majority`` leaves a bare majority whose followers learn late what is committed and then miss a few
messages; then it kills the leader.

Their answers are slow, so the leader commits long after they have confirmed, and tells them later still: they have much
that they do not know to be committed. What they miss the leader may have trimmed already: it offers a snapshot that
ends before their logs do. Whoever takes it forgets what it has confirmed, and there is nobody else who has it. The
leader dies as soon as a log is seen to have become shorter, or after a while.

A network may do all this (Raft §2): a line that is slow in one direction, a moment's loss, and messages that overtake
others because they travel by another connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dkv_harness.cluster.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.process import look_until, watch_closely
from dkv_harness.faults.world import World
from dkv_harness.system import Ability, MessageKind, Shape

if TYPE_CHECKING:
    import random

WRITES, WRITE_BYTES, AT_ONCE = 100, 100, 3
"""More than come in time, each an entry of its own."""
ANSWERS_S = (0.5, 0.7)
"""How late the followers' answers are: half of what a leader waits for them."""
UNDER_WAY, FLOW_S = 50, 2.0
"""Entries that nobody has confirmed to the leader, and the time that a busy machine has for them."""
MORE_S = 0.35
"""For some that are confirmed later than these, when the leader has made its checkpoint."""
CONFIRMED_S = 1.5
"""For all answers; then what the leader says does not fit any more."""
MENDED_S = 0.6
"""How late entries are after that, while snapshots are not: between a log's loss and its repair."""
SILENCE = Shape(loss=1.0)
MENDED = Shape(messages={MessageKind.APPEND_ENTRIES: Shape(delay_s=MENDED_S)})
WATCHED_S = 2.5
"""For a refusal, a snapshot, and what comes of it: some delays, a retry after a second."""
AFTER_S = 2.0
"""For an election among those that are left, with looks at who leads."""


class ThinMajority(Kind):
    """``parameters``: the delay from those that are left to the leader."""

    name, family = "thin-majority", Family.PARTITION
    needs = frozenset({Ability.SHAPE, Ability.SORT, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",), {"delay_s": milli(rng.uniform(*ANSWERS_S))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.view.nodes)):
            raise Refused(f"it needs more nodes than {', '.join(nodes)}, and another fault is using the others")
        first = world.view.leader if world.view.leader in nodes else nodes[0]
        others = [name for name in nodes if name != first]
        away = rng.sample(others, ClusterShape(len(nodes)).spare)
        near = [name for name in others if name not in away]
        lines, answers = [(first, name) for name in near], [(name, first) for name in near]
        # Lost, not cut: what the kernel had taken over would still arrive when the leader is dead.
        silent = dict.fromkeys(both_ways(away, nodes), SILENCE)
        await world.links.shape(fault.number, silent)
        slow = silent | dict.fromkeys(answers, Shape(delay_s=fault.parameters["delay_s"]))
        await world.links.shape(fault.number, slow)
        await _press(world, first, AT_ONCE, FLOW_S, lambda: _last(world, first) - _commit(world, first) >= UNDER_WAY)
        await _press(world, first, 1, MORE_S, lambda: False)
        await world.links.shape(fault.number, slow | dict.fromkeys(lines, SILENCE))
        await look_until(world, CONFIRMED_S, lambda: _commit(world, first) >= max(_last(world, name) for name in near))
        await world.links.shape(fault.number, silent | dict.fromkeys(lines, MENDED))
        shorter = await self._shorter(world, near)
        await world.system.kill([first])
        await world.links.release(fault.number)
        await watch_closely(world, AFTER_S)
        detail = f"{first} died when the log of {shorter} had become shorter" if shorter else f"{first} died"
        return Injection(nodes, detail=detail, at_s=world.clock())

    async def _shorter(self, world: World, names: Sequence[str]) -> str | None:
        """Whose log ends before it did a moment ago."""
        longest = {name: _last(world, name) for name in names}

        def shorter() -> list[str]:
            return [name for name in names if 0 < _last(world, name) < longest[name]]

        await look_until(world, WATCHED_S, lambda: bool(shorter()))
        return next(iter(shorter()), None)

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return True  # it dies in any case, and the links do what they are told

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))


async def _press(world: World, node: str, at_once: int, seconds: float, is_enough: Callable[[], bool]) -> None:
    """Writes to ``node``, until it is enough or the time is over."""
    async with asyncio.TaskGroup() as group:
        pressing = [group.create_task(world.press(node, WRITES, WRITE_BYTES)) for _ in range(at_once)]
        await look_until(world, seconds, is_enough)
        for task in pressing:
            task.cancel()


def _last(world: World, name: str) -> int:
    """Where its log ends; 0 if it does not say."""
    sample = world.view.samples.get(name)
    return sample.last if sample is not None else 0


def _commit(world: World, name: str) -> int:
    """How far it knows its log to be committed."""
    sample = world.view.samples.get(name)
    return sample.commit if sample is not None else 0
