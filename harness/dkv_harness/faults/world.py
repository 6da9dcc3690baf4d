"""``World`` bundles everything that faults act on: the system under test, its links, fault hooks, disks and members.

A fault hook is code inside a dkv node that injects faults on request. It is controlled through the node's fault
injection port.

``World`` also holds the cluster's latest status (``Survey``), which ``resolve`` uses to turn a fault's roles into
nodes. The role "leader" means the node that claims to lead, even without a majority, because a leader that is cut off
is still a useful target.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Protocol

from dkv.slots import HOME
from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.faults.damaged import Damaged
from dkv_harness.faults.disk.operations import Loss
from dkv_harness.faults.links import Links
from dkv_harness.faults.node_settings import NodeSettings
from dkv_harness.interfaces import Link, Members, System
from dkv_harness.survey.shards import Table
from dkv_harness.survey.survey import Survey

if TYPE_CHECKING:
    import random


GROUP_LEADER = "group-leader"
"""The target role of a fault that selects the leader of a Raft group other than group 1, in a sharded cluster."""


def resolve(roles: Sequence[str], survey: Survey, taken: Collection[str], rng: random.Random) -> tuple[str, ...]:
    """Choose the nodes for a fault that is about to be injected: a different node for each of its target ``roles``.

    Nodes in ``taken`` are in use by other faults, and are never chosen. The role "all" selects every free node. If the
    free nodes run out, fewer nodes are returned. If no free node has the wanted role, for example because there is no
    leader, any free node is chosen instead. A plan thus injects the same number of faults in every run. The function is
    pure.
    """
    free = [name for name in survey.names if name not in taken]
    if "all" in roles:
        return tuple(free)
    chosen: list[str] = []
    for role in roles:
        able = [name for name in free if name not in chosen]
        if not able:
            break
        chosen.append(_pick(role, able, survey, rng))
    return tuple(chosen)


def _pick(role: str, able: Sequence[str], survey: Survey, rng: random.Random) -> str:
    wanted = {
        "leader": [name for name in able if name == survey.claimant],
        "follower": [name for name in able if name != survey.claimant],
        GROUP_LEADER: [
            name for group, name in sorted(survey.group_claimants.items()) if group != HOME and name in able
        ],
    }.get(role, [name for name in able if name == role])
    return rng.choice(wanted or list(able))


SEEN_S = 3.0
"""How long ``World.seen_since`` waits for a new poll of the cluster's status.

The observer polls up to four times a second, and a paused node delays a poll by one second.
"""
ANSWER_S = 15.0
"""The timeout for a starting node to answer on its fault injection port.

