"""Faults that simulate a power loss, which discards unflushed data, or crash a node at a named point in its code.

A correct node survives both without losing an acknowledged write or voting twice in a term.

A power loss is simulated in one of two ways. With dkv's built-in fault injection, the node is told to keep its writes
in memory until they are synced ("volatile"), and is killed a while later. With the testbed's FUSE disks
(``World.disks``), all unflushed changes are undone, except those older than ``Disks.writeback_s``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

from dkv.notation import counted
from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import HarnessError
from dkv_harness.faults import evidence
from dkv_harness.faults.disk.operations import Loss
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, if_interrupted, milli
from dkv_harness.faults.kinds.process import OUTAGE_S, draw_targets, poll_for, slow_down
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random

VOLATILE_S = (0.3, 2.0)
"""The range of the time for which a node keeps unsynced writes only in memory before a simulated power loss.

It is long enough for hundreds of writes to be at risk.
"""
VOTING_S = (0.6, 2.2)
"""Range of the time from killing the leader to the power loss. It covers an election timeout and some link delays, so
that the power fails while votes are being cast.
"""
VOTE_DELAY_S = 0.3
"""The link delay during the election that precedes a power loss: half of the shortest election timeout."""
FSYNC_DELAY_S = (0.05, 0.3)
"""Range of the followers' fsync delay in ``power-loss-slow-disks``. It is many round trips long, but under half an
election timeout, so that no election starts.
"""
SLOW_LEADER = {"slow_leader": True, "fsync_delay_s": 0.25, "volatile_s": 1.0}
"""The parameters of the variant of ``power-loss-slow-disks`` in which the leader's disk is slow.

The disk stays slow long enough to delay several flushes, but not so long that the leader hands over its leadership.
"""
LAST_S = 12.0
POLL_S = 0.1
"""LAST_S is how long ``power-loss-slow-disks`` waits for the restarted followers to elect a leader, and POLL_S is the
poll interval. The followers need some seconds of processor time to start, and then an election.
"""
ALONE_S = 2.5
"""The time that the followers usually need to restart and elect a leader in ``power-loss-slow-disks``.

The fault's planned duration includes this time.
"""
SHORT_S = (0.3, 1.2)
BLINK_S = (0.1, 0.4)
"""The range of the nodes' downtime after the power loss in the fault ``power-loss-slow-disks``.

SHORT_S is the range of the time before the power loss. These two times plus the restart are about as long as the
longest outage that a plan allows.
"""
ALL_SHARE = 0.5
UNEVEN_SHARE = 0.5
ELECTION_SHARE = 0.6
STALL_S = 0.2
"""How long all flushes are stalled before a simulated power loss.

The stall reliably exposes a node that replies before its flush has finished. Without the stall, that bug would show
only if the kill fell into the millisecond of the flush.
"""
STALLED = {"fsync_delay_s": 5.0}
"""The disk fault that blocks a node's flushes just before a simulated power loss.

