"""What a fault acts upon: the system, its links, its nodes' fault hooks, its members, and how it was last seen."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any, Protocol

from dkv.slots import HOME
from dkv_harness.cluster.damage import Aim
from dkv_harness.cluster.shards import Table
from dkv_harness.disk.operations import Faults, Loss
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.faults.damaged import Damaged
from dkv_harness.faults.links import Links
from dkv_harness.history.records import NodeSample
from dkv_harness.system import CLIENTS, Link, Members, System

if TYPE_CHECKING:
    import random


# Roles → names, at the moment when a fault is injected.
#
# Pure: (roles, view, taken, rng) → names. A role that nobody free holds just now (no leader is known, it is claimed
# by another fault) falls to any free node, so that a plan does the same amount of harm in every run of it.

GROUP_LEADER = "group-leader"
"""The role of a node that leads any group but the first."""


@dataclass(frozen=True, slots=True)
class View:
    """How the cluster was last seen. ``leader``: of the highest term that anybody tells of; "" if none."""

    nodes: tuple[str, ...] = ()
    samples: Mapping[str, NodeSample] = field(default_factory=dict)
    at_s: float = -1.0

    @property
    def leader(self) -> str:
        led = [(sample.term, name) for name, sample in self.samples.items() if sample.role == "leader"]
        return max(led)[1] if led else ""

    @property
    def group_leaders(self) -> dict[int, str]:
        """The leader of the highest term in each group that has one."""
        replicas = ((name, replica) for name, sample in self.samples.items() for replica in sample.replicas)
        led = sorted((replica.term, replica.group, name) for name, replica in replicas if replica.role == "leader")
        return {group: name for _, group, name in led}

    @property
    def answering(self) -> list[str]:
        return [name for name, sample in self.samples.items() if sample.role]

    @property
    def term(self) -> int:
        return max((sample.term for sample in self.samples.values()), default=0)

    @property
    def commit(self) -> int:
        return max((sample.commit for sample in self.samples.values()), default=0)


def resolve(roles: Sequence[str], view: View, taken: Collection[str], rng: random.Random) -> tuple[str, ...]:
    """A node for each role that can be filled, each once, in the order of the roles; "all": every free node."""
    free = [name for name in view.nodes if name not in taken]
    if "all" in roles:
        return tuple(free)
    chosen: list[str] = []
    for role in roles:
        able = [name for name in free if name not in chosen]
        if not able:
            break
        chosen.append(_pick(role, able, view, rng))
    return tuple(chosen)


def _pick(role: str, able: Sequence[str], view: View, rng: random.Random) -> str:
    wanted = {
        "leader": [name for name in able if name == view.leader],
        "follower": [name for name in able if name != view.leader],
        GROUP_LEADER: [name for group, name in sorted(view.group_leaders.items()) if group != HOME and name in able],
    }.get(role, [name for name in able if name == role])
    return rng.choice(wanted or list(able))


SEEN_S = 3.0
"""For an observation newer than a fault: the observer looks twice a second, a paused node holds it up for one."""
ANSWER_S = 15.0
"""For a node that was started to answer at its fault port: a second of processor time, on a busy machine."""
POLL_S = 0.05


class Clocks(Protocol):
    """The nodes' clocks, in the words of the fault port. Each call replaces what the node was told before."""

    async def clock(self, name: str, state: Mapping[str, Any]) -> None: ...

    async def state(self, name: str) -> Mapping[str, Any]:
        """What the node has taken of what it was told."""
        ...

    async def heal(self, name: str) -> None: ...


class FaultHooks(Clocks, Protocol):
    """The nodes' fault ports, whose ``state`` also has the ``hits`` of points. A silent one raises HarnessError."""

    async def disk(self, name: str, state: Mapping[str, Any]) -> None: ...

    async def points(self, name: str, kill_at: Mapping[str, int]) -> None: ...


class Disks(Protocol):
    """The testbed's own file systems under the nodes. They outlive a node's process, and need no hook in it."""

    writeback_s: float
    """Unflushed changes of this age survive a power loss. It is infinite where time makes nothing durable."""

    async def set_disk(self, name: str, faults: Faults) -> None:
        """Exactly these faults from now on."""
        ...

    async def disk_effects(self, name: str) -> int:
        """How many operations the present faults have refused or delayed."""
        ...

    async def cut_power(self, names: Sequence[str], tearing: random.Random | None) -> Mapping[str, Loss]:
        """Kill these nodes at once, and undo what they have not flushed. With ``tearing`` a part of it stays."""
        ...

    async def flush_disks(self) -> None:
        """All that the nodes have written so far becomes durable."""
        ...

    async def heal_disks(self) -> None: ...


class Sharding(Protocol):
    """``at`` is the node that is asked. A change raises Refused if nothing was done, and else Undecided."""

    async def table(self, at: str) -> Table | None: ...

    async def move(self, at: str, order: Mapping[str, Any]) -> None:
        """Returns when it is done. ``order`` is the body of ``POST /v1/shards/moves``."""
        ...

    async def set_groups(self, at: str, groups: int) -> None: ...


