"""The final phase is what every ``Experiment`` does between its last fault and its verdict.

1. Heal all faults, and start every node that is down.
2. Write until a write is acknowledged.
3. Wait until damaged nodes vote again, and all nodes follow one leader.
4. Read every key at every node, or once where only the primary serves reads. These reads are part of the history, so
   the checker sees what was lost.
5. In a sharded cluster, wait until nothing moves, and check the placement.
6. Wait until all nodes have applied the same index, and compare their digests (hashes of all their data) and voters.
7. Wait until gossip converges.

Each step has a time limit, called its bound. A cluster that does not recover within the bound fails the run, even if
all its earlier replies were correct.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import assumptions, checks, exactly_once, gossip_checks, onsets, shard_checks
from dkv_harness.experiment.invariants import PREFIX, is_at_rest
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.target import Target
from dkv_harness.experiment.voters import equal_voters
from dkv_harness.faults.catalog import chosen
from dkv_harness.faults.fault import Family
from dkv_harness.faults.kinds.membership import agreed_voters
from dkv_harness.faults.plan.plan import Plan, PlannedOperation
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.survey.survey import Survey
from dkv_harness.systems import registry
from dkv_harness.workloads import list_append
from dkv_harness.workloads.node_reads import NodeReads
from dkv_harness.workloads.operations import perform

BOUND_S = 20.0
"""The time allowed from healing until all nodes have equal data.

It includes a first write, and a read of every key at every node. That takes five seconds on an idle machine.
"""
GOSSIP_BOUND_S = 75.0
"""The time limit for all nodes' gossip membership lists to agree, counted from the end of all faults.

Usually a node that was declared dead refutes that within a second or two. The worst case with Serf's ``local`` profile
is 63 s, the sum of three delays. A node that failed long ago is contacted only every 30 s. A node that does not answer
is declared failed after 18 s. Missed updates arrive with the state exchange, which runs every 15 s.
"""
GROUPS_BOUND_S = 120.0
"""The maximum time allowed from healing until a sharded cluster has finished rebalancing its Raft groups.

Moves run one at a time, so the usual time limit is extended up to this value while the shard table keeps changing.
"""
MEND_BOUND_S = 60.0
"""The time allowed from healing until every node whose files were damaged is a voter again.

Such a node has to rejoin, and fetches its Raft groups one by one.
"""
DRAINED_S = 60.0
"""How long dkv avoids placing replicas on a node after a request to remove that node has failed.

If the run's plan changes the membership, the final check of the replica placement waits this much longer.
"""
LEAST_S = 2.0
"""The minimum time that each step of the final phase gets, even if the earlier steps used up the time limit."""
POLL_S = 0.1
COMPARE_S = 0.5
"""The pause before the nodes' data is compared again. Each comparison reads all data of all nodes."""
HEALED_KEY = "healed"
ANY_NODE = "the cluster"
"""The label that is used instead of a node name if the final reads go to the cluster as a whole, not to each node."""
PRIMARY_ONLY = "if only the primary is meant to serve reads, give the adapter `reads_at_followers = False`"
MUTATIONS = {
    "register": "write",
    "store": "write",
    "append": "append",
    "set": "add",
    "counter": "increment",
    "bank": "transfer",
    "transactions": "txn",
}