The delay is long because, on a busy machine, the testbed may be late in killing the nodes. If it is more than this
late, the flushes finish and their data survives.
"""


TEAR_S = 0.5
"""How long ``torn-write`` waits for its nodes to begin a flush. It is less than an election timeout."""
TEAR_POLL_S = 0.02
TORN_WRITE_BYTES = 100


async def cut_power(world: World, nodes: Sequence[str], tearing: random.Random | None = None) -> Injection:
    """Kill these nodes and discard what they have not flushed. With ``tearing`` a part of that data survives."""
    if world.disks is None:
        torn = await _stall_torn_writes(world, nodes) if tearing else ()
        await world.system.kill(nodes)
        detail = f"a write was torn at {', '.join(torn) or 'no node'}" if tearing else ""
        were_used = True
    else:
        for name in nodes:
            await world.system.set_disk(name, STALLED)
        await world.sleep(STALL_S)
        losses = await world.disks.cut_power(nodes, tearing)
        torn = tuple(name for name, loss in losses.items() if loss.torn)
        detail = "; ".join(f"{name} {_in_words(loss)}" for name, loss in losses.items())
        were_used = any(loss.is_used for loss in losses.values())  # Otherwise this was a plain kill.
    at_s = world.clock()
    was_felt = were_used and await evidence.all_are("dead", world, nodes)
    return Injection(tuple(nodes), detail=detail, at_s=at_s, was_felt=was_felt, torn=torn)


async def _stall_torn_writes(world: World, nodes: Sequence[str]) -> tuple[str, ...]:
    """Make these nodes hang in their next flush. Return the nodes that now have a partly written (torn) write on disk.

    This is needed because a write is incomplete only until its flush, so a kill at a random moment would hardly ever
    tear one. The leader is made to hang last, because it then sends no more entries for the followers to write. One
    write is sent to the leader, in case the clients send none.
    """
    has_torn = {}

    async def stall(name: str) -> None:
        with suppress(HarnessError):  # The node has died, or its disk hangs already.
            watch = world.ports.watch_tears(name)
            await world.system.set_disk(name, {"volatile": True, "torn": True, **STALLED})
            has_torn[name] = watch

    leader = world.survey.claimant
    await asyncio.gather(*(stall(name) for name in nodes if name != leader))
    if leader in nodes:
        await stall(leader)
    give_up_s = world.clock() + TEAR_S
    if leader in world.system.nodes:
        await world.press(leader, 1, TORN_WRITE_BYTES)
    while not all(watch() for watch in has_torn.values()) and world.clock() < give_up_s:
        await world.sleep(TEAR_POLL_S)
    return tuple(name for name in nodes if name in has_torn and has_torn[name]())


def _in_words(loss: Loss) -> str:
    if not loss.is_used:
        return "has never written to its data directory"
    torn = f" ({loss.torn} torn)" if loss.torn else ""
    files = f": {', '.join(loss.files)}" if loss.files else ""
    return f"lost {counted(loss.writes, 'write')}{torn} and {counted(loss.names, 'change')} of names{files}"


def _with_detail(injection: Injection, detail: str) -> Injection:
    return replace(injection, detail="; ".join(filter(None, (detail, injection.detail))))


class PowerLoss(Kind):
    """Cuts the power of some or all nodes.

    With the parameter ``voting_s`` the leader is killed first, and the others lose power during the election.
    """

    name = "power-loss"
    does = "kills nodes, and discards all that they had not flushed"
    family = Family.POWER
    needs = frozenset({Ability.DISK, Ability.PROCESS})
    torn: ClassVar[bool] = False

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        targets = ("all",) if rng.random() < ALL_SHARE else draw_targets(rng, cluster)
        parameters = {"volatile_s": milli(rng.uniform(*VOLATILE_S)), "torn": self.torn}
        if targets == ("all",) and rng.random() < ELECTION_SHARE:
            parameters["voting_s"] = milli(rng.uniform(*VOTING_S))
        down_s = rng.uniform(*OUTAGE_S) + sum(value for key, value in parameters.items() if key.endswith("_s"))
        return Draft(milli(down_s), targets, parameters)

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        volatile = {"volatile": True, "torn": fault.parameters["torn"]}
        if world.disks is None:  # The testbed's own disks always keep track of unflushed writes.
            for name in nodes:
                await world.require_disk(name, volatile)
        await world.sleep(fault.parameters["volatile_s"])
        detail = ""
        if "voting_s" in fault.parameters and (leader := world.survey.claimant) in nodes:
            detail = f"{leader} first, which led"
            await self._vote(world, fault, leader, rng)
        return _with_detail(await cut_power(world, nodes, rng if fault.parameters["torn"] else None), detail)

    async def _vote(self, world: World, fault: Fault, leader: str, rng: random.Random) -> None:
        """Kill the leader, and watch the election for ``voting_s``.

        The links are delayed, so that the nodes' votes can be observed before any entry of the new term is written.
        """
        if Ability.SHAPE in world.system.abilities:
            await slow_down(world, fault, VOTE_DELAY_S, rng)
        await world.system.kill([leader])
        await poll_for(world, fault.parameters["voting_s"])

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(injection.nodes)


class TornWrite(PowerLoss):
    """A power loss in which a part of the last unflushed write does reach the disk.

    The fault counts as effective once its nodes have lost power, even if no write was torn. ``Injection.torn`` lists
    the nodes that have a torn write.
    """

    name = "torn-write"
    does = "kills nodes, and keeps only a part of what they had not flushed"
    torn = True


class SlowDiskPowerLoss(PowerLoss):
    """Cuts the power of all nodes while the followers' disks are slow, and restarts the old leader last.

    The followers must then elect a leader among themselves. This exposes a follower that acknowledged entries before it
    had flushed them.

    With the parameter ``uneven``, one follower keeps a fast disk, so that it is the only follower with all committed
    entries. The slow followers restart before it, and so become candidates first.

    With the parameter ``slow_leader``, the disks of a minimal majority that includes the leader are slow, and that
    majority restarts first. This exposes a leader that counted its own unflushed copy of an entry towards a commit.
    """

    name = "power-loss-slow-disks"
    does = "cuts the power of all nodes while disks are slow, and starts the leader last"
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        parameters = {
            "volatile_s": milli(rng.uniform(*SHORT_S)),
            "torn": False,
            "fsync_delay_s": milli(rng.uniform(*FSYNC_DELAY_S)),
            "down_s": milli(rng.uniform(*BLINK_S)),
            "uneven": rng.random() < UNEVEN_SHARE,
        }
        return Draft(milli(parameters["volatile_s"] + parameters["down_s"] + ALONE_S), ("all",), parameters)

    def vary(self, draft: Draft, turn: int) -> Draft:
        if turn % 2:
            return draft
        return replace(draft, parameters={**draft.parameters, **SLOW_LEADER})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if fault.parameters.get("slow_leader"):
            return await self._with_slow_leader(world, fault, nodes)
        return await self._with_slow_followers(world, fault, nodes)

    async def _with_slow_leader(self, world: World, fault: Fault, nodes: tuple[str, ...]) -> Injection:
        leader_first = sorted(nodes, key=lambda name: name != world.survey.claimant)
        majority = leader_first[: len(nodes) // 2 + 1]
        slow = {"volatile": True, "fsync_delay_s": fault.parameters["fsync_delay_s"]}
        for name in majority:
            await world.require_disk(name, slow)
        detail = f"{', '.join(majority)} had slow disks, and restart first"
        with if_interrupted(detail):
            await world.sleep(fault.parameters["volatile_s"])
            injection = await cut_power(world, nodes)
            await world.sleep(fault.parameters["down_s"])
            await world.launch(majority)
            await self._led_by(majority, world, world.clock())
        return _with_detail(injection, detail)

    async def _with_slow_followers(self, world: World, fault: Fault, nodes: tuple[str, ...]) -> Injection:
        quick = [name for name in nodes if name != world.survey.claimant][:1] if fault.parameters["uneven"] else []
        slow = {"volatile": True, "fsync_delay_s": fault.parameters["fsync_delay_s"]}
        for name in nodes:
            if name not in (world.survey.claimant, *quick):
                await world.require_disk(name, slow)
        await world.sleep(fault.parameters["volatile_s"])
        leader = world.survey.claimant if world.survey.claimant in nodes else nodes[-1]
        others = [name for name in nodes if name != leader]
        detail = f"{leader} comes back last"
        with if_interrupted(detail):
            injection = await cut_power(world, nodes)
            await world.sleep(fault.parameters["down_s"])
            await self._bring_back([name for name in others if name not in quick], quick, world)
            if not await self._led_by(others, world, injection.at_s + fault.parameters["down_s"]):
                detail += f", though none of the others led within {LAST_S:g} s"
        return _with_detail(replace(injection, nodes=(*others, leader)), detail)

    async def _bring_back(self, first: Sequence[str], then: Sequence[str], world: World) -> None:
        await world.launch(first)
        launched_s = world.clock()
        while then and world.clock() < launched_s + LAST_S and not self._answer(first, world, launched_s):
            await world.sleep(POLL_S)
        await world.launch(then)

    def _answer(self, names: Sequence[str], world: World, since_s: float) -> bool:
        survey = world.survey
        return world.surveyed_s > since_s and all(survey.samples[name].role for name in names if name in survey.samples)

    async def _led_by(self, others: Sequence[str], world: World, since_s: float) -> bool:
        give_up = world.clock() + LAST_S
        while world.clock() < give_up:
            survey = world.survey
            has_no_leaders = any(sample.role == "member" for sample in survey.samples.values())
            if world.surveyed_s > since_s and (survey.claimant in others or has_no_leaders):
                return True
            await world.sleep(POLL_S)
        return False

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.launch(await world.dead(injection.nodes))


class CrashPoint(Kind):
    """Base of the faults in which a node kills itself when it reaches a named point for the ``kill_at``-th time.

    With the parameter ``volatile`` it also loses its unsynced writes, as if its power had failed there.
    """

    family = Family.POINTS
    needs = frozenset({Ability.POINTS, Ability.DISK, Ability.PROCESS})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        point = fault.parameters["point"]
        kill_at = fault.parameters["kill_at"]
        volatile = {"volatile": fault.parameters["volatile"], "torn": fault.parameters["torn"]}
        for name in nodes:
            await world.require(name, lambda n: world.system.set_disk(n, volatile, by_hook=True))
            await world.require(name, lambda n: world.ports.points(n, {point: kill_at}))
        at_s = world.clock()
        detail = f"{point} at hit {kill_at}"
        if fault.parameters.get("election") and world.members is not None:
            candidates = [name for name in world.survey.names if name not in (*nodes, world.survey.claimant)]
            try:
                await world.members.transfer(rng.choice(candidates) if candidates else None)
            except HarnessError as refusal:
                detail += f"; {refusal}"
        return Injection(nodes, detail=detail, at_s=at_s)

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        """Whether a node has died, which shows that it reached the crash point during the fault."""
        return bool(await world.dead(injection.nodes))

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        async def disarm(name: str) -> None:
            await world.ports.points(name, {})
            await world.system.set_disk(name, {}, by_hook=True)

        await world.launch([name for name in injection.nodes if not await world.tell(name, disarm)])


def _loss(rng: random.Random) -> dict[str, bool]:
    volatile = rng.random() < 0.6
    return {"volatile": volatile, "torn": volatile and rng.random() < 0.5}


class KillAtFsync(CrashPoint):
    """Crashes a node just before its k-th fsync."""

    name = "kill-at-fsync"
    does = "crashes a node just before it flushes its disk"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        parameters = {"point": "fsync", "kill_at": rng.randint(1, 50), **_loss(rng)}
        return Draft(milli(rng.uniform(1.0, 3.0)), (rng.choice(("leader", "follower")),), parameters)


class LostAnswers(CrashPoint):
    """Crashes the leader after it has applied writes but before it replies, so that the clients retry them all."""

    name = "lost-answers"
    does = "crashes the leader after it has applied writes, but before it replies"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        point = rng.choice(("apply.after", "apply.after", "apply.after", "answer.before"))
        parameters = {"point": point, "kill_at": rng.randint(1, 100), "volatile": False, "torn": False}
        return Draft(milli(rng.uniform(0.5, 1.5)), ("leader",), parameters)


POINTS = (
    "append.before_commit",
    "append.after_commit",
    "vote.before_commit",
    "vote.after_commit",
    "send.before",
    "send.after",
    "answer.before",
    "apply.before",
    "apply.after",
    "trim.before_commit",
    "trim.after_commit",
    "checkpoint.before_rename",
    "checkpoint.after_rename",
    "checkpoint.before_discard",
    "snapshot.before_rename",
    "snapshot.after_rename",
    "snapshot.before_install",
    "snapshot.after_install",
)
"""The points at which a node can be told to crash."""
INSTALL = tuple(point for point in POINTS if point.startswith("snapshot."))
AWAY_S = (1.0, 4.0)
INSTALL_S = (1.0, 2.5)
"""The time ranges of the fault ``kill-at-install``, which crashes a follower while it installs a snapshot.

