"""The ``Nemesis`` (Jepsen's term) injects the faults of a plan, for chaos runs and pytest fixtures.

It injects, checks and heals each fault at the planned times (see ``LifeCycle``). A fault that has had no effect yet
stays active a little longer. If a fault cannot be injected, because no node is free or the cluster refuses, it is
recorded as having had no effect, and the run continues.

Invariant: each fault is undone by its own ``heal`` or, if the run was stopped, by ``World.heal_all``.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

import msgspec

from dkv_harness.errors import HarnessError
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.descriptions import describe
from dkv_harness.faults.fault import FAILOVER_S, ClusterShape, Family, Fault, Injection, Kind
from dkv_harness.faults.life_cycle import HOLD_S, LifeCycle
from dkv_harness.faults.world import World, resolve
from dkv_harness.history.records import FaultRecord
from dkv_harness.systems.adapter import Role

RECOVERY_TIMEOUT_S = 12.0
"""How long to wait for all nodes to restart and elect a leader after an outage. After that the plan continues."""
FREE_NODE_TIMEOUT_S = 8.0
"""How long a fault waits for a node that no other fault is using.

The wait is needed because membership changes, and node starts on a busy machine, take longer than planned.
"""
OBSTACLE_TIMEOUT_S = 20.0
"""How long a fault waits for a conflicting condition to end: unrepaired file damage, or a membership change."""
BOTH_LEAD_S = 1.0
"""How long a fault stays active after a new leader has taken over, if the fault was waiting for that failover.

