"""After the last fault: heal, see that it goes on, read every key at every node, wait until all nodes are equal and see
each other.

What this finds belongs to the verdict: a cluster that does not come back within the bound is broken, whatever it said.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from dkv_harness.errors import HarnessError
from dkv_harness.experiment import checks as judge
from dkv_harness.experiment import shard_checks
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.target import Target
from dkv_harness.faults.catalog import chosen
from dkv_harness.faults.fault import Family
from dkv_harness.faults.membership import agreed_voters
from dkv_harness.faults.world import World
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.plan.plan import Operation, Plan
from dkv_harness.workloads.clients import NodeReads
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorded_client import RecordedClient
from dkv_harness.workloads.recorder import Recorder

# Gossip comes to one view once everything is healed: who is there is alive to all, and who is gone to nobody. Pure.
#
# Each node's view counts by itself, nothing is averaged. A node whose process runs but that says nothing, or was let
# go, is not asked, and may be seen in any way: ``progress`` and the assumptions tell of it.


NAME = "gossip converges"
ALIVE, GONE = "alive", ("left", "failed")
OUTSIDERS = ("", "removed")
"""Roles of nodes that are no members just now: they say nothing, or that they were let go."""
SHOWN_MAX = 3

Views = Mapping[str, Mapping[str, str]]
"""Who sees → whom → status."""


def differences(samples: Sequence[NodeSample], views: Views) -> list[str]:
    """Where a view is not what it should be, in words. ``samples``: of the same moment."""
    running = {sample.node for sample in samples if sample.process != "dead"}
    present = [sample.node for sample in samples if sample.node in running and sample.role not in OUTSIDERS]
    found = []
    for seer in present:
        view = views.get(seer)
        if view is None:
            found.append(f"{seer} does not tell whom it sees")
            continue
        found += [_missed(seer, name, view) for name in present if view.get(name) != ALIVE]
        ghosts = [name for name, status in view.items() if status not in GONE and name not in running]
        found += [f"{seer} sees {name}, which is gone, as {view[name]}" for name in ghosts]
    return found


def _missed(seer: str, name: str, view: Mapping[str, str]) -> str:
    return f"{seer} sees {name} as {view[name]}" if name in view else f"{seer} knows nothing of {name}"


def convergence(found: Sequence[str], after_s: float, bound_s: float) -> Check:
    """``found``: the last differences, ``after_s`` after everything was healed."""
    if not found:
        return Check(name=NAME, validity=Validity.VALID, detail={"after_s": round(after_s, 1)})
    more = f" and {len(found) - SHOWN_MAX} more" if len(found) > SHOWN_MAX else ""
    sentence = f"{bound_s:g} s after everything was healed {', '.join(found[:SHOWN_MAX])}{more}"
    return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, detail={"all": list(found)})


def not_applicable(system: str) -> Check:
    """Of a system whose nodes do not gossip."""
    return Check(name=NAME, validity=Validity.VALID, detail={"not applicable": f"{system} has no gossip"})


BOUND_S = 20.0
"""From healing to equal data at all nodes, by way of a first write and of every key read at every node: five seconds on
an idle machine."""
SEEN_BOUND_S = 75.0
"""From healing until all see each other by gossip. Who was taken for dead hears of it and objects within a second or
two. The slow ways of Serf's ``local`` profile come to 63 s, one after the other: who failed long ago is called every
30 s, who does not answer is given up after 18 s, what somebody missed comes with an exchange of states, every 15 s."""
GROUPS_BOUND_S = 120.0
"""From healing until the groups are at rest, if their table changes all the while: things move one after the other."""
MEND_BOUND_S = 60.0
"""From healing until every damaged node votes again: it joins anew and fetches its groups one after the other."""
DRAINED_S = 60.0
"""dkv keeps a node empty for so long after a request to remove it has failed."""
LEAST_S = 2.0
"""For each of these steps, though those before it took all the time."""
POLL_S = 0.1
COMPARE_S = 0.5
"""Between two comparisons, each of which reads all data of all nodes."""
HEALED_KEY = "healed"
MUTATIONS = {
    "register": "write",
    "store": "write",
    "append": "append",
    "set": "add",
    "counter": "increment",
    "bank": "transfer",
}


@dataclass
class FinalPhase:
    """The parts of a run that it needs."""

    target: Target
    plan: Plan
    recorder: Recorder
    reads: NodeReads
    world: World
    observer: Observer
    bound_s: float = BOUND_S
    seen_bound_s: float = SEEN_BOUND_S
    _healing_s: float = field(default=0.0, init=False)

    def __post_init__(self) -> None:
        self.bound_s = self.target.recovery_s or self.bound_s

    async def heal(self) -> None:
        """Everything that any fault may have left. The bound begins here."""
        self._healing_s = self.recorder.clock()
        for attempts_left in (2, 1, 0):
            try:
                await self.world.heal_all()
                return
            except HarnessError:
                if not attempts_left:
                    raise
                await asyncio.sleep(POLL_S)

    def _give_up(self) -> float:
        """When a step that begins now has taken too long."""
        return max(self._healing_s + self.bound_s, self.recorder.clock() + LEAST_S)

    async def wait_write(self) -> float | None:
        """Seconds until a write was acknowledged; None if that took longer than the bound."""
        began, f = self.recorder.clock(), MUTATIONS[self.plan.model]
        client, actor = self.target.system.client(self.plan.timeout_s), self.recorder.actor()
        attempt, give_up = 0, self._give_up()
        try:
            while self.recorder.clock() < give_up:
                attempt += 1
                value = 1 if f == "increment" else f"healed{attempt}"
                operation = Operation(0.0, 0, f, HEALED_KEY, value)
                if await perform(operation, self.plan.model, client, actor, self.reads.known) is EventType.OK:
                    return self.recorder.clock() - began
                await asyncio.sleep(POLL_S)
        finally:
            await client.close()
        return None

    async def wait_mended(self) -> list[Check]:
        """That every damaged node is back; no check if none was damaged. The bound of later steps begins afterwards."""
        damaged, bound_s = self.world.damaged, max(MEND_BOUND_S, self.bound_s)
        give_up = self._healing_s + bound_s
        while damaged.unmended and self.recorder.clock() < give_up:
            await self.observer.look(digests=False)
            await self.world.tend_damaged()
            await self._forget_gone()
            await asyncio.sleep(POLL_S)
            self._healing_s = self.recorder.clock()
        unmended = {name: its.what for name, its in damaged.unmended.items()}
        return [judge.mended(unmended, self.world.view.samples, bound_s)] if damaged.hit else []

    async def wait_healthy(self) -> Sequence[NodeSample]:
        """The last samples, healthy ones unless the bound was reached."""
        give_up = self._give_up()
        while True:
            samples = await self.observer.look(digests=False)
            if judge.healthy("", samples).held or self.recorder.clock() > give_up:
                return samples
            await self._forget_gone()
            await asyncio.sleep(POLL_S)

    async def _forget_gone(self) -> None:
        """Who was asked to go, and is no voter any more, is gone, though whoever asked never heard of it: killed while
        it left, a node comes back as a stranger and ends at once."""
        voters = agreed_voters(self.world)
        for name in sorted(self.world.leaving.intersection(self.target.system.nodes)):
            if voters and name not in voters:
                with suppress(HarnessError):
                    await self.world.changes.remove(name)

    async def read_all(self, keys: Sequence[str]) -> dict[str, list[str]]:
        """Every key at every node. Returns node → what it could not read until the bound."""
        nodes = self.target.system.nodes
        unread = await asyncio.gather(*(self._read_at(node, keys) for node in nodes))
        return dict(zip(nodes, unread, strict=True))

    async def _read_at(self, node: str, keys: Sequence[str]) -> list[str]:
        give_up = self._give_up()
        left = list(keys)
        while left:
            # A read that failed before the bound is tried again, also if the other keys took all the time.
            is_last = self.recorder.clock() >= give_up
            left = await self.reads.read(node, left, give_up)
            if is_last or not left:
                break
            await asyncio.sleep(POLL_S)
        return left

    async def settle_groups(self) -> list[Check]:
        """The checks of a sharded cluster at rest, asked until all hold or their bound is reached."""
        system, checks = self.target.shards, list[Check]()
        may_drain = not {fault.kind for fault in self.plan.faults}.isdisjoint(chosen([Family.MEMBERS]))
        give_up, version = self.recorder.clock() + self.bound_s + may_drain * DRAINED_S, 0
        while system is not None and self.observer.invariants.groups:
            samples = await self.observer.look(digests=True)
            table, now = await system.table(self.world.view.leader), self.recorder.clock()
            if table is not None:
                if 0 < version < table.version:
                    give_up = max(give_up, min(now + self.bound_s, self._healing_s + GROUPS_BOUND_S))
                version = table.version
                has_zones = bool(system.layout.zones)
                checks = shard_checks.at_rest(table, samples, now - self._healing_s, has_zones=has_zones)
                if all(check.validity is Validity.VALID for check in checks):
                    break
            if now > give_up:
                silence = "no leader of group 1 showed its table after everything was healed"
                return checks or [Check(name=shard_checks.PLACEMENT, validity=Validity.INVALID, sentence=silence)]
            await asyncio.sleep(COMPARE_S)
        return checks

    async def settle(self) -> Sequence[NodeSample]:
        """Samples with digests, all of one index unless the bound was reached."""
        give_up = self._give_up()
        while True:
            samples = await self.observer.look(digests=True)
            same = len({sample.applied for sample in samples}) == 1 and all(sample.role for sample in samples)
            if (samples and same) or self.recorder.clock() > give_up:
                return samples
            await asyncio.sleep(POLL_S)

    async def compare(self, last: Sequence[NodeSample]) -> list[Check]:
        """Whether all nodes hold the same data at rest. There is no such check of a system without digests."""
        if self.target.digests is None:
            check = judge.equal_digests(last, self.bound_s)
            return [check] if check else []
        give_up = self._give_up()
        while True:
            now = self.recorder.clock()
            check = judge.equal_copies(await self.target.digests(), now - self._healing_s, now)
            if check.validity is Validity.VALID or now > give_up:
                return [check]
            await asyncio.sleep(COMPARE_S)

    async def see_each_other(self) -> Check:
        """That gossip converges, asked until it has or its bound is reached."""
        if self.target.gossip is None:
            return not_applicable(self.plan.system)
        give_up = max(self._healing_s + self.seen_bound_s, self.recorder.clock() + LEAST_S)
        while True:
            samples = await self.observer.look(digests=False)
            views = await self.target.gossip.views() if samples else {}
            found, now = differences(samples, views), self.recorder.clock()
            if (samples and not found) or now > give_up:
                return convergence(found, now - self._healing_s, self.seen_bound_s)
            await asyncio.sleep(POLL_S)


# What follows somebody's own test before it is judged: everything healed, a write, every key read at every node.
#
# Without it a test that only writes would notice no loss. Its reads and its write stand in the test's own history.


READ_S = 5.0
"""Patience of one read at one node."""


async def epilogue(
    target: Target, plan: Plan, observer: Observer, witness: RecordedClient, clock: Callable[[], float]
) -> list[Check]:
    """The checks that need it. ``clock``: the history's."""
    keys = list(dict.fromkeys(event.key for event in witness.events if event.key is not None))
    recorder = Recorder(clock, (witness.events.append,), processes=witness.processes)
    reads = NodeReads(recorder, plan.model, lambda node: target.client_at(node, READ_S), Known())
    finale = FinalPhase(target, plan, recorder, reads, observer.world, observer)
    await finale.heal()
    first_write_s = await finale.wait_write()
    mended = await finale.wait_mended()
    if target.members is None:  # A former primary may serve, until it is demoted, what is about to be lost.
        await finale.wait_healthy()
    unread = await finale.read_all(keys)
    groups = await finale.settle_groups()
    last = await finale.settle()
    observer.invariants.finish(last)
    return [*mended, judge.progress(first_write_s, unread, finale.bound_s), *await finale.compare(last), *groups]