A node needs a second of CPU time to start, which takes much longer on a busy machine.
"""
POLL_S = 0.05


class Clocks(Protocol):
    """The interface for injecting faults into the nodes' clocks. Each call replaces a node's earlier clock settings.

    The settings have the format of a request to dkv's fault injection port.
    """

    async def clock(self, name: str, state: Mapping[str, Any]) -> None: ...

    async def state(self, name: str) -> Mapping[str, Any]:
        """Return the settings that are in effect at the node."""
        ...

    async def heal(self, name: str) -> None: ...


class FaultHooks(Clocks, Protocol):
    """The interface to the fault injection that is built into dkv's nodes (their *fault hooks*).

    A call raises HarnessError if the node's fault injection port does not answer. Besides the clock settings, ``state``
    returns ``hits``, the number of times that the node has reached each crash point.
    """

    async def points(self, name: str, kill_at: Mapping[str, int]) -> None: ...

    def watch_tears(self, name: str) -> Callable[[], bool]:
        """Start watching the node for a torn write, that is, a write that is only partly on disk.

        Return a function that reports whether, since this call, the node has hung in the flush of such a write.
        """
        ...


class Disks(Protocol):
    """The interface to the testbed's FUSE file systems, which hold the nodes' data and inject disk faults.

    They keep running when a node restarts, and need no fault injection support in the node.
    """

    writeback_s: float
    """The age in seconds at which an unflushed change survives a simulated power loss.

    It is infinite if only flushed changes survive.
    """

    async def disk_effects(self, name: str) -> int:
        """Return how many disk operations the current faults have refused or delayed."""
        ...

    async def cut_power(self, names: Sequence[str], tearing: random.Random | None) -> Mapping[str, Loss]:
        """Simulate a power loss: kill these nodes at the same moment, and undo their unflushed changes.

        If the random generator ``tearing`` is given, a random part of these changes survives.
        """
        ...

    async def flush_disks(self) -> None:
        """Make everything that the nodes have written so far durable."""
        ...

    async def heal_disks(self) -> None: ...


class Sharding(Protocol):
    """Reads and changes a cluster's sharding, through the node ``at``.

    A change that fails raises Refused if nothing was done, and Undecided otherwise.
    """

    async def table(self, at: str) -> Table | None: ...

    async def move(self, at: str, order: Mapping[str, Any]) -> None:
        """Make a move and wait until it is done. ``order`` is the body of ``POST /v1/shards/moves``."""
        ...

    async def set_groups(self, at: str, groups: int) -> None: ...


class DataFiles(Protocol):
    """Damages the files in the nodes' data directories, and replaces nodes that cannot recover."""

    checks_files: bool
    """Whether a node verifies all its files when it starts. If so, a damaged node that serves again has been
    repaired.
    """

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        """Damage a file of a stopped node, and return a description. Raises Refused unless a file has changed."""
        ...

    async def replace_if_refusing(self, name: str) -> bool:
        """If the node has exited because of irreparable damage, replace it as an operator would, and return True."""
        ...


class Kernel(Protocol):
    """The operations that the kernel's network offers in addition to those of ``interfaces.Network``."""

    async def dropped(self, links: Iterable[Link]) -> Mapping[Link, int]:
        """Return, for each link, the number of packets that were dropped so far because the link was cut."""
        ...

    async def reset(self, name: str, *, of_clients: bool) -> int:
        """Reset TCP connections of the node ``name``, and return how many were reset.

        If ``of_clients`` is true, these are its connections with clients, and otherwise those with the other nodes.
        """
        ...


ReadAt = Callable[[Sequence[str]], Awaitable[None]]
"""A function that sends reads to the given nodes, and returns once they are in flight. The history records them."""


Press = Callable[[str, int, int], Coroutine[Any, Any, None]]
"""A function ``(node, count, size_bytes)`` that sends writes to a node, without recording them in the history."""


async def _read_nothing(_: Sequence[str]) -> None:
    return None


async def _poll_nothing() -> None:
    return None


async def _press_nothing(_: str, __: int, ___: int) -> None:
    return None