class FinalPhase:
    """Runs the steps between an experiment's last fault and its verdict: heal, write, read, and compare the nodes.

    The module docstring lists the steps. ``announce`` is called with a description as each step begins.
    """

    def __init__(
        self, target: Target, plan: Plan, reads: NodeReads, observer: Observer, announce: Callable[[str], None]
    ) -> None:
        self._target = target
        self._plan = plan
        self._reads = reads
        self._observer = observer
        self._announce = announce
        if not target.reads_at_followers:
            self._reads = replace(reads, client_at=lambda _: target.client(plan.timeout_s))
        self._world = observer.world
        self._clock = observer.clock
        self._bound_s = target.recovery_s or BOUND_S
        self._healing_s = 0.0
        self.health = assumptions.healthy("healthy after", Survey(()))
        self.has_read_all = False

    async def recover(self, keys: Collection[str], events: Sequence[Event]) -> list[Check]:
        """Heal all faults, wait for a successful write and a healthy cluster, and read every key. Return the checks.

        These are steps 1 to 4 of the module docstring. ``keys`` and ``events`` are the experiment's own collections,
        and grow during the call.
        """
        self._announce("healing")
        await self._heal()
        first_write_s = await self._wait_write()
        mended = await self._wait_mended()
        # Wait before reading. In a system other than dkv, a former primary may serve data that is about to be lost,
        # until it is demoted.
        await self._wait_healthy()
        self._announce("reading everything at every node")
        nodes = self._target.system.nodes if self._target.reads_at_followers else (ANY_NODE,)
        from_s = self._clock()
        wanted = [*keys]
        unread = dict(zip(nodes, await asyncio.gather(*(self._read_at(node, wanted) for node in nodes)), strict=True))
        self.has_read_all = not any(unread.values())
        return [*mended, self._progress(first_write_s, unread, events), self._presence(events, from_s)]

    def _progress(self, first_write_s: float | None, unread: dict[str, list[str]], events: Sequence[Event]) -> Check:
        """Check that the cluster served writes and reads again after all faults were ended.

        If the check fails, it is dated at the last operation that was served, because that is when the problem began.
        """
        advice = "" if self._plan.system == registry.DKV else PRIMARY_ONLY
        check = checks.progress(first_write_s, unread, self._bound_s, advice, self._target.system.nodes)
        if first_write_s is None:
            return onsets.dated(check, onsets.last_write_s(events), self._target.system.nodes)
        if ANY_NODE in unread:
            return onsets.dated(check, onsets.last_served_s(events, None, unread[ANY_NODE]), self._target.system.nodes)
        served_s = {node: onsets.last_served_s(events, node, keys) for node, keys in unread.items() if keys}
        return onsets.dated(check, min(served_s.values(), default=0.0), [*served_s])

    def _presence(self, events: Sequence[Event], from_s: float) -> Check:
        """Check that the reads since ``from_s`` show every acknowledged write exactly once."""
        model = self._plan.model
        if model == "transactions":
            events = [*list_append.by_list(events)]
            model = "append"
        elif self._target.promise != Promise.LINEARIZABLE:
            return checks.not_applicable(
                exactly_once.NAME, f"under {self._target.promise} only list-append shows lost writes"
            )
        finals = [each for each in events if each.type is EventType.OK and each.f == "read" and each.time_s >= from_s]
        return exactly_once.presence(events, finals, model, self._observer.invariants.leaders.values())

    async def wait_for(self, step: Awaitable[None]) -> None:
        """Await an extra step of the caller. Its duration does not count against the time limits of the later steps."""
        began_s = self._clock()
        await step
        self._healing_s += self._clock() - began_s

    async def compare(self) -> list[Check]:
        """Wait until the cluster is idle, then check the replica placement, and that all nodes have equal data and
        voters.

        These are steps 5 and 6 of the module docstring.
        """
        self._announce("comparing the nodes")
        groups = [onsets.dated(check, self._healing_s) for check in await self._settle_groups()]
        last = await self._settle()
        self._observer.invariants.finish(last)
        return await self._equal_data(last) + equal_voters(last, self._observer.onsets) + groups

    async def wait_gossip(self) -> Check:
        """Wait until gossip converges, and return that check (step 7)."""
        if self._target.gossip is None:
            return checks.not_applicable(gossip_checks.NAME, f"{self._plan.system} has no gossip")
        self._announce("waiting until gossip converges")
        give_up = max(self._healing_s + GOSSIP_BOUND_S, self._clock() + LEAST_S)
        while True:
            samples = await self._observer.poll(digests=False)
            views = await self._target.gossip.views() if samples else {}
            found = gossip_checks.differences(samples, views)
            now = self._clock()
            if len(samples) == 1 and not found:
                return checks.not_applicable(gossip_checks.NAME, checks.ONE_NODE)
            if (samples and not found) or now > give_up:
                check = gossip_checks.convergence(found, now - self._healing_s, GOSSIP_BOUND_S)
                return onsets.dated(check, self._healing_s)
            await asyncio.sleep(POLL_S)

    async def _heal(self) -> None:
        """Remove all faults, in up to three attempts. The time limits of the later steps count from this call."""
        self._healing_s = self._clock()
        for attempts_left in (2, 1, 0):
            try:
                await self._world.heal_all()
                return
            except HarnessError:
                if not attempts_left:
                    raise
                await asyncio.sleep(POLL_S)

    def _give_up(self) -> float:
        """Return the deadline for a step that begins now."""
        return max(self._healing_s + self._bound_s, self._clock() + LEAST_S)

    async def _wait_write(self) -> float | None:
        """Retry a write until it is acknowledged. Return the seconds that took, or None if the time limit
        passed first.
        """
        began = self._clock()
        f = MUTATIONS[self._plan.model]
        client = self._target.client(self._plan.timeout_s)
        actor = self._reads.recorder.actor()
        attempt = 0
        give_up = self._give_up()
        try:
            while self._clock() < give_up:
                attempt += 1
                value = 1 if f == "increment" else f"healed{attempt}"
                operation = PlannedOperation(0.0, 0, f, HEALED_KEY, value)
                if await perform(operation, self._plan.model, client, actor, self._reads.known) is EventType.OK:
                    return self._clock() - began
                await asyncio.sleep(POLL_S)
        finally:
            await client.close()
        return None

    async def _wait_mended(self) -> list[Check]:
        """Wait until every node whose files were damaged is a voter again.

        Return a list with the result of that check, or an empty list if no node was damaged. The time limits of the
        later steps count from the end of this wait.
        """
        damaged = self._world.damaged
        bound_s = max(MEND_BOUND_S, self._bound_s)
        give_up = self._healing_s + bound_s
        while damaged.unmended and self._clock() < give_up:
            await self._observer.poll(digests=False)
            await self._world.tend_damaged()
            await self._forget_gone()
            await asyncio.sleep(POLL_S)
            self._healing_s = self._clock()
        unmended = {name: its.what for name, its in damaged.unmended.items()}
        check = checks.mended(unmended, self._world.survey.samples, bound_s)
        return [onsets.dated(check, self._observer.onsets.stalled_s(unmended), [*unmended])] if damaged.hit else []

    async def _wait_healthy(self) -> None:
        give_up = self._give_up()
        while True:
            samples = await self._observer.poll(digests=False)
            self.health = assumptions.healthy(self.health.name, self._world.survey if samples else Survey(()))
            if self.health.held or self._clock() > give_up:
                return
            await self._forget_gone()
            await asyncio.sleep(POLL_S)

    async def _forget_gone(self) -> None:
        """Finish removing the nodes that were asked to leave and are no longer voters, but never confirmed that they
        left.

        This happens if a node is killed while it is leaving. When it is restarted, it is no longer a member, and exits
        at once.
        """
        voters = agreed_voters(self._world)
        asked = self._world.leaving | self._world.stayed
        for name in sorted(asked.intersection(self._target.system.nodes)):
            if voters and name not in voters:
                with suppress(HarnessError):
                    await self._world.changes.remove(name)

    async def _read_at(self, node: str, keys: Sequence[str]) -> list[str]:
        """Read the keys at one node, with retries. Return those that could not be read before the deadline."""
        give_up = self._give_up()
        left = list(keys)
        while left:
            # Only a pass that begins after the deadline is the last. So a key that failed before the deadline is tried
            # again, even if reading the other keys used up the time.
            is_last = self._clock() >= give_up
            left = await self._reads.read(node, left, give_up)
            if is_last or not left:
                break
            await asyncio.sleep(POLL_S)
        return left

    async def _settle_groups(self) -> list[Check]:
        """Repeat the final checks of a sharded cluster, such as replica placement, until all pass or the time is up."""
        system = self._target.shards
        found = list[Check]()
        may_drain = not set(self._plan.kinds).isdisjoint(chosen([Family.MEMBERS]))
        give_up = self._clock() + self._bound_s + may_drain * DRAINED_S
        version = 0
        while system is not None and self._observer.invariants.groups:
            samples = await self._observer.poll(digests=True)
            table = await system.table(self._world.survey.claimant)
            now = self._clock()
            if table is not None:
                if 0 < version < table.version:
                    give_up = max(give_up, min(now + self._bound_s, self._healing_s + GROUPS_BOUND_S))
                version = table.version
                has_zones = bool(system.spec.layout.zones)
                found = shard_checks.at_rest(table, samples, now - self._healing_s, has_zones=has_zones)
                if all(check.validity is Validity.VALID for check in found):
                    break
            if now > give_up:
                nodes = ", ".join(sample.node for sample in samples)
                silence = f"no leader of group 1 showed its table after everything was healed; the nodes are {nodes}"
                return found or [Check(name=shard_checks.PLACEMENT, validity=Validity.INVALID, sentence=silence)]
            await asyncio.sleep(COMPARE_S)
        return found

    async def _settle(self) -> Sequence[NodeSample]:
        """Poll until all nodes have applied the same log index and are idle, or until the deadline passes.

        Return the last status samples, which include the digests of the nodes' data.
        """
        give_up = self._give_up()
        while True:
            samples = await self._observer.poll(digests=True)
            same = len({sample.applied for sample in samples}) == 1 and all(sample.role for sample in samples)
            is_applying = self._observer.invariants.log_indexes and not is_at_rest(samples)
            if (same and not is_applying) or self._clock() > give_up:
                return samples
            await asyncio.sleep(POLL_S)

    async def _equal_data(self, last: Sequence[NodeSample]) -> list[Check]:
        """Check that all nodes hold the same data once the cluster is idle.

        The check compares hashes of the data (digests). It is omitted for a system that provides no such hashes.
        """
        if self._target.digests is None:
            check = checks.equal_digests(last, self._bound_s)
            return [onsets.dated(check, self._unequal_since_s(last))] if check else []
        give_up = self._give_up()
        while True:
            now = self._clock()
            check = checks.equal_copies(await self._target.digests(), now - self._healing_s, now)
            if check.validity is Validity.VALID or now > give_up:
                return [check]
            await asyncio.sleep(COMPARE_S)

    def _unequal_since_s(self, last: Sequence[NodeSample]) -> float:
        """Return the time at which the nodes' data began to differ.

        If two nodes ever reported different data hashes for the same log index, this is the first time that they did.
        Otherwise it is the time at which the first node stopped applying entries.
        """
        if diverged := self._observer.invariants.violations.get(PREFIX):
            return diverged.time_s or 0.0
        return self._observer.onsets.stalled_s(sample.node for sample in last)
