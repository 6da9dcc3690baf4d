"""``dkv-harness doctor``: tries every kind of fault on a small real cluster, and reports which work on this machine.

Each kind gets one of three results:

- *Works*: it was injected by the preferred mechanism, and had an effect.
- *Substitute*: the kernel's packet filter is unavailable, so links were cut by a hook in dkv's own transport.
- *Not available*, with a reason.

The kinds that end a process are tried together, each on its own node, to save restarts. The cluster may lose its
majority as a result, which does not matter here. The last faults are not healed, because the cluster is thrown away.
"""

import asyncio
import random
import socket
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.configuration import ports
from dkv_harness.cluster.definitions.simple_faults import Part
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.target import Target
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.fault import ClusterShape, Family, Fault, Injection
from dkv_harness.faults.injectors import faketime
from dkv_harness.faults.injectors.network_kernel import KernelNetwork, inside
from dkv_harness.faults.kinds.shaping import Shaping
from dkv_harness.faults.kinds.slow import FromDefinition
from dkv_harness.faults.world import World
from dkv_harness.interfaces import CLIENTS, Link, Shape
from dkv_harness.runtime.awake_clock import AwakeClock
from dkv_harness.workloads.large_writes import press

NODES = 3
POLL_INTERVAL_S = 0.1
READY_S = 20.0
"""The timeout for all nodes to serve again after their restart."""
EFFECT_S = 15.0
EFFECT_POLL_S = 0.1
"""The interval at which ``doctor`` checks whether a fault has taken effect. EFFECT_S is the timeout for that.

A fault takes effect only when the node sends a message, writes to disk or reaches a crash point. On a busy machine,
that may not happen until after an election.
"""
LASTS_S = 0.1
"""The planned duration of every fault that ``doctor`` tries. It matters only for faults that act repeatedly."""
RELAY_DELAY_S = 0.001
BELOW_TABLE = (Family.CLIENTS, Family.RESETS)
"""The families of faults that are tried by ``examine_relay`` and ``examine_reset``, and not by ``Doctor``.

Their results are printed below the main table. The command does not fail if a machine cannot inject them.
"""

CUTS = tuple(name for name, kind in KINDS.items() if kind.family is Family.PARTITION)
GENTLE = tuple(
    name
    for name, kind in KINDS.items()
    if kind.family in (Family.LINKS, Family.CLOCK, Family.PAUSE)
    or name in ("some-messages", "disk-full", "slow-fsync", "transfer")
)
"""The kinds of faults that do not terminate a process. ``doctor`` tries them one after the other."""
DEADLY = (("io-error",), ("kill", "power-loss"), ("torn-write", "kill-at-fsync", "kill-at-point"))
"""The kinds of faults that terminate a process, grouped into rounds.

The faults of one round are tried at the same time, each on a different node. ``io-error`` has a round to itself,
because a node encounters a disk error only while the other nodes accept writes.
"""
QUICK = {
    "volatile_s": 0.1,
    "voting_s": 0.1,
    "frozen_s": 0.05,
    "running_s": 0.05,
    "fsync_delay_s": 0.01,
    "point": "send.before",
    "kill_at": 1,
}
"""The fault parameters that ``doctor`` uses in place of random ones, so that each trial is fast.

They are the shortest times that still show an effect, and a crash point that every node reaches at once.
"""
TRIED_AS = {
    Part.LINK: "delay",
    Part.DISK: "slow-fsync",
    Part.CPU: "pause",
    Part.MONOTONIC: "clock-jump",
    Part.WALL: "wall-jump",
}
"""For each thing that a fault can affect (a link, a disk, a clock and so on), the simple fault that ``doctor`` tries.

If that fault works, the mechanism for injecting faults into that thing works.
"""
PARTS = {
    "partition-ring": ("partition-bridge",),
    "kill-follower": ("kill",),
    "kill-leader": ("kill",),
    "restart-all": ("stop",),
    "slow-election": ("kill", "delay"),
    "leader-hunt": ("kill", "delay"),
    "power-loss-slow-disks": ("power-loss", "slow-fsync"),
    "lost-answers": ("kill-at-point",),
    "kill-at-install": ("kill-at-point", "isolate-follower"),
    "replace": ("kill", "remove", "add"),
    "split-change": ("partition-halves", "delay", "remove"),
    "figure-eight": ("isolate-leader", "delay", "kill"),
    "overtaken": ("isolate-leader", "delay"),
    "late-entries": ("some-messages",),
    "late-answers": ("partition-halves", "some-messages", "transfer"),
    "second-life": ("kill", "some-messages"),
    "split-vote": ("kill", "some-messages"),
    "thin-majority": ("loss", "some-messages", "kill"),
    "lone-witness": ("loss", "kill"),
    **{name: (TRIED_AS[kind.definition.part],) for name, kind in KINDS.items() if isinstance(kind, FromDefinition)},
    "slow-remove": ("delay", "remove"),
    **dict.fromkeys(("move-slots", "move-leader", "add-group"), ("transfer",)),
    "move-replica": ("add", "remove"),
    "kill-group-leader": ("kill",),
    "pause-group-leader": ("pause",),
    "isolate-group-leader": ("isolate-leader",),
    "kill-in-move": ("kill", "transfer"),
    **dict.fromkeys(("zero-block", "cut-file", "lose-file", "damaged-election"), ("flip-bit",)),
    "purge": ("partition-minority-leader", "remove"),
}
"""Maps each composite kind of fault to the simpler kinds that use the same injection mechanisms.

``doctor`` does not try a composite kind. It derives the result from the results of the simpler kinds.
"""


