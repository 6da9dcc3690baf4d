"""Operators carry out events, which are commands of the testbed such as ``kill leader``.

``ClusterOperator`` acts on the dkv cluster of a run directory, and ``SystemOperator`` on the ``Target`` of any system.
Their methods block until the command has finished, as the commands of ``dkv-harness`` do.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from dkv_harness.cluster import links, membership, moves, partitions, selectors
from dkv_harness.cluster.cluster import ELECTION_S, POLL_S, READY_S, Cluster
from dkv_harness.cluster.control import ask
from dkv_harness.cluster.survey import Survey, electing
from dkv_harness.disk import mounts
from dkv_harness.errors import HarnessError, Refused, Undecided
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.target import Target
from dkv_harness.faults.world import View
from dkv_harness.system import Ability, Link, Shape
from dkv_harness.systems import network_kernel, relay
from dkv_harness.systems.supervised import Supervised

NETWORK_VERBS = ("isolate", "partition", "cut", "slow")
MEMBER_VERBS = ("add", "leave", "remove", "transfer")


def prepare_network(events: Sequence[Event], command: Sequence[str]) -> bool:
    """Set up the kernel's network if these events need it and it is available, and return whether the nodes use it.

    Unless this process is already in the testbed's network namespace, it is replaced by ``command`` running in a new
    one. So ``command`` must be this process's own command line.
    """
    if not any(event.verb in NETWORK_VERBS for event in events) or network_kernel.available() or relay.available():
        return False
    if not network_kernel.is_inside():
        network_kernel.enter_namespace(command)
    return True


def uses_fuse(events: Sequence[Event]) -> bool:
    """Whether nodes will keep their data on the testbed's FUSE disks for these events."""
    return any(event.verb == "slow-disk" for event in events) and mounts.available() is None


class Operator(Protocol):
    """What ``EventDriver`` needs of a cluster."""

    def lacks(self, event: Event) -> str:
        """Return the reason why this cluster does not support the event, or "" if it does."""
        ...

    def carry_out(self, event: Event) -> list[str]:
        """Run the event's command to its end, and return the sentences that report it. Raises HarnessError."""
        ...

    def wait_for_election(self) -> None:
        """Return when no election is under way, or after ``ELECTION_S``."""
        ...

    def restore(self) -> None:
        """Undo all pauses, cut links and slowdowns. Stopped nodes stay stopped."""
        ...


def _with_groups(change: Callable[..., list[str]]) -> Callable[..., list[str]]:
    return lambda cluster, *words: change(cluster, *words) + moves.after_change(cluster)


VERBS: Mapping[str, Callable[..., list[str]]] = {
    "kill": lambda cluster, selector: cluster.kill(selector, int(signal.SIGKILL)),
    "stop": Cluster.stop,
    "start": Cluster.start,
    "restart": Cluster.restart,
    "roll": Cluster.restart_in_turn,
    "pause": Cluster.pause,
    "resume": Cluster.resume,
    "add": _with_groups(membership.add),
    "leave": _with_groups(membership.leave),
    "remove": _with_groups(membership.remove),
    "transfer": lambda cluster, name=None: membership.transfer(cluster, name),
    "isolate": partitions.isolate,
    "partition": partitions.partition,
    "cut": partitions.cut,
    "slow": lambda cluster, *words: partitions.slow(cluster, words[:-1], words[-1]),
    "slow-disk": partitions.slow_disk,
    "throttle": partitions.throttle,
    "heal": lambda cluster, *ends: partitions.mend(cluster, *ends) if ends else partitions.heal(cluster),
}
"""The function that implements each command of ``dkv-harness``. It takes the cluster and the command's arguments."""


