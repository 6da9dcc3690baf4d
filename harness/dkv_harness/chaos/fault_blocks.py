"""Faults that last as long as a ``with`` block of somebody's test.

They act on the same ``World`` as the faults of a plan, so each takes back only what it did itself, and the report shows
both kinds alike.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Coroutine, Iterator, Set
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from dkv_harness.chaos.judge import healthy
from dkv_harness.cluster.cluster import READY_S, Cluster
from dkv_harness.cluster.selectors import asks_who_leads, select
from dkv_harness.cluster.survey import Member, State, Survey, electing, quorum
from dkv_harness.cluster.waking import Patience
from dkv_harness.errors import Refused, Undecided, UsageError
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import Family, Fault, Injection
from dkv_harness.faults.world import View, World
from dkv_harness.history.records import FaultRecord, Phase
from dkv_harness.system import Ability, Link, Shape
from dkv_harness.systems.adapter import Role

Names = tuple[str, ...]
Step = Callable[[], Coroutine[Any, Any, object]]
POLL_S = 0.1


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

    nodes: DkvNodes | ForeignNodes
    rng: random.Random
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
        kind = KINDS[kind_name]
        if kind.family is Family.CORRUPTION and not self.is_calm():
            raise Refused("the plan's faults may damage nodes or change the members meanwhile: nothing was done")
        if kind.family is Family.CORRUPTION and self._is_last():
            self._wait_mended()  # from the plan's last damage
        names, number = self._choose(selector), next(self.numbers)
        self._require(kind.needs, kind_name)
        running = self.nodes.look().running
        if busy := [name for name in names if name not in running or name in self.world.claims]:
            raise Refused(f"{', '.join(busy)} is down or under another fault: nothing was done")
        fault = Fault(number=number, kind=kind_name, start_s=0.0, duration_s=0.0, targets=names, parameters=parameters)

        async def inject() -> Injection:
            self.world.claims |= dict.fromkeys(names, number)
            return await kind.inject(self.world, fault, names, self.rng)

        async def heal() -> None:
            # ``World.heal_all`` may have come first, and takes all claims back.
            if ours := tuple(name for name in names if self.world.claims.get(name) == number):
                await kind.heal(self.world, fault, Injection(ours))
                # A paused node has missed what became of its links, so all are told the whole state again.
                if self.world.links.network is not None:
                    await self.world.links.cut(number, ())
                    await self.world.links.release(number)
            for name in ours:
                self.world.claims.pop(name, None)

        yield from self._hold(number, kind_name, names, (), inject, heal)

    @contextmanager
    def on_links(self, selector: str, others: str | None, shape: Shape | None, *, one_way: bool) -> Iterator[Names]:
        """Shape the links between two sides, or cut them if there is no shape. ``others`` None means all the rest."""
        self._require({Ability.CUT if shape is None else Ability.SHAPE}, "cut or slow links")
        names, number, links = self._choose(selector), next(self.numbers), self.world.links
        rest = tuple(name for name in self.nodes.look().names if name not in names)
        far = (rest or names) if others is None else self._choose(others, but=() if others == "all" else names)
        pairs = {(a, b) for a, b in itertools.product(names, far) if a != b}
        if not pairs:
            raise UsageError(f"there is no link between {', '.join(names)} and {', '.join(far)}: nothing was done")
        hit = tuple(sorted(pairs if one_way else pairs | {(b, a) for a, b in pairs}))

        async def inject() -> None:
            await (links.cut(number, hit) if shape is None else links.shape(number, dict.fromkeys(hit, shape)))

        kind = "cut" if shape is None else "delay"
        yield from self._hold(number, kind, names, hit, inject, lambda: links.release(number))

    def _require(self, needs: Set[Ability], what: str) -> None:
        if not needs <= self.world.system.abilities:
            raise UsageError(
                f"{self.world.system.name} cannot suffer {what} in a test, so nothing was done: a foreign system can "
                "be killed and paused here, and partitioned by `dkv-harness chaos`"
            )

    def _choose(self, selector: str, but: Names = ()) -> Names:
        seen = self.nodes.look(selector)
        free = [name for name in seen.running if name not in self.world.claims and name not in but]
        return tuple(select(selector, seen.names, seen.leader, self.rng, free, seen.group_leaders))

    def _hold(
        self, number: int, kind: str, names: Names, links: tuple[Link, ...], inject: Step, heal: Step
    ) -> Iterator[Names]:
        async def recorded(phase: Phase, step: Step) -> None:
            record = partial(FaultRecord, fault=number, kind=kind, phase=phase, began_s=self.clock(), nodes=names)
            try:
                done = await step()
            except Refused as refusal:
                self.record(record(ended_s=self.clock(), fired=False, detail=str(refusal)))
                raise
            detail = done.detail if isinstance(done, Injection) else ""
            self.record(record(ended_s=self.clock(), links=links, detail=detail))

        self._open.add(number)
        try:
            self.run(lambda: recorded(Phase.INJECT, inject))
            yield names
        finally:
            self._open.discard(number)
            self.run(lambda: recorded(Phase.HEAL, heal))
        if self._is_last():
            self._wait_mended()
        self.nodes.wait_recovered(names, kind, self._is_last)

    def _is_last(self) -> bool:
        return not self._open and self.is_calm()

    def _wait_mended(self) -> None:
        """Until no node counts as damaged, so that the test may damage the next. Raises Undecided."""
        patience = Patience(READY_S)
        while unmended := [*self.world.damaged.unmended]:
            if patience.is_over:
                raise Undecided(f"{', '.join(unmended)} was damaged, and is not mended after {READY_S:g} s")
            time.sleep(POLL_S)


@dataclass(frozen=True, slots=True)
class Seen:
    """What selectors are resolved by."""

    names: Names
    running: Names
    leader: str | None
    group_leaders: dict[int, str | None] | None = None


@dataclass(frozen=True)
class DkvNodes:
    """dkv's nodes, as the testbed's verbs see them."""

    cluster: Cluster

    def look(self, selector: str = "") -> Seen:
        """Waits for an election if the selector depends on it."""
        survey = self.cluster.survey_for(selector)
        running = tuple(member.name for member in survey.members if member.state is State.RUNNING)
        return Seen(tuple(survey.names), running, survey.leader.name if survey.leader else None, survey.group_leaders)

    def wait_recovered(self, names: Names, kind: str, is_last: Callable[[], bool]) -> None:
        """Under other faults no more can be expected than that the nodes answer."""

        def has_recovered(survey: Survey) -> bool:
            running = [member for member in survey.members if member.state is State.RUNNING]
            if not is_last() or len(running) < quorum(len(survey.voters)):
                return all(member.word or member.damage for member in running if member.name in names)
            is_led = survey.leader is not None and not any(map(electing, survey.groups.values()))
            return is_led and all(_serves(member, survey.term) for member in running)

        self.cluster.wait(has_recovered, READY_S, f"the cluster to recover from {kind}")


@dataclass(frozen=True)
class ForeignNodes:
    """A foreign system's nodes. ``view`` has the observer look at them."""

    view: Callable[[], View]
    recovery_s: float

    def look(self, selector: str = "") -> Seen:
        """Waits for an election if the selector depends on it."""

        def is_decided(view: View) -> bool:
            has_none = any(sample.role == Role.MEMBER for sample in view.samples.values())
            return bool(view.leader) or has_none or not asks_who_leads(selector, view.nodes)

        view = self._until(is_decided)
        running = tuple(name for name, sample in view.samples.items() if sample.process == "running")
        return Seen(view.nodes, running, view.leader or None)

    def wait_recovered(self, names: Names, kind: str, is_last: Callable[[], bool]) -> None:
        """Under other faults nothing can be expected: etcd, for one, does not answer without a quorum."""

        def has_recovered(view: View) -> bool:
            samples = list(view.samples.values())
            return healthy("", samples).held and all(sample.role != Role.CANDIDATE for sample in samples)

        if is_last() and not has_recovered(view := self._until(has_recovered)):
            roles = ", ".join(f"{name} {sample.role or 'silent'}" for name, sample in view.samples.items())
            raise Undecided(f"the cluster did not recover from {kind} of {', '.join(names)}: {roles}")

    def _until(self, is_so: Callable[[View], bool]) -> View:
        patience = Patience(max(READY_S, self.recovery_s))
        while not is_so(view := self.view()) and not patience.is_over:
            time.sleep(POLL_S)
        return view


def _serves(member: Member, term: int) -> bool:
    word = member.word
    return word is not None and word.term == term and all(trouble.serves for trouble in word.troubles)