@dataclass
class World:
    """The system under test, the means of injecting faults into it, and the state that its faults share.

    The observer keeps ``survey`` up to date, and ``poll`` makes it observe at once.

    - ``claims``: for each reserved node, the number of the fault that has reserved it.
    - ``lives``: for each node, how often it has been restarted.
    - ``leaving``: the nodes whose removal was requested but not confirmed. It may have happened, or may still happen.
      Faults avoid these nodes.
    - ``stayed``: the nodes that were in ``leaving``, but were still voters when the membership faults had ended. Faults
      hit them again, although a delayed request may still remove them.
    """

    system: System
    links: Links
    hooks: FaultHooks | None = None
    members: Members | None = None
    clock: Callable[[], float] = field(default=lambda: asyncio.get_running_loop().time())
    survey: Survey = field(default_factory=lambda: Survey(()))
    surveyed_s: float = -1.0
    """The start time of the poll that produced the cluster status in ``survey``."""
    read_at: ReadAt = _read_nothing
    poll: Callable[[], Awaitable[object]] = _poll_nothing
    press: Press = _press_nothing
    claims: dict[str, int] = field(default_factory=dict)
    lives: Counter[str] = field(default_factory=Counter)
    leaving: set[str] = field(default_factory=set)
    stayed: set[str] = field(default_factory=set)
    members_changed_s: float = -inf
    """The time at which the most recent membership fault ended, whether or not it succeeded in changing the voters."""
    shards: Sharding | None = None
    busy_keys: Callable[[], Sequence[str]] = tuple
    """Returns the keys of the store that clients used most recently."""
    files: DataFiles | None = None
    damaged: Damaged = field(default_factory=Damaged)
    disks: Disks | None = None
    """The testbed's FUSE disks, or None. If they exist, disk and power faults use them instead of dkv's fault hooks."""
    clocks: Clocks | None = None
    """The interface for clock faults in systems that have no built-in fault injection. It is None otherwise."""
    packet_effects: Callable[[Link], int] | None = None
    """A function that returns how many packets of a link were delayed, lost or duplicated so far.

    It is set only if the testbed's network injects these faults. It is None if the nodes inject them themselves.
    """
    kernel: Kernel | None = None
    settings: defaultdict[str, NodeSettings] = field(default_factory=lambda: defaultdict(NodeSettings))
    """For each node, the disk, CPU and clock faults that ``set_node`` has applied and that are still active."""

    async def seen_since(self, time_s: float) -> Survey:
        """Wait for a poll of the cluster's status that began after ``time_s``, and return that status.

        If none arrives within SEEN_S, return the latest status.
        """
        give_up = self.clock() + SEEN_S
        while self.surveyed_s < time_s and self.clock() < give_up:
            await self.sleep(POLL_S)
        return self.survey

    def note_stayed(self) -> None:
        """Move each node from ``leaving`` to ``stayed`` that all answering nodes still name as a voter."""
        reports = [sample.voters for sample in self.survey.samples.values() if sample.voters]
        voters = self.leaving.intersection(*reports) if reports else set()
        self.stayed |= voters
        self.leaving -= voters

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def dead(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return those of ``names`` that have no process now."""
        samples = (await self.system.survey()).samples
        return tuple(name for name in names if name in samples and samples[name].process == "dead")

    async def silent(self, links: Sequence[Link]) -> bool | None:
        """Test these links. Return True if all of them are blocked, and False if all of them pass traffic.

        Return None if their state is unknown or mixed, as when a restarted node has not yet been sent its cuts.
        """
        if self.links.network is None or not links:
            return None
        known = {passed for passed in (await self.links.network.passes(links)).values() if passed is not None}
        return not known.pop() if len(known) == 1 else None

    async def launch(self, names: Sequence[str]) -> None:
        """Start these nodes, and send them the active link faults once their fault injection ports answer.

        A new process does not know the faults of its predecessor.
        """
        if not names:
            return
        self.lives.update(names)
        await self.prepare_start(names)
        for name in names:
            self.note_restarted(name)
        await self.system.launch(names)
        if self.hooks is not None and (self.links.cuts or self.links.shapes):
            await self._wait_answers(names)
            await self.links.tell_again()

    async def prepare_start(self, names: Iterable[str]) -> None:
        """Clear the faults of these nodes' FUSE disks, before the nodes are started.

        Such faults outlive a node's process, and a node may fail to start on a faulty disk.
        """
        if self.disks is not None:
            for name in names:
                await self.set_node(name, replace(self.settings[name], disk={}))

    async def set_node(self, name: str, wanted: NodeSettings) -> None:
        """Replace the disk, clock and CPU faults of a node with ``wanted``.

        Only the differences are sent to the node, because a repeated clock jump would add up.
        """
        former, self.settings[name] = self.settings[name], wanted
        if wanted.disk != former.disk:
            await self.tell(name, partial(self.system.set_disk, faults=wanted.disk))
        for request in wanted.clock_requests(former):
            await self.tell(name, partial(self.node_clocks.clock, state=request))
        if wanted.cpu_share != former.cpu_share:
            await self.system.throttle([name], wanted.cpu_share)

    def note_restarted(self, name: str) -> None:
        """Record that the node has restarted, and so has lost the faults that were set inside its process.

        Faults of the FUSE disks and of libfaketime clocks are kept, because they outlive the process.
        """
        former = self.settings[name]
        kept = former if self.clocks else NodeSettings()
        self.settings[name] = replace(kept, cpu_share=1.0, disk=former.disk if self.disks else {})

    @property
    def ports(self) -> FaultHooks:
        """The interface to the fault injection that is built into the nodes. The system must have one."""
        assert self.hooks is not None, "a fault was planned for a system without fault ports"
        return self.hooks

    @property
    def node_clocks(self) -> Clocks:
        """The interface to the nodes' clocks, for a fault that sets them."""
        return self.clocks or self.ports

    @property
    def changes(self) -> Members:
        """The interface that adds and removes members, for a fault that needs it."""
        assert self.members is not None, "a fault was planned for a system whose members cannot be changed"
        return self.members

    @property
    def sharding(self) -> Sharding:
        """The interface that moves slots, replicas and leaderships, for a fault that needs it."""
        assert self.shards is not None, "a fault was planned for a system that cannot be sharded"
        return self.shards

    @property
    def data_files(self) -> DataFiles:
        """The interface to the nodes' data files, for a fault that damages them."""
        assert self.files is not None, "a fault was planned for a system whose files are not known"
        return self.files

    async def tend_damaged(self) -> None:
        """Record which nodes with damaged files have recovered, and replace those that refuse to start.

        Call this after each poll of the cluster's status. A node is replaced only while the rest of the cluster is
        serving.
        """
        survey = self.survey
        self.damaged.see(survey.samples, self.surveyed_s)
        if not any(sample.role in ("leader", "member") for sample in survey.samples.values()):
            return
        for name in sorted(self.damaged.hit.intersection(survey.names) - self.claims.keys()):
            if survey.samples[name].process == "dead":
                with suppress(HarnessError):  # The supervisor is busy; the next observation tries again.
                    if await self.data_files.replace_if_refusing(name):
                        self.lives[name] += 1
                        self.damaged.note(name, "replaced it", self.clock(), survey.samples.values())

    async def require_disk(self, name: str, state: Mapping[str, Any]) -> None:
        """Set a node's disk faults as ``System.set_disk`` does, but wait for a starting node's fault injection port.

        Raises Refused if the node is not running.
        """
        set_disk = self.system.set_disk
        await (set_disk(name, state) if self.disks else self.require(name, lambda n: set_disk(n, state)))

    async def require(self, name: str, request: Callable[[str], Awaitable[None]]) -> None:
        """Call ``request(name)`` with retries until it succeeds, which gives a starting node time to answer.

        It differs from ``tell`` only if the node's process is dead: it then raises Refused instead of returning False.
        """
        if not await self.tell(name, request):
            raise Refused(f"{name} is not running, so the fault cannot be injected")

    async def tell(self, name: str, request: Callable[[str], Awaitable[None]]) -> bool:
        """Retry ``request(name)`` until it succeeds, for at most ANSWER_S. Returns False if the node's process is dead.

        Retries are needed because a node with a slow disk answers late.
        """
        give_up = self.clock() + ANSWER_S
        while True:
            try:
                await request(name)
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
        """Remove all faults of links, disks, clocks and processes at the end of a run, even half-injected ones.

        A fault that was cancelled may already have sent a pause or kill signal to a node that still looks healthy. So
        every node is resumed and started, which has no effect on a node that is already running.
        """
        await self.links.heal()
        self.settings.clear()
        if self.disks is not None:
            await self.disks.heal_disks()
        samples = (await self.system.survey()).samples.values()
        living = [sample.node for sample in samples if sample.process != "dead"]
        await self.system.resume(living)
        if (control := self.clocks or self.hooks) is not None:
            for name in [sample.node for sample in samples] if self.clocks else living:
                with suppress(HarnessError):  # The node has exited meanwhile, and its injected faults went with it.
                    await control.heal(name)
        await self.launch([sample.node for sample in samples])
        self.claims.clear()