class ClusterOperator:
    """The operator of a dkv cluster in a run directory. It runs the same code as the commands of ``dkv-harness``."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def lacks(self, event: Event) -> str:
        roster = self._cluster.run_dir.load()
        has_ports = roster is not None and all(node.fault for node in roster.nodes)
        needs_ports = event.verb in (*NETWORK_VERBS, "slow-disk")
        return "the nodes were started without fault ports" if needs_ports and not has_ports else ""

    def carry_out(self, event: Event) -> list[str]:
        return VERBS[event.verb](self._cluster, *event.words)

    def wait_for_election(self) -> None:
        def is_settled(survey: Survey) -> bool:
            return not any(map(electing, (survey, *survey.groups.values())))

        with suppress(HarnessError):
            self._cluster.wait(is_settled, ELECTION_S, "the election")

    def restore(self) -> None:
        with suppress(HarnessError):  # Raised if no node is paused, or the cluster is gone.
            self._cluster.resume("all")
        # Raised if no node runs or has a fault port, in which case there is nothing to heal.
        with suppress(HarnessError):
            partitions.heal(self._cluster)


class SystemOperator:
    """The operator of any started ``Target``. It injects faults by the same mechanisms as ``chaos``.

    ``wait`` runs a coroutine in the target's event loop and returns its result. From another thread that is ``lambda
    work: asyncio.run_coroutine_threadsafe(work, loop).result()``.
    """

    _OWNER = 0
    """The fault number under which ``Links`` keeps the cuts and delays of all events."""

    def __init__(self, target: Target, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        assert isinstance(target.system, Supervised), "only the nodes of a supervisor can be throttled"
        self._target, self._system, self._run_dir, self._wait = target, target.system, target.system.run_dir, wait
        self._name, self._abilities = target.system.name, target.system.abilities
        self._world, self._rng = target.world(time.monotonic), random.Random()

    def lacks(self, event: Event) -> str:
        target, name = self._target, self._name
        if event.verb in MEMBER_VERBS:
            return "" if target.members else f"the adapter of {name} cannot change members or leaders"
        if event.verb in NETWORK_VERBS:
            needed = Ability.SHAPE if event.verb == "slow" else Ability.CUT
            return "" if target.network and needed in self._abilities else f"{name}'s links cannot be reached here"
        if event.verb == "slow-disk":
            return "" if target.disks or target.hooks else f"{name}'s data are not on the testbed's FUSE disks"
        return "" if Ability.PROCESS in self._abilities else f"the adapter of {name} allows no signals"

    def carry_out(self, event: Event) -> list[str]:
        sentence: str = self._wait(self._carry_out(event.verb, event.words))
        return [sentence]

    def wait_for_election(self) -> None:
        self._wait(self._elected())

    def restore(self) -> None:
        with suppress(HarnessError):  # Raised if the cluster is gone.
            self._wait(self._system.resume(self._system.nodes))
            self._wait(self._heal())

    async def _carry_out(self, verb: str, words: Sequence[str]) -> str:
        if verb == "heal" and not words:
            await self._heal()
            return "every fault is taken back"
        if verb in (*NETWORK_VERBS, "heal"):
            return await self._change_links(verb, words)
        if verb == "add":
            return f"added {await self._world.changes.add()}"
        if verb == "transfer":
            await self._world.changes.transfer(words[0] if words else None)
            return f"{(await self._elected()).leader} leads"
        names = await self._select(words[0], {"start": "dead", "resume": "paused"}.get(verb, "running"))
        if verb == "roll":
            for name in names:
                await self._act("restart", [name], "")
        else:
            await self._act(verb, names, words[-1])
        return f"{verb} {','.join(names)}"

    async def _act(self, verb: str, names: Sequence[str], amount: str) -> None:
        system, world = self._system, self._world
        signals = {"kill": system.kill, "stop": system.terminate, "pause": system.pause, "resume": system.resume}
        if verb in signals:
            await signals[verb](names)
        elif verb in ("start", "restart"):
            if verb == "restart":
                await system.terminate(names)
            await world.launch(names)
            await self._wait_ready(names)
        elif verb == "throttle":
            await self._throttle(names, partitions.parse_share(amount))
        elif verb == "slow-disk":
            for name in names:
                await world.require_disk(name, {"fsync_delay_s": partitions.parse_duration(amount)})
        elif len(names) > 1:
            raise Refused(f"one node at a time can {verb}: {', '.join(names)} were selected")
        else:
            await (world.changes.leave if verb == "leave" else world.changes.remove)(names[0])

    async def _change_links(self, verb: str, words: Sequence[str]) -> str:
        state, nodes = self._world.links, self._system.nodes
        ends = words[0].split("/") if verb == "partition" else words[:-1] if verb == "slow" else words
        sides = [await self._select(end, "running") for end in ends]
        cuts, shapes = state.silent, state.shaped()
        if verb in ("cut", "heal"):
            directed: set[Link] = {(a, b) for a in sides[0] for b in sides[1] if a != b}
            cuts = cuts | directed if verb == "cut" else cuts - directed
            shapes = {link: shape for link, shape in shapes.items() if verb == "cut" or link not in directed}
        elif verb == "slow":
            slowed = links.both_ways(sides[0], sides[1] if sides[1:] else nodes)
            shapes |= dict.fromkeys(slowed, Shape(delay_s=partitions.parse_duration(words[-1])))
        elif verb == "isolate":
            cuts |= links.around(sides[0], nodes)
        else:
            cuts = links.between(sides if sides[1:] else [*sides, [name for name in nodes if name not in sides[0]]])
        if cuts != state.silent:
            await state.cut(self._OWNER, cuts)
        if shapes != state.shaped():
            await state.shape(self._OWNER, shapes)
        return f"{verb} {' '.join(map(','.join, sides))}"

    async def _heal(self) -> None:
        target, nodes = self._target, self._system.nodes
        await self._throttle(nodes, 1)
        await self._world.links.heal()
        if target.disks is not None:
            await target.disks.heal_disks()
        if target.hooks is not None:
            for name in nodes:
                await self._world.tell(name, target.hooks.heal)

    async def _throttle(self, names: Sequence[str], share: float) -> None:
        await asyncio.to_thread(ask, self._run_dir, "throttle", names=list(names), share=share)

    async def _select(self, selector: str, process: str) -> list[str]:
        """Return the nodes that a selector, such as ``n1,n2`` or ``follower``, matches.

        A role is filled only from the nodes whose process is in the state ``process``.
        """
        view = await (self._elected() if selectors.asks_who_leads(selector, self._system.nodes) else self._view())
        able = [name for name, sample in view.samples.items() if sample.process == process]
        return selectors.select(selector, view.nodes, view.leader or None, self._rng, able, view.group_leaders or None)

    async def _view(self) -> View:
        samples = {sample.node: sample for sample in await self._target.system.observe()}
        return View(tuple(samples), samples)

    async def _elected(self) -> View:
        """Poll until there is a leader, and return that view. Give up if no majority runs, or after ``ELECTION_S``."""
        until_s = time.monotonic() + ELECTION_S
        while True:
            view = await self._view()
            if view.leader or not _has_majority(view) or time.monotonic() > until_s:
                return view
            await asyncio.sleep(POLL_S)

    async def _wait_ready(self, names: Sequence[str]) -> None:
        until_s = time.monotonic() + max(READY_S, self._target.recovery_s or 0)
        while True:
            view = await self._view()
            if all(view.samples[name].role not in ("", "candidate") for name in names):
                return
            if dead := [name for name in names if view.samples[name].process == "dead"]:
                raise Refused(f"{', '.join(dead)} ended while it started; the logs are in {self._run_dir.path}")
            if not _has_majority(view) or time.monotonic() > until_s:
                raise Undecided(f"{', '.join(names)} started, and does not follow a leader")
            await asyncio.sleep(POLL_S)


def _has_majority(view: View) -> bool:
    return sum(sample.process == "running" for sample in view.samples.values()) > len(view.nodes) // 2
