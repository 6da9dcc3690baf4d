"""Worlds in which faults outlast joins and leaves. The idea is TigerBeetle's "Simulation Testing For Liveness".

A round begins with storms of faults and commands. After each, only a majority is healed, and must serve. The operator
runs more commands while the other faults stay. Then another majority must serve, preferably of nodes that missed them.
In the end all is healed, and some of the worlds with a cluster size have all their hosts replaced.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any

from dkv.errors import Timeout
from dkv.node.join import Joiner
from dkv.placement.reports import DRAIN_S
from dkv.raft.contracts import NodeId
from dkv.raft.election import is_majority
from dkv.raft.host import Phase
from dkv.slots import HOME
from tests.sim.shards.members.commands import Commands
from tests.sim.shards.members.faults import LastingFaults
from tests.sim.shards.members.majority import Majority
from tests.sim.shards.members.process import MemberProcess
from tests.sim.shards.members.profile import MembersProfile
from tests.sim.shards.members.replacement import replace_all_hosts
from tests.sim.shards.process import NODES, Process, member_of, node_at
from tests.sim.shards.profile import Profile
from tests.sim.shards.storage import DiskFault
from tests.sim.shards.world import World
from tests.sim.truth import Violation

ROUNDS = 2
STORMS = 3
"""The storms of a round with one group. Sharded worlds take more CPU time, and have one."""
RECOVERY_S_MAX = 40.0
"""Longer than the product's timeouts for elections, links, joiners and snapshots."""
NOTICE_S = 3.6
"""A leader has noticed a fault of this age (``membership.LIVE_S``), and a cut link has closed."""


class MajorityDestroyed(Exception):
    """A host was lost for good just as the voters changed, and no majority is left. Raft cannot recover from that."""


