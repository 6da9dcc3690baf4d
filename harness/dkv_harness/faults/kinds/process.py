"""Faults that kill, stop or pause the processes of one, some or all nodes. A kill loses only what was in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Shape

if TYPE_CHECKING:
    import random

DOWN_S = (0.2, 2.5)
"""Range of downtimes, from too short to be noticed to several election timeouts (0.6 to 1.2 s each)."""
OUTAGE_S = (0.1, 2.0)
"""Range of downtimes for all nodes at once. Restarting them together adds some seconds on two cores."""
PAUSE_S = ((0.6, 1.4), (1.4, 3.5))
"""The two ranges from which the duration of a pause is drawn.

The short range is close to the election timeout, so a paused leader is replaced but may still believe that it leads
when it resumes. After a pause from the long range, the leader must notice that it was deposed.
"""
FOLLOWERS_PAUSE_S = (0.4, 1.8)
"""The range of durations of the fault ``pause-followers``.

It lies around 1.2 s, the time after which a leader steps down if no majority has replied. It also exceeds the short
client timeouts.
"""
WAITING_READS_S = 0.05
"""How long to wait for reads to queue in a paused node's sockets, so that it handles them first when it resumes."""
LEADER_SHARE = 0.5
SKEW = (0.1, 2.0)
"""Range of the factor by which ``slow_down`` multiplies each link's delay. With uneven delays, a dying node's message
can reach one peer and not another.
"""
ELECTION_POLL_S = 0.05
"""The poll interval while an election is watched. A round of voting over slow links takes some hundred milliseconds."""
ELECTED_S = 5.0
"""The timeout for a new leader to be elected.

It covers an election timeout, the voting over slow or newly restored links, and possibly a second round of voting.
"""


def draw_targets(rng: random.Random, cluster: ClusterShape) -> tuple[str, ...]:
    """Draw the roles of the nodes to hit: at least one, and at most a minority. Half the draws include the leader."""
    count = rng.randint(1, max(1, cluster.spare))
    first = "leader" if rng.random() < LEADER_SHARE else "follower"
    return (first, *["any"] * (count - 1))


async def all_dead(world: World, injection: Injection) -> bool:
    """Whether a poll that began after the injection shows all of the injection's nodes as dead."""
    return await _all_are("dead", world, injection.nodes, injection.at_s)


async def _all_are(process: str, world: World, nodes: Sequence[str], since_s: float) -> bool:
    survey = await world.seen_since(since_s)
    return bool(nodes) and all(name in survey.samples and survey.samples[name].process == process for name in nodes)


class Kill(Kind):
    """Kills some nodes with SIGKILL. Healing restarts them."""

    name = "kill"
    does = "kills nodes with SIGKILL, and later starts them again"
    family = Family.KILL
    needs = frozenset({Ability.PROCESS})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*DOWN_S)), draw_targets(rng, cluster))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await world.system.kill(nodes)
        return Injection(nodes, at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return await all_dead(world, injection)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.launch(injection.nodes)


class KillFollower(Kill):
    """Kills one follower. The cluster keeps serving the load, however often this fault is repeated."""

    name = "kill-follower"
    does = "kills one follower, and later starts it again"
    nodes_min = 2

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*DOWN_S)), ("follower",))


class KillLeader(Kill):
    """Kills only the leader."""

    name = "kill-leader"
    does = "kills the leader, and later starts it again"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*DOWN_S)), ("leader",))


class KillAll(Kill):
    """Kills all nodes at once, so that only what they wrote to their files survives."""

    name = "kill-all"
    does = "kills all nodes at once, and later starts them again"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*OUTAGE_S)), ("all",))


