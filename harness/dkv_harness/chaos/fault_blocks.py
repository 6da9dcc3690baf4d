"""Faults that last as long as a ``with`` block of somebody's test.

They act on the same ``World`` as the faults of a plan, so each takes back only what it did itself, and the report shows
both kinds alike.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from dkv_harness.cluster.cluster import READY_S, Cluster
from dkv_harness.cluster.survey import Member, State, Survey, quorum
from dkv_harness.errors import Refused, UsageError
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import Fault, Injection
from dkv_harness.faults.world import World
from dkv_harness.history.records import FaultRecord, Phase
from dkv_harness.system import Link, Shape

Names = tuple[str, ...]
Step = Callable[[], Coroutine[Any, Any, object]]


class FaultBlock:
    """For one ``with`` or ``async with``, which gives the names of the nodes that were selected."""

    def __init__(self, held: AbstractContextManager[Names]) -> None:
        self._held, self._is_used = held, False

    def __enter__(self) -> Names:
        if self._is_used:
            raise UsageError("this fault has had its block: ask the cluster for another one")
        self._is_used = True
        return self._held.__enter__()

    def __exit__(self, *_: object) -> None:
        self._held.__exit__(None, None, None)

    async def __aenter__(self) -> Names:
        entering = asyncio.create_task(asyncio.to_thread(self.__enter__))
        try:
            return await asyncio.shield(entering)
        except asyncio.CancelledError:
            # A thread cannot be cancelled: the fault comes all the same, and no block would take it back.
            await asyncio.wait([entering])
            if entering.exception() is None:
                await self.__aexit__()
            raise

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(asyncio.to_thread(self.__exit__))


@dataclass
class FaultBlocks:
    """``run`` does a step in the world's loop and waits for it. ``is_calm`` tells that the plan has no fault left."""

    cluster: Cluster
    world: World
    run: Callable[[Step], object]
    clock: Callable[[], float]
    record: Callable[[FaultRecord], None]
    is_calm: Callable[[], bool]
    numbers: Iterator[int]
    _open: set[int] = field(default_factory=set)

    @contextmanager
    def on_nodes(self, kind_name: str, selector: str, **parameters: Any) -> Iterator[Names]:
        """A fault of the catalog. It has its nodes for itself, or another one's end would undo it."""
        names, number, kind = self._choose(selector), next(self.numbers), KINDS[kind_name]
        survey = self.cluster.survey()
        if busy := [name for name in names if not self._is_free(survey.member(name))]:
            raise Refused(f"{', '.join(busy)} is down or under another fault: nothing was done")
        fault = Fault(number=number, kind=kind_name, start_s=0.0, duration_s=0.0, targets=names, parameters=parameters)

        async def inject() -> None:
            self.world.claims |= dict.fromkeys(names, number)
            await kind.inject(self.world, fault, names, self.cluster.rng)

        async def heal() -> None:
            # ``World.heal_all`` may have come first, and takes all claims back.
            if ours := tuple(name for name in names if self.world.claims.get(name) == number):
                await kind.heal(self.world, fault, Injection(ours))
                # A paused node has missed what became of its links, so all are told the whole state again.
                await self.world.links.cut(number, ())
                await self.world.links.release(number)
            for name in ours:
                self.world.claims.pop(name, None)

        yield from self._hold(number, kind_name, names, (), inject, heal)

    @contextmanager
    def on_links(self, selector: str, others: str | None, shape: Shape | None, *, one_way: bool) -> Iterator[Names]:
        """Shape the links between two sides, or cut them if there is no shape. ``others`` None means all the rest."""
        names, number, links = self._choose(selector), next(self.numbers), self.world.links
        rest = tuple(name for name in self.cluster.survey().names if name not in names)
        far = (rest or names) if others is None else self._choose(others, but=() if others == "all" else names)
        pairs = {(a, b) for a, b in itertools.product(names, far) if a != b}
        if not pairs:
            raise UsageError(f"there is no link between {', '.join(names)} and {', '.join(far)}: nothing was done")
        hit = tuple(sorted(pairs if one_way else pairs | {(b, a) for a, b in pairs}))

        async def inject() -> None:
            await (links.cut(number, hit) if shape is None else links.shape(number, dict.fromkeys(hit, shape)))

        kind = "cut" if shape is None else "delay"
        yield from self._hold(number, kind, names, hit, inject, lambda: links.release(number))

    def _is_free(self, member: Member) -> bool:
        return member.state is State.RUNNING and member.name not in self.world.claims

    def _choose(self, selector: str, but: Names = ()) -> Names:
        survey = self.cluster.survey_for(selector)
        chosen = self.cluster.choose(selector, lambda member: self._is_free(member) and member.name not in but, survey)
        return tuple(member.name for member in chosen)

    def _hold(
        self, number: int, kind: str, names: Names, links: tuple[Link, ...], inject: Step, heal: Step
    ) -> Iterator[Names]:
        async def recorded(phase: Phase, step: Step) -> None:
            began_s = self.clock()
            await step()
            self.record(
                FaultRecord(
                    fault=number,
                    kind=kind,
                    phase=phase,
                    began_s=began_s,
                    ended_s=self.clock(),
                    nodes=names,
                    links=links,
                )
            )

        self._open.add(number)
        try:
            self.run(lambda: recorded(Phase.INJECT, inject))
            yield names
        finally:
            self._open.discard(number)
            self.run(lambda: recorded(Phase.HEAL, heal))
        self.cluster.wait(lambda now: self._has_recovered(now, names), READY_S, f"the cluster to recover from {kind}")

    def _has_recovered(self, survey: Survey, names: Names) -> bool:
        """Under other faults no more can be expected than that the nodes answer."""
        running = [member for member in survey.members if member.state is State.RUNNING]
        if self._open or not self.is_calm() or len(running) < quorum(len(survey.voters)):
            return all(member.word is not None for member in running if member.name in names)
        return survey.leader is not None and all(_serves(member, survey.term) for member in running)


def _serves(member: Member, term: int) -> bool:
    word = member.word
    return word is not None and word.term == term and all(trouble.serves for trouble in word.troubles)
