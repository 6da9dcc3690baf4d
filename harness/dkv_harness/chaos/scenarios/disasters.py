"""The scenarios ``restore`` and ``recover``, in which a cluster is replaced after a disaster.

In both, nodes are lost under load, a new cluster is made from a backup or from a surviving node, and then the lost
nodes return. The first node of the new cluster reuses the name and the addresses of an old node. That is the hardest
case, because the returning nodes connect to it, and clients know the addresses of both clusters.
"""

import asyncio
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from dkv.slots import HOME, SLOTS, slot_of
from dkv_harness.chaos.scenarios.steps import WAIT_S, Scenario, StepFailed
from dkv_harness.cluster.access import security
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.cluster.processes.dkv_command import run_dkv
from dkv_harness.cluster.verbs import membership
from dkv_harness.experiment import copies
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.interfaces import Client, NotApplied, Unknown
from dkv_harness.survey.shards import Table
from dkv_harness.survey.status import NodeStatus
from dkv_harness.systems.supervised import dkv_backups

SAVED = declare_check("saved state", "the saved state is one that the old cluster really had")
EVERYWHERE = declare_check(
    "saved state at every node", "at the end, every node of the new cluster has the saved values"
)
REPLACED_STOP = declare_check("replaced nodes stop", "after a recovery, the old nodes exit on their own")
NEVER_MIX = declare_check(
    "clusters never mix", "no client is served by both clusters, and no lost node becomes a member of the new one"
)
SIDE_KEY = "witness"
"""The key that each ``ProbeClient`` reads and writes. These operations are not recorded in the run's history."""
CANDIDATES = 4096
"""The number of key names that ``_holders`` tries in order to find a key in each Raft group.

It is enough to hit every slot (hash class of keys).
"""
CLIENT_S = 1.0
"""The clients' timeout. It is short, because every operation of a client whose cluster is gone takes this long."""


async def restore(scenario: Scenario) -> None:
    """Take a backup, write more, lose all nodes, and restore the backup."""
    system = scenario.system
    file = scenario.path / "cluster.backup"
    founder, *lost = nodes = system.nodes
    async with aclosing(ProbeClient("a client from before the loss", system.client(CLIENT_S))) as first_probe:
        async with scenario.load(CLIENT_S):
            await first_probe.settle(scenario, nodes)
            with scenario.step("backup", (), "take a backup with `dkv backup`"):
                began_s = scenario.clock()
                await asyncio.to_thread(run_dkv, "backup", file, *security.flags(system.run_dir, system.roster))
                ended_s = scenario.clock()
            await scenario.served()
            with scenario.step("loss", nodes, f"lose {', '.join(nodes)}"):
                await system.kill(nodes)
        with scenario.step("restore", [founder], f"give {founder} an empty disk, and fill it with `dkv restore`"):
            data = system.run_dir.data(founder)
            data.rename(data.with_name("data-lost"))
            await dkv_backups.restore(file, system.run_dir, founder)
            values = await _found_cluster(scenario, founder, lost)
        copy = copies.Copy("the restored backup", began_s, ended_s, values)
        scenario.checks.append(saved_state(copy, copies.writes_of(scenario.events)))
        await _grow_and_compare(scenario, copy, lost, first_probe, replaces=False)


async def recover(scenario: Scenario) -> None:
    """Lose most nodes, and recover a new cluster from the survivors.

    The survivors are the fewest followers that together have a replica of every Raft group. They answer a linearizable
    read before the disaster, and the new cluster must have every write that was acknowledged before that read.
    """
    system = scenario.system
    async with aclosing(ProbeClient("a client from before the loss", system.client(CLIENT_S))) as first_probe:
        async with scenario.load(CLIENT_S):
            await first_probe.settle(scenario, system.nodes)
            await scenario.served()
            table = None if system.spec.layout == ONE_GROUP else await scenario.settled()
            leader = await scenario.leader()
            holders = _holders(table) if table else {"k0": system.nodes}
            survivors = fewest_with_all([name for name in system.nodes if name != leader], holders.values())
            lost = [name for name in system.nodes if name not in survivors]
            began_s = min([await _caught_up_s(scenario, name, [*holders]) for name in survivors])
            with scenario.step("loss", lost, f"lose {', '.join(lost)}, of which {leader} led"):
                await system.kill(lost)
        founder, *others = survivors
        lost += others  # These survivors return with their old data, as if an operator had forgotten to wipe them.
        with scenario.step(
            "recover", survivors, f"stop {', '.join(survivors)}, and make {founder} a cluster with `dkv recover`"
        ):
            await system.terminate(survivors)
            ended_s = scenario.clock()
            directories = [f"--data-dir={system.run_dir.data(name)}" for name in survivors]
            await asyncio.to_thread(run_dkv, "recover", *directories, "--yes")
            values = await _found_cluster(scenario, founder, lost)
        copy = copies.Copy(f"the recovery of {founder}", began_s, ended_s, values)
        scenario.checks.append(saved_state(copy, copies.writes_of(scenario.events), table))
        await _grow_and_compare(scenario, copy, lost, first_probe, replaces=True)