class SlowElection(Kill):
    """Kills the leader while all links are delayed, so that several nodes become candidates at the same time."""

    name = "slow-election"
    does = "kills the leader while all links are slow"
    needs = frozenset({Ability.PROCESS, Ability.SHAPE})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(1.5, 3.0)), ("leader",), {"delay_s": milli(rng.uniform(0.03, 0.25))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await slow_down(world, fault, fault.parameters["delay_s"], rng)
        await world.system.kill(nodes)
        at_s = world.clock()
        await poll_for(world, fault.duration_s)
        return Injection(nodes, at_s=at_s)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(injection.nodes)


class LeaderHunt(SlowElection):
    """Kills the leader, and then each new leader as soon as it is seen, up to as many nodes as the cluster can spare.

    Such short-lived leaders reach few followers, and leave diverging logs behind.
    """

    name = "leader-hunt"
    does = "kills the leader, and then each new leader, while links are slow"
    nodes_min = 5

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        targets = ("leader", *["any"] * (cluster.spare - 1))
        return Draft(milli(rng.uniform(2.0, 4.0)), targets, {"delay_s": milli(rng.uniform(0.03, 0.25))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await slow_down(world, fault, fault.parameters["delay_s"], rng)
        killed = list[str]()
        at_s = world.clock()
        end = world.clock() + fault.duration_s
        while world.clock() < end:
            await world.poll()
            if len(killed) < len(nodes) and (leader := world.survey.claimant) and leader not in killed:
                await world.system.kill([leader])
                killed.append(leader)
            await world.sleep(ELECTION_POLL_S)
        return Injection(tuple(killed), detail="one after the other", at_s=at_s)


async def slow_down(world: World, fault: Fault, delay_s: float, rng: random.Random) -> None:
    """Delay each directed link by a different random multiple of ``delay_s``.

    Some nodes then receive a message long before others do.
    """
    nodes = world.survey.names
    slow = {(a, b): Shape(delay_s=milli(delay_s * rng.uniform(*SKEW))) for a in nodes for b in nodes if a != b}
    await world.links.shape(fault.number, slow)


async def poll_for(world: World, seconds: float) -> None:
    """Poll the nodes' status frequently for ``seconds``, so that short-lived votes and leaders are recorded.

    Whenever a new leader appears, read requests are sent to it immediately.
    """
    end = world.clock() + seconds
    led = world.survey.term
    while world.clock() < end:
        await world.poll()
        if world.survey.claimant and world.survey.term > led:
            led = world.survey.term
            await world.read_at([world.survey.claimant])
        await world.sleep(ELECTION_POLL_S)


async def poll_until(world: World, seconds: float, condition: Callable[[], bool]) -> bool:
    """Poll the nodes until ``condition`` holds. Returns False if it does not within ``seconds``."""
    give_up = world.clock() + seconds
    while world.clock() < give_up:
        await world.poll()
        if condition():
            return True
        await world.sleep(ELECTION_POLL_S)
    return False


async def leader_among(world: World, names: Sequence[str], before: int) -> str | None:
    """Wait until one of ``names`` leads in a term after ``before``, and return its name, or None after ELECTED_S."""

    def leads() -> bool:
        return world.survey.claimant in names and world.survey.term > before

    return world.survey.claimant if await poll_until(world, ELECTED_S, leads) else None


class Stop(Kill):
    """Stops some nodes with SIGTERM, as an operator would: a node hands over its leadership and exits."""

    name = "stop"
    does = "stops nodes with SIGTERM, and later starts them again"

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await world.system.terminate(nodes)
        return Injection(nodes, at_s=world.clock())


class RestartAll(Stop):
    """Stops all nodes gracefully, and restarts them at the same time."""

    name = "restart-all"
    does = "stops all nodes with SIGTERM, and starts them together"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*OUTAGE_S)), ("all",))


class Pause(Kind):
    """Pauses some nodes with SIGSTOP. A node is not notified that it was paused.

    Just before a node resumes, read requests are sent to it, so that it handles them first. This tests that a leader
    that was deposed during the pause does not answer them from its outdated state.
    """

    name = "pause"
    does = "freezes nodes with SIGSTOP"
    family = Family.PAUSE
    needs = frozenset({Ability.PROCESS})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*rng.choice(PAUSE_S))), draw_targets(rng, cluster))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await world.system.pause(nodes)
        return Injection(nodes, at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return await _all_are("paused", world, injection.nodes, injection.at_s)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.read_at(injection.nodes)
        await world.sleep(WAITING_READS_S)
        await world.system.resume(injection.nodes)


class PauseFollowers(Pause):
    """Pauses all followers for about as long as the leader needs to notice that it has no majority.

    The writes that the leader accepts meanwhile commit later, or never.
    """

    name = "pause-followers"
    does = "freezes all followers, so that the leader has no majority"
    nodes_min = 2

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*FOLLOWERS_PAUSE_S)), ("follower",) * (cluster.nodes - 1))


class PauseBlink(Pause):
    """Pauses a node repeatedly. Each pause is shorter than an election timeout, but long enough to delay its
    messages.
    """

    name = "pause-blink"
    does = "freezes a node in many short pauses"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        first = "leader" if rng.random() < LEADER_SHARE else "follower"
        parameters = {"frozen_s": milli(rng.uniform(0.05, 0.5)), "running_s": milli(rng.uniform(0.05, 0.3))}
        return Draft(milli(rng.uniform(*rng.choice(PAUSE_S))), (first,), parameters)

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        end = world.clock() + fault.duration_s
        blinks = 0
        was_paused = False
        while world.clock() < end:
            await world.system.pause(nodes)
            was_paused = was_paused or await evidence.all_are("paused", world, nodes)
            await world.sleep(fault.parameters["frozen_s"])
            await world.system.resume(nodes)
            await world.sleep(fault.parameters["running_s"])
            blinks += 1
        return Injection(nodes, detail=f"{blinks} times", at_s=world.clock(), was_felt=was_paused)

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return injection.was_felt

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.system.resume(injection.nodes)