class DataFiles(Protocol):
    """The nodes' data directories."""

    checks_files: bool
    """Whether a node reads all its files when it starts, so that one that serves again is whole."""

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        """Damage a file of a node that does not run, and say how. Raises Refused unless a file has changed."""
        ...

    async def replace_if_refusing(self, name: str) -> bool:
        """Do what an operator would, if this node has ended over its damage and cannot mend itself. Whether it had."""
        ...


class Kernel(Protocol):
    """What the kernel's network can do beyond ``system.Network``."""

    async def dropped(self, links: Iterable[Link]) -> Mapping[Link, int]:
        """How many packets the cuts of each link have dropped so far."""
        ...

    async def reset(self, name: str, *, of_clients: bool) -> int:
        """Reset the node's TCP connections with clients, or else with the other nodes. Returns how many there were."""
        ...


Effects = Mapping[str, Mapping[str, float]]
"""``n1>n2`` → the ``count`` of packets or messages that faults have hit, and the ``life`` of the sender."""
HELD = "send held"
"""A hook's name for what a cut does to a message."""

ReadAt = Callable[[Sequence[str]], Awaitable[None]]
"""Sends these nodes reads that the history records, and returns when they are under way."""


Press = Callable[[str, int, int], Coroutine[Any, Any, None]]
"""Sends a node so many writes of so many bytes, of which no history tells."""


async def _read_nothing(_: Sequence[str]) -> None:
    return None


async def _look_away() -> None:
    return None


async def _press_nobody(_: str, __: int, ___: int) -> None:
    return None


