"""Creates and connects one node's components for sharding.

The node does this at its start. The components stay idle until the state of the home group (group 1) has a placement
table, which means that the cluster is sharded.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dkv.directory import Directory
from dkv.kv.state_machine import KeyValue
from dkv.placement.table import Table
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.runtime import linux
from dkv.runtime.clock import Clock
from dkv.sharding.balancer import Balancer, Enable
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.reconciler import LeaderDuties, Reconciler, StoredReplicas
from dkv.sharding.revocation import Revocation
from dkv.sharding.routing import Routing
from dkv.sharding.rpc import CHANNEL, Links, Rpc
from dkv.sharding.scans import ShardedScans
from dkv.sharding.snapshot_reads import SnapshotReads
from dkv.sharding.startup import Startup
from dkv.sharding.store import ShardedStore
from dkv.sharding.tasks import Tasks
from dkv.sharding.two_phase_commit import Coordinator
from dkv.sharding.writes import Writes
from dkv.store.group import GroupStore
from dkv.store.scans import HeldStates


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """What ``Sharding`` needs from the rest of the node.

    ``recover`` opens a group's replica, and first creates its log if this node has none. ``life`` is this process's
    random incarnation id (see ``Rpc``). ``notice_s`` is the maximum time that a node takes to notice that it has lost
    the leader of group 1 (see ``Revocation``).
    """

    cluster: str
    life: int
    host: Host
    links: Links
    directory: Directory
    clock: Clock
    wall_ms: Callable[[], int]
    recover: Callable[[GroupId, Table], Awaitable[tuple[Replica[KeyValue], GroupStore]]]
    enable: Enable
    die: Callable[[BaseException], object]
    failed_after_s: float
    notice_s: float
    avoids_cuts: bool = True
    stored: StoredReplicas | None = None
    """The node's stored replicas, or None for a node that has no files."""


class Sharding:
    """Owns the components of sharding. ``replica`` and ``store`` are those of the home group."""

    def __init__(self, dependencies: Dependencies, replica: Replica[KeyValue], store: GroupStore) -> None:
        self._dependencies = dependencies
        host = dependencies.host
        clock = dependencies.clock
        self.host = host
        self.wall_ms = dependencies.wall_ms
        self.tasks = tasks = Tasks(dependencies.die)
        self.rpc = rpc = Rpc(replica.me, dependencies.life, dependencies.links, host.waiters, tasks, clock)
        self.routing = routing = Routing(self._local(replica, store), dependencies.directory, rpc, clock)
        self.load = load = Load(clock.now())
        writes = Writes(routing, load)
        self.coordinator = coordinator = Coordinator(routing, writes, tasks, first_number=dependencies.wall_ms() * 1000)
        self.snapshot_reads = snapshot_reads = SnapshotReads(routing, coordinator, load)
        self.revocation = Revocation(routing, tasks, dependencies.notice_s)
        pages = ShardedScans(routing, snapshot_reads, tasks, dependencies.cluster, store.scans)
        self.store = ShardedStore(
            routing, writes, coordinator, snapshot_reads, pages, self.revocation, load, tasks, host.waiters
        )
        self.duties = duties = LeaderDuties(routing, host, writes, coordinator)
        self.balancer = Balancer(
            routing,
            dependencies.enable,
            dependencies.wall_ms,
            dependencies.failed_after_s,
            avoids_cuts=dependencies.avoids_cuts,
        )
        self.reconciler = Reconciler(routing, host, duties, load, tasks, self._open, dependencies.stored)
        self.startup = Startup(routing, host, dependencies.stored)
        self._has_begun = False
        self._when_sharded: list[Callable[[], None]] = []
        self._home_seen: tuple[bool, tuple[NodeId, ...]] = (False, ())
        host.channels[CHANNEL] = rpc
        host.after_turn.append(self._follow)

    def when_sharded(self, call: Callable[[], None]) -> None:
        """Call ``call`` once the cluster is sharded: now, or right after this node has applied the entry that shards
        it.
        """
        if self._has_begun:
            call()
        else:
            self._when_sharded.append(call)

    def groups(self) -> list[LocalGroup]:
        """This node's replicas in the order of their group ids, so the home group (group 1) is first."""
        return [local for _, local in sorted(self.routing.local.items())]

    def _follow(self) -> None:
        home = self.routing.home.replica
        if home.machine.shard is None:
            return
        self.routing.follow()
        # Get home's entries promptly: writers of the moving slots wait for the next table.
        if self.routing.table.move is not None:
            home.follower.note_local_reader()
        self.revocation.follow()
        now = self._dependencies.clock.now()
        if self.host.pacing.is_due(now):
            self.host.pacing.observe(now, *linux.scheduled_s())
        for local in self.routing.local.values():
            local.follow()
            local.held.tidy(now)
        if (seen := (home.is_leader, home.voters)) != self._home_seen:
            self._home_seen = seen
            self.balancer.wake()
        if not self._has_begun:
            self._has_begun = True
            home.follower.apply_s = 0.0  # All groups depend on home's placement table and access tokens.
            self.tasks.spawn(self.reconciler.run())
            self.tasks.spawn(self.balancer.run())
            for call in self._when_sharded:
                call()

    async def _open(self, group: GroupId) -> LocalGroup:
        replica, store = await self._dependencies.recover(group, self.routing.table)
        self._dependencies.host.add(replica, store)
        return self._local(replica, store)

    def _local(self, replica: Replica[KeyValue], store: GroupStore) -> LocalGroup:
        return LocalGroup(replica, store, self._dependencies.host.waiters, HeldStates(1 + self._dependencies.wall_ms()))
