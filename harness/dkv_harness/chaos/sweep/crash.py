"""``CrashInjector`` crashes one node for a ``Sweep``, in a way that exposes any acknowledged write that it loses.

A *crash point* is a named place in dkv's code. A node that is *armed* kills itself when it gets there. With three nodes
A, B and C, a crash goes like this:

1. A is cut off, so that every write is acknowledged by both B and C.
2. B, the *victim*, dies at its crash point.
3. C, which has all writes, is cut off. A, which has none of them, is reconnected.
4. B is restarted. Only now can a leader be elected, and any write that B has lost is lost for the cluster.

With more nodes, steps 1 and 3 each cut off the largest minority.

For the crash points of installing a snapshot, the victim is a follower. It is cut off until the leader has trimmed the
entries that it needs, and it dies when it is reconnected.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from dkv_harness.chaos.sweep.findings import KILL, LEADER, TORN, Crash, End, Finding, keys_of
from dkv_harness.cluster.access.links import around
from dkv_harness.experiment import assumptions
from dkv_harness.faults.kinds.power import INSTALL
from dkv_harness.faults.world import World
from dkv_harness.history.records import NodeSample
from dkv_harness.workloads.node_reads import NodeReads

SETTINGS = {"checkpoint_entries": 60, "keep_entries": 60}
"""The nodes' settings in a sweep: a checkpoint about every second, and a log that keeps about a second of entries."""
AWAY_ENTRIES = (240, 480, 960)
"""The number of log entries that a follower is made to miss, so that it needs a snapshot.

There is one number for each attempt. The first is usually enough, unless a busy disk delays the leader's checkpoints.
"""
AT_STAKE = 5
"""The number of writes that the cut-off nodes must miss before a node is crashed.

These writes survive only if the crashed node keeps them.
"""
HEALTHY_S = 20.0
STAKE_S = 5.0
AWAY_S = 15.0
DEATH_S = 8.0
INSTALL_S = 4.0
"""The timeout for a node to reach a crash point in the installation of a snapshot. Other points use DEATH_S.

The rarest of the other points is in the writing of a checkpoint, which happens every second.
"""
BACK_S = 20.0
"""The timeout for a crashed node to serve again after its restart.

It allows for a second of CPU time and an election on a busy machine.
"""
POLL_S = 0.03
LINKS = 1
"""The fault number under which the sweep registers its link cuts.

A single number is enough, because only one crash is in progress at a time.
"""


@dataclass(frozen=True)
class Roles:
    """The role of each node in one injected crash."""

    victim: str
    ahead: tuple[str, ...]
    """The nodes that have all acknowledged writes. They are cut off after the crash."""
    idle: tuple[str, ...]
    """The nodes that are cut off before the crash."""


def assign_roles(crash: Crash, leader: str, nodes: Sequence[str], died: Mapping[str, int]) -> Roles:
    """Choose the victim and the nodes to cut off.

    ``died`` counts each node's crashes so far. If a follower is to die, it is the one with the fewest.
    """
    followers = sorted((name for name in nodes if name != leader), key=lambda name: died.get(name, 0))
    victim = leader if crash.role == LEADER else followers[0]
    others = [name for name in (leader, *followers) if name != victim]
    spare = (len(nodes) - 1) // 2
    return Roles(victim, tuple(others[:spare]), tuple(others[len(others) - spare :]))