def saved_state(copy: copies.Copy, writes: copies.Writes, table: Table | None = None) -> Check:
    """Check that ``copy``, the restored or recovered data, is a state that the old cluster really had.

    The state must be from the period in which the copy was taken. With a shard ``table``, each Raft group is checked
    separately, because a surviving node may lag further in one group than in another.
    """
    slots = table.slots if table else (HOME,) * SLOTS
    checks = [
        copies.check(SAVED, copy, {key: each for key, each in writes.items() if slots[slot_of(key)] == group})
        for group in sorted(set(slots))
    ]
    if wrong := [check for check in checks if check.validity is not Validity.VALID]:
        return wrong[0]
    detail = {"keys": len(copy.values), "writes_before": sum(check.detail["writes_before"] for check in checks)}
    return Check(name=SAVED, validity=Validity.VALID, detail=detail)


def fewest_with_all(nodes: Sequence[str], groups: Collection[Collection[str]]) -> list[str]:
    """Return the smallest subset of ``nodes`` that together has a replica of each Raft group.

    ``groups`` lists the nodes of each group. If only this subset survives, at least one group has a single replica
    left, and so has lost its majority.
    """
    choices = (each for size in range(1, len(nodes) + 1) for each in itertools.combinations(nodes, size))
    return list(next(each for each in choices if all({*each} & {*replicas} for replicas in groups)))


def _holders(table: Table) -> dict[str, Collection[str]]:
    """Return a mapping with one sample key for each Raft group. Its value lists the nodes that have that group."""
    keys = {table.slots[slot_of(key)]: key for key in (f"probe{number}" for number in range(CANDIDATES))}
    return {keys[group.id]: group.replicas for group in table.groups if group.id in keys}


@dataclass
class ProbeClient:
    """A client that knows the addresses of both the old and the new cluster, and whose operations are not recorded.

    ``served_by`` has "old" or "new" for each cluster that has answered it.
    """

    title: str
    client: Client
    served_by: set[str] = field(default_factory=set)

    async def visit(self, old: Collection[str]) -> None:
        """Read and write once. ``old`` names the nodes of the old cluster."""
        for operation in (partial(self.client.read, SIDE_KEY), partial(self.client.write, SIDE_KEY, self.title)):
            with suppress(NotApplied, Unknown):
                await operation()
                self.served_by.add("old" if self.client.node in old else "new")

    async def settle(self, scenario: Scenario, old: Collection[str]) -> None:
        """Repeat ``visit`` until the old or the new cluster has answered this client.

        The scenario checks that a client never switches clusters, which is only meaningful once it has used one.
        """
        async for _ in scenario.polls():
            await self.visit(old)
            if self.served_by:
                return
        raise StepFailed(f"{self.title} was never served")

    async def aclose(self) -> None:
        await self.client.close()


async def _caught_up_s(scenario: Scenario, name: str, keys: Sequence[str]) -> float:
    """Return a time such that the node has every write that was acknowledged before it.

    That is the time at which a successful round of linearizable reads of ``keys`` at the node began.
    """
    async for _ in scenario.polls():
        began_s = scenario.clock()
        if not await scenario.reads.read(name, keys):
            return began_s
    raise StepFailed(f"{name} answers no read")


async def _found_cluster(scenario: Scenario, founder: str, lost: Sequence[str]) -> Mapping[str, str]:
    """Start the first node of the new cluster, and return its keys and values."""
    await scenario.system.write_off(lost)
    await scenario.new_cluster()
    await scenario.start(founder)
    values = await scenario.system.contents(founder)
    return {key: value for key, value in values.items() if key != SIDE_KEY}


