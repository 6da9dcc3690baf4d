"""All that one node needs for many groups, tied together. It rests until home's state has a table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dkv.directory import Directory
from dkv.kv.state_machine import KeyValue
from dkv.placement.table import Table
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.runtime.clock import Clock
from dkv.sharding.balancer import Balancer, Enable
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.reconciler import Duties, Steward
from dkv.sharding.revocation import Rights
from dkv.sharding.routing import Atlas
from dkv.sharding.rpc import CHANNEL, Calls, Links
from dkv.sharding.scans import ShardedScans
from dkv.sharding.snapshot_reads import Cuts
from dkv.sharding.store import Switch
from dkv.sharding.tasks import Tasks
from dkv.sharding.two_phase_commit import Commits
from dkv.sharding.writes import Writes
from dkv.store.group import Router
from dkv.store.scans import HeldStates


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """``recover`` opens a group's replica, and founds its log first if this node has none. ``life``: see ``Calls``;
    ``notice_s``: see ``Rights``."""

    cluster: str
    life: int
    host: Host
    links: Links
    directory: Directory
    clock: Clock
    wall_ms: Callable[[], int]
    recover: Callable[[GroupId, Table], Awaitable[tuple[Replica[KeyValue], Router]]]
    enable: Enable
    die: Callable[[BaseException], object]
    failed_after_s: float
    notice_s: float
    zone: str = ""


class Sharding:
    """``replica`` and ``router`` are home's."""

    def __init__(self, around: Surroundings, replica: Replica[KeyValue], router: Router) -> None:
        self._around, host, clock = around, around.host, around.clock
        self.host, self.wall_ms = host, around.wall_ms
        self.tasks = tasks = Tasks(around.die)
        self.calls = calls = Calls(replica.me, around.life, around.links, host.waiters, tasks, clock)
        self.atlas = atlas = Atlas(self._local(replica, router), around.directory, calls, clock)
        load = Load(clock.now())
        writes = Writes(atlas, load)
        self.commits = commits = Commits(atlas, writes, tasks, first_number=around.wall_ms() * 1000)
        self.cuts = cuts = Cuts(atlas, commits, load)
        self.rights = Rights(atlas, tasks, around.notice_s)
        pages = ShardedScans(atlas, cuts, tasks, around.cluster, router.scans)
        self.switch = Switch(atlas, writes, commits, cuts, pages, self.rights, load, tasks, host.waiters)
        self.steward = Steward(atlas, host, Duties(atlas, host, writes, commits), load, tasks, self._open, around.zone)
        self.balancer = Balancer(atlas, around.enable, around.wall_ms, around.failed_after_s)
        self._has_begun = False
        self._when_sharded: list[Callable[[], None]] = []
        self._home_seen: tuple[bool, tuple[NodeId, ...]] = (False, ())
        host.channels[CHANNEL] = calls
        host.after_turn.append(self._follow)

    def when_sharded(self, call: Callable[[], None]) -> None:
        """Once: now, or at the end of the turn in which this node learns of it."""
        if self._has_begun:
            call()
        else:
            self._when_sharded.append(call)

    def groups(self) -> list[LocalGroup]:
        """This node's replicas, home first."""
        return [local for _, local in sorted(self.atlas.local.items())]

    def _follow(self) -> None:
        home = self.atlas.home.replica
        if home.machine.shard is None:
            return
        self.atlas.follow()
        if self.atlas.table.move is not None:  # Writers of the moving slots wait for the next table.
            home.attend()
        self.rights.follow()
        now = self._around.clock.now()
        for local in self.atlas.local.values():
            local.follow()
            local.held.tidy(now)
        if (seen := (home.is_leader, home.voters)) != self._home_seen:
            self._home_seen = seen
            self.balancer.wake()
        if not self._has_begun:
            self._has_begun = True
            self.tasks.spawn(self.steward.run())
            self.tasks.spawn(self.balancer.run())
            for call in self._when_sharded:
                call()

    async def _open(self, group: GroupId) -> LocalGroup:
        replica, router = await self._around.recover(group, self.atlas.table)
        self._around.host.add(replica, router)
        return self._local(replica, router)

    def _local(self, replica: Replica[KeyValue], router: Router) -> LocalGroup:
        return LocalGroup(replica, router, self._around.host.waiters, HeldStates(1 + self._around.wall_ms()))