In this time clients can reach both the old leader and the new one.
"""
POLL_S = 0.1
TICK_S = 0.001
"""The resolution of a plan's times. Shorter waits are skipped: a rounding remainder may be too small to advance the
clock, and waiting for it would never end.
"""


@dataclass
class Nemesis:
    """Injects and heals the faults of a plan at their planned times. ``World`` gives access to the system under test.

    ``clock`` is the run's clock. ``record`` is called with each record for faults.jsonl. ``active`` describes the
    current faults, by fault number. ``own_kinds`` are extra kinds of faults that the caller defines. ``prolong`` is an
    optional async callback that can extend a fault: it is awaited when the fault's time is up, before the fault is
    healed.
    """

    world: World
    seed: int
    clock: Callable[[], float]
    record: Callable[[FaultRecord], None]
    own_kinds: Mapping[str, Kind] = field(default_factory=dict)
    prolong: Callable[[Fault], Awaitable[None]] | None = None
    active: dict[int, str] = field(default_factory=dict)
    skipped: set[int] = field(default_factory=set)
    _begun: dict[int, Kind] = field(default_factory=dict, init=False)
    """The faults that are active or waiting to be injected, by fault number, in the order in which they began."""

    async def run(self, faults: Sequence[Fault]) -> None:
        """Run every fault at its planned time, and return when the last one is healed."""
        async with asyncio.TaskGroup() as group:
            for fault in faults:
                group.create_task(self._run_fault(fault))

    async def run_steadily(self, faults: Sequence[Fault], end_s: float) -> None:
        """Run the faults one at a time. Before each, wait until all nodes have recovered from the previous fault.

        If that wait lasts until the following fault is due, the waiting fault is dropped and listed in ``skipped``.
        Without the wait, frequent faults on a slow machine would hit nodes that are still starting. No writes would be
        acknowledged, so the run could not detect lost writes.
        """
        self.skipped = {fault.number for fault in faults}
        healed_s = -inf
        for fault, over_s in zip(faults, [*(later.start_s for later in faults[1:]), end_s], strict=False):
            await self._until(fault.start_s)
            while self.clock() < over_s and not self._has_recovered(healed_s):
                await self.world.sleep(POLL_S)
            if self.clock() < over_s:
                self.skipped.remove(fault.number)
                await self._run_fault(msgspec.structs.replace(fault, start_s=self.clock()))
                healed_s = self.world.clock()

    def _has_recovered(self, healed_s: float) -> bool:
        return (
            self.world.surveyed_s > healed_s and self._is_healthy()
        ) or self.world.clock() > healed_s + RECOVERY_TIMEOUT_S

    async def _run_fault(self, fault: Fault) -> None:
        await self._until(fault.start_s)
        kind = self.own_kinds.get(fault.kind) or KINDS[fault.kind]
        self.active[fault.number] = f"{fault.kind} {','.join(fault.targets)}"
        self._begun[fault.number] = kind
        life = LifeCycle(fault.number, fault.kind, self.clock, self.record, describe(kind, fault.parameters))
        try:
            injection = await self._inject(life, kind, fault)
            if injection is None:
                return
            hit = injection.nodes or tuple(sorted({name for link in injection.links for name in link}))
            self.active[fault.number] = f"{fault.kind} {','.join(hit)}"
            await self._until(fault.end_s)
            await self._until_failover(fault, injection)
            if self.prolong is not None:
                await self.prolong(fault)
            hold_s = HOLD_S if injection.was_felt is None else 0.0
            await life.probe(partial(kind.probe, self.world, fault, injection), hold_s=hold_s)
            await self._heal(life, kind, fault, injection)
        finally:
            del self.active[fault.number], self._begun[fault.number]
            self._release(fault)
            if kind.changes_voters:
                self.world.members_changed_s = self.world.clock()
                if not any(other.changes_voters for other in self._begun.values()):
                    self.world.note_stayed()

    async def _until(self, time_s: float) -> None:
        """Sleep until ``time_s`` on the run's clock.

        That clock stops while the testbed is suspended. With an ordinary clock, all faults that were due during a
        suspension would start at once after it.
        """
        while (early_s := time_s - self.clock()) > TICK_S:  # noqa: ASYNC110 - a clock has no event to await
            await asyncio.sleep(early_s)

    async def _until_failover(self, fault: Fault, injection: Injection) -> None:
        """If the fault has the parameter ``FAILOVER_S``, wait until a node that the fault did not hit is the leader.

        The parameter's value is the time limit. If the system does not report Raft roles, a failover cannot be
        observed, so this returns at once. The system counts as reporting roles if any node says that it is a follower
        or candidate, even if another node, such as a witness, reports no role.
        """
        give_up = fault.start_s + fault.parameters.get(FAILOVER_S, 0.0)
        has_waited = False
        while self.clock() < give_up:
            survey = self.world.survey
            if any(
                sample.role == Role.LEADER for name, sample in survey.samples.items() if name not in injection.nodes
            ):
                await self._until(min(give_up, self.clock() + has_waited * BOTH_LEAD_S))
                return
            roles = {sample.role for sample in survey.samples.values()}
            if Role.MEMBER in roles and roles.isdisjoint((Role.FOLLOWER, Role.CANDIDATE)):
                return
            has_waited = True
            await self.world.sleep(POLL_S)

    async def _inject(self, life: LifeCycle, kind: Kind, fault: Fault) -> Injection | None:
        rng = random.Random(f"dkv-fault {self.seed} {fault.number}")
        if obstacle := await self._wait_unobstructed(kind, fault):
            life.skip(obstacle)
            return None
        nodes = await self._chosen(kind, fault, rng)
        if fault.targets and not nodes:
            life.skip("other faults are using every node")
            return None
        if kind.claims:
            self.world.claims |= dict.fromkeys(nodes, fault.number)
        try:
            return await life.inject(nodes, kind.inject(self.world, fault, nodes, rng))
        except HarnessError, NotImplementedError:
            # Heal it anyway: the fault may have been injected in part, or may still take effect.
            await self._heal(life, kind, fault, Injection(nodes, at_s=self.world.clock()))
            return None

    async def _wait_unobstructed(self, kind: Kind, fault: Fault) -> str:
        """Wait until no unrepaired file damage or change of voters conflicts with this fault.

        Returns "" once the fault can start. After ``OBSTACLE_TIMEOUT_S``, returns a description of the remaining
        conflict.
        """
        give_up = self.clock() + OBSTACLE_TIMEOUT_S
        while (obstacle := self._obstacle(kind, fault)) and self.clock() < give_up:
            await self.world.sleep(POLL_S)
        return obstacle

    def _obstacle(self, kind: Kind, fault: Fault) -> str:
        for number, earlier in self._begun.items():
            if number == fault.number:
                break
            if kind.excludes(earlier):
                return f"it must not overlap with {earlier.name}, which is still active"
        if self.world.damaged.unmended and (kind.changes_voters or kind.family is Family.CORRUPTION):
            return f"{', '.join(self.world.damaged.unmended)} was damaged and is not repaired yet"
        return ""

    async def _chosen(self, kind: Kind, fault: Fault, rng: random.Random) -> tuple[str, ...]:
        """Choose the nodes for the fault. If other faults occupy all nodes, wait up to ``FREE_NODE_TIMEOUT_S`` for one.

        A fault that takes the whole cluster out of service waits until all nodes are free and have recovered. Directly
        after another outage there would be no new writes, so the fault could not expose lost writes.
        """
        cluster = ClusterShape(len(self.world.survey.names))
        outage = kind.lost(fault, cluster) > cluster.spare
        give_up = self.clock() + (RECOVERY_TIMEOUT_S if outage else FREE_NODE_TIMEOUT_S)
        while True:
            taken = tuple(self.world.claims) if kind.claims else ()
            leaving = () if outage else self.world.leaving  # Such a node may be gone before the fault is healed.
            nodes = resolve(fault.targets, self.world.survey, (*taken, *leaving), rng)
            is_time = not taken and self._is_healthy() if outage else nodes or not fault.targets
            if is_time or self.clock() > give_up:
                return nodes
            await self.world.sleep(POLL_S)

    def _is_healthy(self) -> bool:
        """Whether all nodes have started and, if the system has leaders, one of them leads."""
        roles = {sample.role for sample in self.world.survey.samples.values()}
        return roles == {Role.MEMBER} or (Role.LEADER in roles and "" not in roles)

    async def _heal(self, life: LifeCycle, kind: Kind, fault: Fault, injection: Injection) -> None:
        with suppress(HarnessError):  # It is recorded, and ``World.heal_all`` tries again after the last fault.
            await life.heal(kind.heal(self.world, fault, injection))

    def _release(self, fault: Fault) -> None:
        for name in [name for name, number in self.world.claims.items() if number == fault.number]:
            del self.world.claims[name]