class MembersWorld(World):
    """One node founds the cluster, and the others join it."""

    new_process = MemberProcess
    new_misfortunes = LastingFaults
    peace_s_max = 1000.0

    def __init__(self, seed: int, *, is_told: bool = False, **fixed: Any) -> None:
        super().__init__(seed, is_told=is_told, **fixed)
        self.commits_in_thread = True
        self.commands = Commands(self)
        self.majority = Majority(self)
        self._nodes = list(self.founders)
        self._destroyed: set[NodeId] = set()

    def _draw_profile(self, seed: int) -> Profile:
        return MembersProfile.of_seed(seed, self.rng)

    def _founders(self) -> tuple[NodeId, ...]:
        return NODES[:1]

    def _overdue(self) -> AssertionError:
        return Violation("a request or a command never ends")

    # ---- the story

    async def _story(self, plot: Callable[[], Awaitable[None]]) -> None:
        profile = self.profile
        for _ in range(profile.nodes - 1):
            self.add()
        await self.within(RECOVERY_S_MAX, lambda: len(self.voters) == profile.nodes, "the cluster does not form")
        await self.clients.open_accounts()
        if profile.groups > 1:
            await self.operator.configure(groups=profile.groups, replicas=profile.replicas)
            await self.within(RECOVERY_S_MAX, lambda: self.truth.table.settled_for, "the groups do not form")
        await plot()

    async def _storm(self) -> None:
        try:
            for _ in range(ROUNDS):
                for _ in range(STORMS if self.profile.groups == 1 else 1):
                    await self._inject_faults()
                    await self.check_recovery("after the storm")
                await self._run_commands()
                await self.check_recovery("after the commands")
                former, self.majority.nodes = self.majority.nodes, []
                await self.check_recovery("with another majority", avoided=former)
        except MajorityDestroyed:
            self.note("worlds that end early, with a destroyed majority")
            return
        await self.majority.heal(self.present())
        await self.check_recovery("with all healed")
        await self.within(RECOVERY_S_MAX, lambda: set(self.present()) <= self.voters, "a node neither votes nor exits")
        if self.profile.cluster_size and self.rng.random() < 0.5:
            await self._replace_all_hosts()

    async def _replace_all_hosts(self) -> None:
        """It begins with a cluster that has its size, and can lose any host."""

        def is_complete() -> bool:
            table = self.truth.table
            is_settled = self.profile.groups == 1 or set(table.settled_for) == self.voters
            return is_settled and self.voters == set(self.present())

        await asyncio.sleep(DRAIN_S if self.profile.groups > 1 else NOTICE_S)  # Unfinished removals end meanwhile.
        while len(self.present()) < self.profile.cluster_size:
            self.add()
        await self.within(RECOVERY_S_MAX, is_complete, "the cluster does not return to its size")
        await replace_all_hosts(self, starts_first=self.rng.random() < 0.5, is_graceful=self.rng.random() < 0.5)

    async def _inject_faults(self) -> None:
        if self.rng.random() < 0.4:
            await self.majority.heal(self.present())
        storm_s = self.rng.uniform(0.5, self.profile.storm_s)
        end = self.clock.time + storm_s
        self.note("storms")
        self.is_stormy = True
        self.majority.nodes = []
        self.misfortunes.begin(storm_s)
        self.spawn(self.clients.run())
        while self.is_stormy and self.clock.time < end:
            if self.rng.random() < 0.2:
                self.spawn(self.commands.run_any())
            await asyncio.sleep(self.rng.uniform(0, 0.3))
        self.misfortunes.end()

    async def check_recovery(self, when: str, avoided: Collection[NodeId] = ()) -> None:
        """The majority grows if the voters change meanwhile, and the time then counts from the start."""
        end = self.clock.time + RECOVERY_S_MAX
        while True:
            if not self.majority.is_among(self.present()):
                raise MajorityDestroyed if self._destroyed else Violation("the nodes that have exited are needed")
            if not self.majority.is_among(self.majority.nodes):
                await self.majority.extend(avoided)
                end = self.clock.time + RECOVERY_S_MAX
            if not (lack := await self.majority.lack()):
                self.note("recoveries", when)
                return
            if self.clock.time > end:
                self._describe()
                raise Violation(f"{when}, {lack}")
            await asyncio.sleep(0.3)

    async def _run_commands(self) -> None:
        """No command may make a group depend on nodes that have long been unable to answer."""
        silent = {node for node, disks in self.disks.items() if disks and self._is_silent(node)}
        await asyncio.sleep(NOTICE_S)
        before = self.majority.voter_sets()
        for _ in range(3):
            await self.commands.run_any()
            await asyncio.sleep(self.rng.choice((0, 0.1, 0.5)))
        for group, voters in self.majority.voter_sets() - before:
            if not is_majority(voters - silent, voters):
                raise Violation(f"a change costs the majority: group {group} has {sorted(voters)}")

    def _is_silent(self, node: NodeId) -> bool:
        process = self.processes.get(node)
        if process is None or process.loop.is_paused:
            return True
        return process.storage.fault in (DiskFault.HUNG, DiskFault.FULL) and process.host.phase is not Phase.IDLE

    async def within(self, limit_s: float, is_true: Callable[[], object], otherwise: str) -> None:
        end = self.clock.time + limit_s
        await self.until(lambda: is_true() or self.clock.time > end, 0.05)
        if not is_true():
            self._describe()
            raise Violation(f"{otherwise}: waited {limit_s:g} s")

    def _describe(self) -> None:
        self.tell("majority", self.majority.nodes, "cut", sorted(self.links.cut), "delays", self.links.added_delays_s)
        for node, process in self.processes.items():
            self.tell(
                node, "links", sorted(process.up), "disk", process.storage.fault, "paused", process.loop.is_paused
            )
            for local in process.sharding.groups():
                replica = local.replica
                state = (replica.role(), "term", replica.term, "leader", replica.leader, replica.log.last_position)
                self.tell("  group", local.id, *state, "applied", replica.applied_index, "voters", replica.voters)

    # ---- nodes

    @property
    def voters(self) -> set[NodeId]:
        return self.truth.groups[HOME].voters

    def present(self) -> list[NodeId]:
        """The nodes that run, or can be started again."""
        return [node for node in self._nodes if node not in self.buried]

    def add(self, name: str = "") -> NodeId:
        number = len(self._nodes) + 1
        node = f"{name or f'n{number}'}.{number:08x}"
        self._nodes.append(node)
        self.spawn(self._join(node))
        return node

    async def _join(self, node: NodeId) -> None:
        """A node has neither a disk nor a ``Process`` until it is admitted."""
        gossip = self.gossip.start(node, self._loop)
        await Joiner(member_of(node), (), gossip, partial(self.request, node), self._loop).join(returns=True)
        self.note("joins", node)
        self.disks[node] = {}
        self.clock.after(0, partial(self.start, node))

    def start(self, node: NodeId) -> None:
        if node not in self.processes and (node in self.disks or node in self.founders):
            super().start(node)

    def destroy(self, node: NodeId) -> None:
        self.note("hosts lost for good", node)
        self._destroyed.add(node)
        self.bury(node)

    def exit(self, process: Process) -> None:
        if self.processes.get(process.me) is not process:
            return
        self.note("exits", process.me)
        if groups := [group for group, known in self.truth.groups.items() if process.me in known.voters]:
            self.fail(Violation(f"a voter exits as removed: {process.me}, of the groups {groups}"))
        self.gossip.left.add(process.me)
        self.bury(process.me)

    # ---- requests

    async def call(self, node: NodeId, work: Callable[[Process, float], Awaitable[Any]], timeout_s: float) -> Any:
        """A paused node may never answer, so the caller gives up by itself."""
        try:
            async with asyncio.timeout(1.3 * timeout_s):  # The two clocks differ by less.
                return await super().call(node, work, timeout_s)
        except TimeoutError:
            raise Timeout(f"{node} did not answer.") from None

    async def request(self, sender: NodeId, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        """A REST request from one node to another."""
        node = node_at(rest)
        timeout_s = asyncio.get_running_loop().until(deadline)
        added_trip_s = sum(self.links.added_delays_s.get(link, 0.0) for link in ((sender, node), (node, sender)))
        if not self.links.are_connected(sender, node) or added_trip_s > timeout_s:
            await asyncio.sleep(timeout_s)
            raise Timeout(f"{node} did not answer.")
        await asyncio.sleep(self.links.delay_s() + self.links.added_delays_s.get((sender, node), 0.0))
        return await self.call(node, lambda at, until: at.serve(method, path, body, until), timeout_s)