@dataclass
class CrashInjector:
    """Injects a sweep's crashes, one at a time.

    ``poll`` polls all nodes. ``elect`` asks a leader to transfer its leadership, without waiting for the result.
    """

    world: World
    reads: NodeReads
    poll: Callable[[], Awaitable[Sequence[NodeSample]]]
    elect: Callable[[str, str], Awaitable[None]]
    current: Finding | None = None
    """The outcome so far of the crash that is in progress, or else the outcome of the last crash."""

    async def inject(self, number: int, crash: Crash) -> Finding:
        """Crash one node of a healthy cluster, restart it, and restore all links."""
        clock = self.reads.recorder.clock
        survey = self.world.survey
        roles = assign_roles(crash, survey.claimant, survey.names, self.world.lives)
        began_s = clock()
        self.current = Finding(number=number, crash=crash, began_s=began_s, ended_s=began_s, node=roles.victim)
        await self._prepare(crash, roles)
        armed_s = clock()
        await self.world.tell(roles.victim, lambda n: self.world.ports.points(n, {crash.point: crash.kill_at}))
        if await self._dies(crash, survey.claimant, roles):
            self.current = replace(self.current, died_s=clock() - armed_s)
            self.current = await self._restart(self.current, roles)
        else:
            self.current = replace(self.current, end=End.NOT_REACHED, why=await self._disarm(crash, roles.victim))
        await self.world.links.release(LINKS)
        self.current = replace(self.current, ended_s=clock())
        return self.current

    async def wait_healthy(self) -> bool:
        """Wait until all nodes vote and follow one leader, as every crash requires. Return False after HEALTHY_S."""

        async def healthy() -> bool:
            samples = await self.poll()
            return bool(samples) and assumptions.healthy("", self.world.survey).held

        return await self._until(healthy, HEALTHY_S)

    async def _prepare(self, crash: Crash, roles: Roles) -> None:
        """Prepare a crash: configure the disk of the node that will die, and make the nodes in ``roles.idle`` miss
        writes.

        These nodes are cut off, and the method waits until some writes have been acknowledged without them. This is
        skipped for a crash during the installation of a snapshot, because no write then depends on the node that dies.
        """
        disk = {"volatile": crash.how != KILL, "torn": crash.how == TORN}
        await self.world.require_disk(roles.victim, disk)
        if crash.point not in INSTALL:
            await self.world.links.cut(LINKS, around(roles.idle, self.world.survey.names))
            await self._wait_grown(lambda: self.reads.known.order.writes, AT_STAKE, STAKE_S)

    async def _dies(self, crash: Crash, leader: str, roles: Roles) -> bool:
        """Wait for the victim to die at its crash point, and return whether it did in time."""

        async def dead() -> bool:
            return await self._dead(crash, leader, roles)

        if crash.point not in INSTALL:
            return await self._until(dead, DEATH_S)
        for entries in AWAY_ENTRIES:
            await self.world.links.cut(LINKS, around([roles.victim], self.world.survey.names))
            await self._wait_grown(lambda: self.world.survey.commit, entries, AWAY_S)
            await self.world.links.release(LINKS)
            if await self._until(dead, INSTALL_S):
                return True
        return False

    async def _dead(self, crash: Crash, leader: str, roles: Roles) -> bool:
        """Whether the node that is to crash has died.

        If it has not, and its crash point is in the code for voting, this also triggers an election so that it gets
        there.
        """
        if await self.world.dead([roles.victim]):
            return True
        if crash.point.startswith("vote."):
            await self.elect(leader, roles.victim if roles.victim != leader else roles.ahead[0])
        return False

    async def _disarm(self, crash: Crash, victim: str) -> str:
        """Disable the crash point of a victim that did not die in time, and return a message that says what
        happened.
        """
        hits: dict[str, int] = {}

        async def disarm(name: str) -> None:
            hits.update((await self.world.ports.state(name)).get("hits", {}))
            await self.world.ports.heal(name)

        if not await self.world.tell(victim, disarm):
            await self.world.launch([victim])
            return f"{victim} reached the point only after the time-out"
        passed = hits.get(crash.point, 0)
        return f"{victim} did not reach the point in time; its process has passed it {passed} times in all"

    async def _restart(self, current: Finding, roles: Roles) -> Finding:
        """Cut off the nodes that have all writes, restart the victim, and wait until it has served a read of
        every key.
        """
        clock = self.reads.recorder.clock
        nodes = self.world.survey.names
        # Isolate the nodes that are ahead first, or the returning idle nodes would get the writes from them.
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

    async def _wait_grown(self, count: Callable[[], int], by: int, seconds: float) -> None:
        """Wait until ``count`` has grown by ``by``, for ``seconds`` at most."""
        enough = count() + by

        async def is_enough() -> bool:
            return count() >= enough

        await self._until(is_enough, seconds)

    async def _until(self, condition: Callable[[], Awaitable[bool]], seconds: float) -> bool:
        """Poll the condition for ``seconds`` at most, and return whether it came true."""
        give_up = self.world.clock() + seconds
        while not await condition():
            if self.world.clock() > give_up:
                return False
            await self.world.sleep(POLL_S)
        return True