async def _grow_and_compare(
    scenario: Scenario, copy: copies.Copy, lost: Sequence[str], first_probe: ProbeClient, *, replaces: bool
) -> None:
    """Grow the new cluster to the old size under load, and bring the lost nodes back.

    Then check that every node of the new cluster has the keys and values of ``copy``.
    """
    system = scenario.system
    async with scenario.load(CLIENT_S):
        for _ in lost:
            name = f"n{system.roster.next_number}"
            with scenario.step("join", [name], f"let {name} join with an empty disk"):
                await asyncio.to_thread(membership.add, system.cluster)
        if system.spec.layout != ONE_GROUP:
            await scenario.settled()
        await scenario.served()
        await _bring_back_lost(scenario, lost, first_probe, replaces=replaces)
    with scenario.step("compare", system.nodes, "compare the saved keys at every node"):
        held = {name: await system.contents(name) for name in system.nodes}
    wrong = {
        f"{name} has {values.get(key, 'nothing')} for {key}, not {value}": key
        for name, values in held.items()
        for key, value in copy.values.items()
        if values.get(key) != value
    }
    scenario.expect(EVERYWHERE, [*wrong], next(iter(wrong.values()), None), keys=len(copy.values), nodes=[*held])


async def _bring_back_lost(
    scenario: Scenario, lost: Sequence[str], first_probe: ProbeClient, *, replaces: bool
) -> None:
    """Restart the lost nodes of the old cluster, and check that the old and the new cluster never mix.

    For a while only the old cluster runs, and later only the new one. That tempts every client to switch to the wrong
    cluster.

    ``replaces`` is true if the new cluster was recovered from survivors. The old nodes must then stop when they meet
    it. A cluster that was restored from a backup may run beside the old one.
    """
    system = scenario.system
    first_event = len(scenario.events)
    await system.refresh()
    new = system.nodes
    async with AsyncExitStack() as stack:

        async def probe(title: str) -> ProbeClient:
            made = await stack.enter_async_context(aclosing(ProbeClient(title, system.client(CLIENT_S))))
            await made.settle(scenario, lost)
            return made

        probes = [first_probe, await probe("a client that began in the new cluster")]
        with scenario.step("return", lost, f"start the lost {', '.join(lost)} while the new cluster is down"):
            await system.kill(new)
            await system.launch(lost)
            await asyncio.to_thread(system.cluster.wait_ready, lost)
            probes.append(await probe("a client that began in the old cluster"))
            await _visits(probes, lost)
        with scenario.step("meeting", new, f"start {', '.join(new)} again, beside the old cluster"):
            await system.launch(new)
            await asyncio.to_thread(system.cluster.wait_ready, new)
            await scenario.served()
            await _visits(probes, lost)
            statuses = await system.statuses([*new, *lost])
        if replaces:
            scenario.expect(REPLACED_STOP, await _not_stopping(scenario, lost))
        with scenario.step("end", lost, "kill what is left of the old cluster, so that its clients look for others"):
            await system.kill(lost)
            await _visits(probes, lost)
    both = f"both clusters, {', '.join(lost)} and {', '.join(new)}"
    wrong = [f"{each.title} was served by {both}" for each in probes if len(each.served_by) > 1]
    wrong += [
        f"{event.node} answered a {event.f} of a client of the new cluster at {event.time_s:.3f} s"
        for event in scenario.events[first_event:]
        if event.type is EventType.OK and event.node in lost
    ]
    wrong += strays(statuses, lost)
    scenario.expect(NEVER_MIX, wrong, served_by={each.title: sorted(each.served_by) for each in probes})


def strays(statuses: Mapping[str, NodeStatus], lost: Collection[str]) -> list[str]:
    """Return a message for each pair of an old node (in ``lost``) and a new node that claim the same cluster id."""
    found = []
    for name, status in statuses.items():
        if name in lost or not status.cluster:
            continue
        members = (*status.voters, *status.learners)
        found += [f"{name} counts the lost {old} as a member" for old in lost if old in members]
        found += [
            f"the lost {old} is in the same cluster as {name}"
            for old in lost
            if statuses[old].cluster == status.cluster
        ]
    return found


async def _visits(probes: Iterable[ProbeClient], old: Collection[str]) -> None:
    await asyncio.gather(*(probe.visit(old) for probe in probes))


async def _not_stopping(scenario: Scenario, lost: Sequence[str]) -> list[str]:
    running = list(lost)
    async for _ in scenario.polls():
        survey = await asyncio.to_thread(scenario.system.cluster.survey)
        if not (running := [name for name in lost if survey.member(name).pid is not None]):
            break
    return [f"{name} still runs after {WAIT_S:g} s beside the cluster that replaced its own" for name in running]