@dataclass
class World:
    """``view`` is kept by whoever observes; ``look`` has them observe just now.

    ``claims``: node → the fault that has it for itself. ``lives``: how many processes a node has had beside its first.
    ``leaving``: who was asked to go and has not been seen to: that may have been done, or be done yet.
    """

    system: System
    links: Links
    hooks: FaultHooks | None = None
    members: Members | None = None
    clock: Callable[[], float] = field(default=lambda: asyncio.get_running_loop().time())
    view: View = field(default_factory=View)
    read_at: ReadAt = _read_nothing
    look: Callable[[], Awaitable[object]] = _look_away
    press: Press = _press_nobody
    claims: dict[str, int] = field(default_factory=dict)
    lives: Counter[str] = field(default_factory=Counter)
    leaving: set[str] = field(default_factory=set)
    members_changed_s: float = -inf
    """When the last fault ended that changed the voters, or tried to."""
    shards: Sharding | None = None
    busy_keys: Callable[[], Sequence[str]] = tuple
    """The keys of the store that clients used last."""
    files: DataFiles | None = None
    damaged: Damaged = field(default_factory=Damaged)
    disks: Disks | None = None
    """Where there are such, faults of disks and power use them in place of the hooks."""
    clocks: Clocks | None = None
    """Of nodes without hooks."""
    packet_effects: Callable[[Link], int] | None = None
    """Where links are shaped from outside: how many packets of a link were late, lost or doubled so far."""
    kernel: Kernel | None = None

    async def seen_since(self, time_s: float) -> View:
        """A view that was begun after ``time_s``, or the newest there is after SEEN_S."""
        give_up = self.clock() + SEEN_S
        while self.view.at_s < time_s and self.clock() < give_up:
            await self.sleep(POLL_S)
        return self.view

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def dead(self, names: Sequence[str]) -> tuple[str, ...]:
        """Those that have no process now."""
        samples = {sample.node: sample for sample in await self.system.observe()}
        return tuple(name for name in names if name in samples and samples[name].process == "dead")

    async def silent(self, links: Sequence[Link]) -> bool | None:
        """Whether nothing gets over these links, by the network's own trial or word. None: nobody knows, or some are
        open again, whose end was just started and is being told."""
        if self.links.network is None or not links:
            return None
        known = {passed for passed in (await self.links.network.passes(links)).values() if passed is not None}
        return not known.pop() if len(known) == 1 else None

    async def effects(self, links: Collection[Link], *, of_cuts: bool = False) -> Effects:
        """What the shapes of these links, or else their cuts, have done so far. A sender that is silent is left out."""
        if of_cuts and self.kernel is not None:
            return {f"{a}>{b}": {"count": n, "life": 0} for (a, b), n in (await self.kernel.dropped(links)).items()}
        if not of_cuts and self.packet_effects is not None and self._are_relayed(links):
            return {f"{a}>{b}": {"count": self.packet_effects((a, b)), "life": 0} for a, b in links}
        states = await self._states({source for source, _ in links})
        return {
            f"{a}>{b}": {"count": _sent(states[a].get("effects", {}).get(b, {}), of_cuts), "life": self.lives[a]}
            for a, b in links
            if a in states
        }

    async def has_hit(self, links: Collection[Link], before: Effects, *, of_cuts: bool = False) -> bool | None:
        """Whether anything on these links was hit since ``before``. None if a sender's count is missing or was lost."""
        now = await self.effects(links, of_cuts=of_cuts)
        compared = 0
        for link, counted in now.items():
            former = before.get(link)
            if former is not None and former["life"] == counted["life"]:
                compared += 1
                if counted["count"] > former["count"]:
                    return True
            elif former is not None and counted["count"] > 0:  # A new process has counted from 0.
                return True
        return False if compared == len(links) else None

    def _are_relayed(self, links: Iterable[Link]) -> bool:
        """A node's hook shapes only what the node sends to other nodes."""
        return self.packet_effects is not None and (self.hooks is None or any(CLIENTS in link for link in links))

    async def _states(self, names: Collection[str]) -> dict[str, Mapping[str, Any]]:
        """Of those that answer."""
        states: dict[str, Mapping[str, Any]] = {}
        for name in sorted(names):
            try:
                states[name] = await self.ports.state(name)
            except HarnessError:
                continue
        return states

    async def launch(self, names: Sequence[str]) -> None:
        """Start processes; when they hear again, tell them what their links do (a new process knows nothing)."""
        if not names:
            return
        self.lives.update(names)
        await self.system.launch(names)
        if self.hooks is not None and (self.links.cuts or self.links.shapes):
            await self._wait_answers(names)
            await self.links.tell_again()

    @property
    def ports(self) -> FaultHooks:
        """The nodes' fault hooks, for a fault that needs them."""
        assert self.hooks is not None, "a fault was planned for a system without fault ports"
        return self.hooks

    @property
    def node_clocks(self) -> Clocks:
        """For a fault that sets them."""
        return self.clocks or self.ports

    @property
    def changes(self) -> Members:
        """The members, for a fault that needs to change them."""
        assert self.members is not None, "a fault was planned for a system whose members cannot be changed"
        return self.members

    @property
    def sharding(self) -> Sharding:
        """The groups, for a fault that moves something between them."""
        assert self.shards is not None, "a fault was planned for a system that cannot be sharded"
        return self.shards

    @property
    def data_files(self) -> DataFiles:
        """The data directories, for a fault that damages them."""
        assert self.files is not None, "a fault was planned for a system whose files are not known"
        return self.files

    async def tend_damaged(self) -> None:
        """After a look: note who is mended, and replace who refuses to start, but only while the others serve."""
        view = self.view
        self.damaged.see(view.samples, view.at_s)
        if not any(sample.role in ("leader", "member") for sample in view.samples.values()):
            return
        for name in sorted(self.damaged.hit.intersection(view.nodes) - self.claims.keys()):
            if view.samples[name].process == "dead":
                with suppress(HarnessError):  # the supervisor is busy; the next look is soon
                    if await self.data_files.replace_if_refusing(name):
                        self.lives[name] += 1
                        self.damaged.note(name, "replaced it", self.clock(), view.samples.values())

    async def require_disk(self, name: str, state: Mapping[str, Any]) -> None:
        """Give a node's disk these faults, in the words of the fault port. Raises Refused."""
        if self.disks is None:
            await self.require(name, lambda n: self.ports.disk(n, state))
        else:  # Such a disk always knows what is unflushed, and is told of tearing when the power fails.
            await self.disks.set_disk(name, Faults(**{key: state[key] for key in state.keys() - {"volatile", "torn"}}))

    async def require(self, name: str, told: Callable[[str], Awaitable[None]]) -> None:
        """As ``tell``, of a node that must be there: it may be just starting. Raises Refused if it has no process."""
        if not await self.tell(name, told):
            raise Refused(f"{name} is not running, so the fault cannot be injected")

    async def tell(self, name: str, told: Callable[[str], Awaitable[None]]) -> bool:
        """``told(name)`` until the node takes it: one with a slow disk answers late. False if its process is dead."""
        give_up = self.clock() + ANSWER_S
        while True:
            try:
                await told(name)
                return True
            except HarnessError:
                if await self.dead([name]):
                    return False
                if self.clock() > give_up:
                    raise
            await self.sleep(POLL_S)

    async def _wait_answers(self, names: Sequence[str]) -> None:
        give_up = self.clock() + ANSWER_S
        for name in names:
            while self.clock() < give_up:
                try:
                    await self.ports.state(name)
                    break
                except HarnessError:
                    await asyncio.sleep(POLL_S)

    async def heal_all(self) -> None:
        """After the last fault: links, hooks, paused and dead processes, whatever state the faults left.

        A fault that was broken off may have told a node to pause or to end, and the node may still look well. So all
        are resumed and all are started, which does nothing to those that need neither.
        """
        await self.links.heal()
        if self.disks is not None:
            await self.disks.heal_disks()
        samples = await self.system.observe()
        living = [sample.node for sample in samples if sample.process != "dead"]
        await self.system.resume(living)
        if (told := self.clocks or self.hooks) is not None:
            for name in [sample.node for sample in samples] if self.clocks else living:
                with suppress(HarnessError):  # It ended meanwhile, and what it was told went with it.
                    await told.heal(name)
        await self.launch([sample.node for sample in samples])
        self.claims.clear()


def _sent(effects: Mapping[str, int], of_cuts: bool) -> int:
    """``effects`` are a hook's counts for one peer, such as ``send lost``."""
    return sum(n for effect, n in effects.items() if effect.startswith("send ") and (effect == HELD) == of_cuts)