AWAY_S is how long the follower is cut off, so that the others trim the log entries that it lacks. INSTALL_S is the time
that it then has to reconnect and receive the snapshot.
"""
OFTEN = ("vote.before_commit", "vote.after_commit", "answer.before", "answer.before", "answer.before", "send.after")
"""The crash points that are chosen more often than others. They are added to ``POINTS`` as extra candidates.

A crash at one of them interrupts a vote, or leaves writes that were applied but never answered.
"""
FREQUENT = ("append.", "send.", "answer.", "apply.")
"""Prefixes of the points that are reached hundreds of times a second. The others are reached rarely, or once."""


class KillAtPoint(CrashPoint):
    """Crashes a node at a point drawn from POINTS.

    For a ``vote.`` point it also requests a leadership transfer, so that there is an election to vote in.
    """

    name = "kill-at-point"
    does = "crashes a node at a chosen point in its code"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        point = rng.choice((*POINTS, *OFTEN))
        kill_at = rng.randint(1, 200) if point.startswith(FREQUENT) else 1
        parameters = {"point": point, "kill_at": kill_at, "election": point.startswith("vote."), **_loss(rng)}
        role = "follower" if parameters["election"] else rng.choice(("leader", "follower"))
        return Draft(milli(rng.uniform(1.0, 3.0)), (role,), parameters)


class KillAtInstall(CrashPoint):
    """Cuts a follower off until it needs a snapshot, and crashes it while it installs that snapshot."""

    name = "kill-at-install"
    does = "cuts a follower off until it needs a snapshot, and crashes it while it installs that"
    nodes_min = 3
    needs = CrashPoint.needs | {Ability.CUT}

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        away_s = milli(rng.uniform(*AWAY_S))
        parameters = {"point": rng.choice(INSTALL), "kill_at": 1, "away_s": away_s, **_loss(rng)}
        return Draft(milli(away_s + rng.uniform(*INSTALL_S)), ("follower",), parameters)

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        injection = await super().inject(world, fault, nodes, rng)
        await world.links.cut(
            fault.number, both_ways(nodes, [name for name in world.survey.names if name not in nodes])
        )
        await world.sleep(fault.parameters["away_s"])
        await world.links.release(fault.number)
        return injection

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await super().heal(world, fault, injection)
