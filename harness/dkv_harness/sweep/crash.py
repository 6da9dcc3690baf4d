"""``CrashInjector`` makes one node crash for a ``Sweep``, at a moment when acknowledged writes rest on that node alone.

With three nodes: one is cut off, so that every acknowledgement needs the other two. One of these dies at its point.
Then the survivor, who has everything, is cut off, and who was cut off before, and has nothing, is back. Nobody can be
elected until the dead one is started again; what it forgot is gone for all clients. Of more nodes, as many as can be
spared are cut off each time.

A snapshot is taken in by a follower that was away until its log could not be mended any more; it dies on its way back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from dkv_harness.cluster.links import around
from dkv_harness.experiment import checks
from dkv_harness.faults.power import INSTALL
from dkv_harness.faults.world import World
from dkv_harness.history.records import NodeSample
from dkv_harness.sweep.findings import KILL, LEADER, TORN, Crash, End, Finding, keys_of
from dkv_harness.workloads.clients import NodeReads

SETTINGS = {"checkpoint_entries": 60, "keep_entries": 60}
"""Of the nodes: a checkpoint every second or so, and a log that mends whoever was away for no longer."""
AWAY_ENTRIES = (240, 480, 960)
"""Behind so many a follower needs a snapshot, as a rule: not while a busy disk holds up checkpoints. Then it is sent
away again, for longer."""
AT_STAKE = 5
"""Writes that are acknowledged before a node is asked to die."""
HEALTHY_S, STAKE_S, AWAY_S = 20.0, 5.0, 15.0
DEATH_S, INSTALL_S = 8.0, 4.0
"""For a node to come to its point: the rarest, of a checkpoint, is passed every second."""
BACK_S = 20.0
"""From its start until it serves: a second of processor time and an election, on a busy machine."""
POLL_S = 0.03
LINKS = 1
"""In whose name links are cut: one crash at a time."""


@dataclass(frozen=True)
class Roles:
    """The part that each node has in a crash."""

    victim: str
    ahead: tuple[str, ...]
    """They have all that was acknowledged, and are cut off after the crash."""
    idle: tuple[str, ...]
    """They are cut off before the crash."""


def assign_roles(crash: Crash, leader: str, nodes: Sequence[str], died: Mapping[str, int]) -> Roles:
    """``died`` counts the crashes of each node: the follower with the fewest is next."""
    followers = sorted((name for name in nodes if name != leader), key=lambda name: died.get(name, 0))
    victim = leader if crash.role == LEADER else followers[0]
    others = [name for name in (leader, *followers) if name != victim]
    spare = (len(nodes) - 1) // 2
    return Roles(victim, tuple(others[:spare]), tuple(others[len(others) - spare :]))


@dataclass
class CrashInjector:
    """``look``: at all nodes, now. ``elect``: asks a leader to hand over to another node, and waits for nothing."""

    world: World
    reads: NodeReads
    look: Callable[[], Awaitable[Sequence[NodeSample]]]
    elect: Callable[[str, str], Awaitable[None]]
    current: Finding | None = None
    """What is known of the crash that is under way, or was the last."""

    async def inject(self, number: int, crash: Crash) -> Finding:
        """From a whole cluster to the node's return. What is cut is whole again afterwards, or being mended."""
        clock, view = self.reads.recorder.clock, self.world.view
        roles, began_s = assign_roles(crash, view.leader, view.nodes, self.world.lives), clock()
        self.current = Finding(number=number, crash=crash, began_s=began_s, ended_s=began_s, node=roles.victim)
        await self._prepare(crash, roles)
        armed_s = clock()
        await self.world.tell(roles.victim, lambda n: self.world.ports.points(n, {crash.point: crash.kill_at}))
        if await self._dies(crash, view.leader, roles):
            self.current = replace(self.current, died_s=clock() - armed_s)
            self.current = await self._return(self.current, roles)
        else:
            self.current = replace(self.current, end=End.NOT_REACHED, why=await self._spared(crash, roles.victim))
        await self.world.links.release(LINKS)
        self.current = replace(self.current, ended_s=clock())
        return self.current

    async def wait_healthy(self) -> bool:
        """Whether all nodes vote and follow one leader within HEALTHY_S: no crash begins before."""

        async def healthy() -> bool:
            return checks.healthy("", await self.look()).held

        return await self._until(healthy, HEALTHY_S)

    async def _prepare(self, crash: Crash, roles: Roles) -> None:
        """Nobody but the victim and those who are silent later will know what is acknowledged from now on. (To take in
        a snapshot is to know nothing: there the others all know.)"""
        disk = {"volatile": crash.how != KILL, "torn": crash.how == TORN}
        await self.world.require(roles.victim, lambda n: self.world.ports.disk(n, disk))
        if crash.point not in INSTALL:
            await self.world.links.cut(LINKS, around(roles.idle, self.world.view.nodes))
            await self._grown(lambda: self.reads.known.order.writes, AT_STAKE, STAKE_S)

    async def _dies(self, crash: Crash, leader: str, roles: Roles) -> bool:
        """Whether it came to its point in time."""

        async def dead() -> bool:
            return await self._dead(crash, leader, roles)

        if crash.point not in INSTALL:
            return await self._until(dead, DEATH_S)
        for entries in AWAY_ENTRIES:
            await self.world.links.cut(LINKS, around([roles.victim], self.world.view.nodes))
            await self._grown(lambda: self.world.view.commit, entries, AWAY_S)
            await self.world.links.release(LINKS)
            if await self._until(dead, INSTALL_S):
                return True
        return False

    async def _dead(self, crash: Crash, leader: str, roles: Roles) -> bool:
        """Whether the victim is; who votes only if there is something to vote for is given that."""
        if await self.world.dead([roles.victim]):
            return True
        if crash.point.startswith("vote."):
            await self.elect(leader, roles.victim if roles.victim != leader else roles.ahead[0])
        return False

    async def _spared(self, crash: Crash, victim: str) -> str:
        """It lives on, as if nothing had been asked of it. Returns why, in words."""
        hits: dict[str, int] = {}

        async def disarm(name: str) -> None:
            hits.update((await self.world.ports.state(name)).get("hits", {}))
            await self.world.ports.heal(name)

        if not await self.world.tell(victim, disarm):
            await self.world.launch([victim])
            return f"{victim} reached the point only after the time-out"
        passed = hits.get(crash.point, 0)
        return f"{victim} did not reach the point in time; its process has passed it {passed} times in all"

    async def _return(self, current: Finding, roles: Roles) -> Finding:
        """Start it again, until every key was read at it."""
        clock, nodes = self.reads.recorder.clock, self.world.view.nodes
        # Whoever knows nothing must not hear of it from those who do: the one cut before the other's end.
        await self.world.links.cut(LINKS, around((*roles.ahead, *roles.idle), nodes))
        await self.world.links.cut(LINKS, around(roles.ahead, nodes))
        began_s = clock()
        await self.world.launch([roles.victim])
        left = keys_of(current.number)

        async def over() -> bool:
            while left and not await self.reads.read(roles.victim, left[:1]):
                del left[0]
            return not left or bool(await self.world.dead([roles.victim]))

        ended = await self._until(over, BACK_S)
        if not left:
            return replace(current, end=End.BACK, back_s=clock() - began_s)
        why = "ended by itself when it was started again" if ended else f"did not serve {BACK_S:g} s after its start"
        return replace(current, end=End.NOT_BACK, why=f"{roles.victim} {why}")

    async def _grown(self, count: Callable[[], int], by: int, seconds: float) -> None:
        """Wait for so many more, no longer than that."""
        enough = count() + by

        async def is_enough() -> bool:
            return count() >= enough

        await self._until(is_enough, seconds)

    async def _until(self, condition: Callable[[], Awaitable[bool]], seconds: float) -> bool:
        """Whether it came true in time."""
        give_up = self.world.clock() + seconds
        while not await condition():
            if self.world.clock() > give_up:
                return False
            await self.world.sleep(POLL_S)
        return True