class State(StrEnum):
    """Whether a kind of fault can be injected on this machine."""

    WORKS = "works"
    SUBSTITUTE = "substitute"
    NOT_AVAILABLE = "not available"


@dataclass(frozen=True, slots=True)
class Finding:
    """Whether one kind of fault can be injected here. ``by`` names the mechanism, such as signals or the kernel."""

    kind: str
    family: str
    state: State
    by: str
    why: str = ""


BY = {
    Family.KILL: "signals",
    Family.PAUSE: "signals",
    Family.LINKS: "transport hook",
    Family.MESSAGES: "transport hook",
    Family.CLOCK: "node's clock",
    Family.DISK: "node's disk layer",
    Family.POWER: "disk layer, SIGKILL",
    Family.POINTS: "node's points",
    Family.MEMBERS: "nodes' API",
    Family.CORRUPTION: "nodes' files",
}


class Doctor:
    """Tries each kind of fault on a small cluster, to find out which ones work on this machine.

    ``kernel_reason`` says why network faults cannot be injected through the kernel, and is "" if they can.
    """

    def __init__(self, target: Target, kernel_reason: str, say: Callable[[str], None]) -> None:
        self._target = target
        self._kernel_reason = kernel_reason
        self._say = say
        self._rng = random.Random(0)
        self._numbers = iter(range(1, 1000))
        self._world: World | None = None

    async def examine(self) -> list[Finding]:
        """Start a cluster, try the faults, and return a ``Finding`` for each kind, in the order of the fault catalog.

        The families in ``BELOW_TABLE`` are left out. Raises HarnessError if the cluster does not start.
        """
        self._say("starting a small cluster")
        await self._target.system.start()
        try:
            found: dict[str, Finding] = {}
            async with asyncio.TaskGroup() as group:
                world = self._target.world(AwakeClock(asyncio.get_running_loop().time))
                polling = group.create_task(self._poll(world))
                await world.seen_since(0.0)
                for finding in await self._findings(world):
                    found[finding.kind] = finding
                polling.cancel()
            return [found[name] for name, kind in KINDS.items() if kind.family not in BELOW_TABLE]
        finally:
            await self._target.system.stop()

    async def _findings(self, world: World) -> list[Finding]:
        n1, n2, n3 = world.survey.names
        self._say("cutting links")
        found = await asyncio.gather(*(self._try(world, kind, (n1, n2)) for kind in CUTS if kind not in PARTS))
        for kind in GENTLE:
            self._say(f"trying {kind}")
            found.append(await self._try(world, kind, (n3 if n3 != world.survey.claimant else n2,)))
        for kinds in DEADLY:
            self._say(f"trying {', '.join(kinds)}")
            pairs = zip(kinds, (n1, n2, n3), strict=False)
            found += await asyncio.gather(*(self._try(world, kind, (node,)) for kind, node in pairs))
            await self._wait_ports(world)
        await self._wait_ready(world)
        # A node is added, damaged and removed, and n3 leaves. The two remaining nodes are enough for the last faults.
        self._say("changing the members")
        found.append(await self._try(world, "add", (), heal=False))
        await world.seen_since(world.clock())
        found.append(await self._try(world, "flip-bit", (world.system.nodes[-1],), heal=False))
        found.append(await self._try(world, "remove", (world.system.nodes[-1],), heal=False))
        found.append(await self._try(world, "leave", (n3,), heal=False))
        self._say("stopping everything")
        found.append(await self._try(world, "stop", (n2,), heal=False))
        found.append(await self._try(world, "kill-all", world.system.nodes, heal=False))
        return found + [self._composed(kind, found) for kind in PARTS]

    def _composed(self, kind: str, found: Sequence[Finding]) -> Finding:
        parts = [finding for finding in found if finding.kind in PARTS[kind]]
        worst = max(parts, key=lambda part: list(State).index(part.state))
        as_parts = f"as {', '.join(part.kind for part in parts)}"
        return Finding(kind, KINDS[kind].family, worst.state, worst.by, worst.why or as_parts)

    async def _try(self, world: World, name: str, nodes: Sequence[str], *, heal: bool = True) -> Finding:
        kind = KINDS[name]
        finding = Finding(name, kind.family, State.WORKS, self._by(kind.family))
        if not kind.needs <= self._target.system.abilities:
            return replace(finding, state=State.NOT_AVAILABLE, why="this system does not support it")
        draft = kind.draw(self._rng, ClusterShape(NODES))
        parameters: dict[str, Any] = {key: QUICK.get(key, value) for key, value in draft.parameters.items()}
        if isinstance(kind, Shaping):
            parameters["shape"] = kind.strongest()
        fault = Fault(number=next(self._numbers), kind=name, start_s=0.0, duration_s=LASTS_S, parameters=parameters)
        try:
            injection = await kind.inject(world, fault, tuple(nodes), self._rng)
            if kind.family is Family.PARTITION:
                fired = await world.silent(injection.links)
            else:
                fired = await self._wait_effect(world, fault, injection)
            if heal:
                await kind.heal(world, fault, injection)
        except (HarnessError, NotImplementedError) as error:
            return replace(finding, state=State.NOT_AVAILABLE, why=str(error) or "the network cannot do it")
        if fired is False:
            return replace(finding, state=State.NOT_AVAILABLE, why="it was done and had no effect")
        if kind.family is Family.PARTITION and self._kernel_reason:
            return replace(finding, state=State.SUBSTITUTE, why=self._kernel_reason)
        if kind.family in (Family.CLOCK, Family.DISK):
            return replace(finding, why="as the node reports")
        return replace(finding, why="" if fired else "done; its effect cannot be seen from outside")

    async def _wait_effect(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        """Wait up to EFFECT_S for the fault to have an effect. Return the last result of the fault's own check for
        that.

        A disk fault takes effect only when the node writes, so writes are sent meanwhile.
        """
        kind = KINDS[fault.kind]
        give_up = world.clock() + EFFECT_S
        while not (fired := await kind.probe(world, fault, injection)) and world.clock() < give_up:
            if kind.family is Family.DISK:
                await press(self._target.system.client, 1, 1)
            await world.sleep(EFFECT_POLL_S)
        return fired

    def _by(self, family: Family) -> str:
        if family is Family.PARTITION:
            return "transport hook" if self._kernel_reason else "kernel (nft)"
        return BY[family]

    async def _poll(self, world: World) -> None:
        while True:
            at_s = world.clock()
            world.survey = await self._target.system.survey()
            world.surveyed_s = at_s
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _wait_ports(self, world: World) -> None:
        """Wait until the fault port (the HTTP port for injecting faults) of every restarted node answers again."""
        if world.hooks is not None:
            for name in world.survey.names:
                await world.tell(name, world.hooks.heal)

    async def _wait_ready(self, world: World) -> None:
        give_up = world.clock() + READY_S
        while not world.survey.is_unanimous and world.clock() < give_up:
            await world.seen_since(world.clock())


def examine_fuse() -> Finding:
    """Check whether this machine can simulate power losses with the testbed's FUSE file system.

    That is needed only for systems without fault injection of their own. dkv has its own, so the result does not affect
    the exit code of ``doctor``.
    """
    reason = mounts.obstacle()
    return Finding("power-loss", Family.POWER, State.NOT_AVAILABLE if reason else State.WORKS, "FUSE", reason or "")


def examine_faketime() -> Finding:
    """Check whether libfaketime works on this machine. It is used to inject clock faults into systems other than dkv.

    The result does not affect the exit code of ``doctor``.
    """
    reason = faketime.obstacle()
    state = State.NOT_AVAILABLE if reason else State.WORKS
    return Finding("clock-jump", Family.CLOCK, state, "libfaketime", reason or "")


async def examine_relay(kernel: KernelNetwork | None, kernel_reason: str, kind: str, link: Link) -> Finding:
    """Check whether the packets of ``link`` can be delayed here. The result does not affect the exit code."""
    reason = kernel_reason
    if kernel is not None:
        try:
            await asyncio.to_thread(kernel.set_links, Broken(shapes={link: Shape(delay_s=RELAY_DELAY_S)}))
            reason = "" if await _passes(kernel, link) and kernel.effects(link) else "it had no effect"
        except HarnessError as error:
            reason = str(error)
    return Finding(kind, KINDS[kind].family, State.NOT_AVAILABLE if reason else State.WORKS, "a tun device", reason)


async def examine_reset(kernel: KernelNetwork | None, kernel_reason: str) -> Finding:
    """Check whether a TCP connection can be reset here. The result does not affect the exit code."""
    reason = kernel_reason
    if kernel is not None:
        await kernel.heal()
        server = inside(kernel.network("n1"), lambda: socket.create_server((kernel.addresses["n1"], 0)))
        try:
            with server, socket.create_connection(server.getsockname(), READY_S), server.accept()[0]:
                is_reset = await kernel.reset("n1", of_clients=True)
            reason = "" if is_reset else "ss closes no connection: the kernel lacks CONFIG_INET_DIAG_DESTROY"
        except (HarnessError, OSError) as error:
            reason = str(error)
    return Finding("reset-clients", Family.RESETS, State.NOT_AVAILABLE if reason else State.WORKS, "ss", reason)


async def _passes(kernel: KernelNetwork, link: Link) -> bool:
    if link[1] != CLIENTS:
        return bool((await asyncio.to_thread(kernel.passes, [link]))[link])
    try:  # The node's process has ended by now, so a refused connection shows that packets pass the link.
        await asyncio.wait_for(asyncio.open_connection(kernel.addresses[link[0]], ports.LOW.rest), READY_S)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def counted(findings: Iterable[Finding]) -> dict[State, int]:
    """Count the findings in each state."""
    states = [finding.state for finding in findings]
    return {state: states.count(state) for state in State}
