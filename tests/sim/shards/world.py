"""A seed's story: a cluster of one group is sharded in a storm while clients use it, and then left in peace."""

import asyncio
import hashlib
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from dkv.errors import DkvError, UnknownOutcome, Unreachable
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.replica import Replica
from dkv.raft.waiters import FutureTicket
from tests.sim.clock import VirtualClock
from tests.sim.disk import Disk
from tests.sim.files import MemoryFiles
from tests.sim.shards import peace
from tests.sim.shards.clients import Clients, keys_of
from tests.sim.shards.damages import Damages
from tests.sim.shards.gossip import Gossip
from tests.sim.shards.kept import Kept
from tests.sim.shards.links import Links
from tests.sim.shards.loop import Loop
from tests.sim.shards.misfortunes import Misfortunes
from tests.sim.shards.orders import Operator
from tests.sim.shards.process import NODES, Process
from tests.sim.shards.profile import Profile
from tests.sim.shards.rules import Broken, Rule
from tests.sim.shards.truth import Truth
from tests.sim.shards.watches import Watch

SMALL_TABLES = (2, 5, 12)
"""``Profile.ids_max`` in every third world."""


class World:
    """``fixed`` overrides parts of the seed's profile. One that ``is_told`` prints all that happens."""

    new_process = Process
    new_misfortunes = Misfortunes
    peace_s_max = 30.0
    """Several times the longest patience in the product."""

    def __init__(self, seed: int, *, is_told: bool = False, **fixed: Any) -> None:
        self.rng, self.clock, self.counts = random.Random(seed), VirtualClock(), Counter[str]()
        self.commits_in_thread = seed % 4 in (1, 2)
        self.profile = replace(self._draw_profile(seed), **fixed)
        self.feature_level = features.MARKED_CALLS if self.profile.ids_max else features.TRANSACTIONS
        if self.profile.keeps_history:
            self.feature_level = features.KEPT_HISTORY
        self.founders, self.keys = self._founders(), keys_of(seed % 100)
        self.disks: dict[NodeId, dict[GroupId, Disk]] = {}
        self.small_files: dict[NodeId, MemoryFiles] = defaultdict(MemoryFiles)
        self.processes: dict[NodeId, Process] = {}
        self.buried: set[NodeId] = set()
        self.truth = Truth(self, self.keys, self.founders)
        self.links = Links(self)
        self.misfortunes = self.new_misfortunes(self)
        self.is_stormy, self._is_told, self._began = False, is_told, self.clock.time
        self.clients, self.operator = Clients(self), Operator(self)
        self.damages = Damages(self)
        self.gossip = Gossip(self)
        self.kept = Kept(self)
        self.watches: list[Watch] = []
        self._loop = Loop(self.clock)
        self._failure: BaseException | None = None

    def _draw_profile(self, seed: int) -> Profile:
        ids_max = SMALL_TABLES[seed // 3 % len(SMALL_TABLES)] if seed % 3 == 1 else None
        profile = Profile.draw(self.rng)
        return replace(profile, ids_max=ids_max, has_transient_ids=seed % 2 == 0, keeps_history=seed % 5 == 4)

    def _founders(self) -> tuple[NodeId, ...]:
        return NODES[: self.profile.nodes]

    def run(self, plot: Callable[[], Awaitable[None]] | None = None) -> Counter[str]:
        """A ``plot`` replaces the storm → what was exercised. Raises ``Broken``, or whatever has ended a node."""
        with self.profile.applied():
            try:
                for node in self.founders:
                    self.start(node)
                self.links.keep_up()
                story, end = (
                    self.spawn(self._story(plot or self._storm)),
                    self._began + self.profile.storm_s + self.peace_s_max,
                )
                while self._failure is None and not story.done():
                    if self.clock.time > end:
                        raise self._overdue()
                    self.clock.step()
                if self._failure is not None:
                    raise self._failure
            finally:
                for process in self.processes.values():
                    process.end()
                self._loop.close()
        self.counts["seconds"] += round(self.clock.time - self._began)
        return self.counts

    def _overdue(self) -> AssertionError:
        return next(peace.wrongs(self), Broken(Rule.EVEN, "a request or an order never ends"))

    async def _storm(self) -> None:
        clients, operator = self.clients, self.operator
        self.is_stormy = True
        self.misfortunes.begin(self.profile.storm_s)
        self.watches = [Watch(self), Watch(self)] if self.profile.is_watched else []
        for watch in self.watches:
            self.spawn(watch.run())
        works = (clients.run, operator.move_slots, operator.move_replicas, operator.change_the_cluster)
        tasks = [self.spawn(work()) for work in (*works, *[self.damages.run] * self.profile.damage)]
        if self.profile.keeps_history:
            tasks.append(self.spawn(self.kept.turn_on()))
        await asyncio.sleep(self.profile.storm_s)
        self.tell("peace")
        self.is_stormy = False
        self.misfortunes.end()
        await asyncio.gather(*tasks)

    async def _story(self, plot: Callable[[], Awaitable[None]]) -> None:
        clients, level = self.clients, Command(Op.SET, features.KEY, str(self.feature_level))
        await self.operator.insist(lambda at, deadline: at.store.write([level], deadline=deadline))
        await clients.open_accounts()
        await plot()
        await self.operator.configure(balance=True)
        await self.until(lambda: not any(peace.wrongs(self)), 0.2)
        try:
            await clients.transfer()
            await clients.audit()
            if self.profile.keeps_history and plot == self._storm:
                await self.kept.check()
        except DkvError as error:
            raise Broken(Rule.EVEN, f"a settled cluster does not serve: {error!r}") from error

    async def until(self, is_true: Callable[[], object], look_s: float = 0.001) -> None:
        while not is_true():  # noqa: ASYNC110 - the time is virtual, and ``run`` limits it
            await asyncio.sleep(look_s)

    def fingerprint(self) -> str:
        logs = [(group, known.entries) for group, known in self.truth.groups.items()]
        return hashlib.sha256(repr((logs, self.clock.time)).encode()).hexdigest()[:16]

    def tell(self, *words: object) -> None:
        if self._is_told:
            print(f"{self.clock.time - self._began:7.3f}", *words)

    def note(self, kind: str, *words: object) -> None:
        self.counts[kind] += 1
        self.tell(f"{kind}:", *words)

    def fail(self, error: BaseException) -> None:
        """The first one counts. Raft wraps what is raised while it applies."""
        self._failure = self._failure or (error.__cause__ if isinstance(error.__cause__, Broken) else error)

    # ---- outside the cluster

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or (task.exception() and self.fail(task.exception())))
        return task

    async def call(self, node: NodeId, work: Callable[[Process, float], Awaitable[Any]], timeout_s: float) -> Any:
        """Runs ``work`` within the node, as its HTTP edge would."""
        process, ticket = self.processes.get(node), FutureTicket(asyncio.get_running_loop())
        if process is None:
            raise Unreachable(f"{node} does not run.")

        async def serve() -> Any:
            return await work(process, process.loop.now() + timeout_s)

        def answer(task: asyncio.Task[Any]) -> None:
            if not process.is_alive:
                ticket.fail(UnknownOutcome(f"{node} has died."))
            else:
                ticket.fail(task.exception()) if task.exception() else ticket.complete(task.result())

        process.loop.create_task(serve()).add_done_callback(answer)
        return await ticket.future

    # ---- nodes

    def replicas(self, group: GroupId) -> dict[NodeId, Replica[KeyValue]]:
        hosted = {node: process.sharding.routing.local.get(group) for node, process in self.processes.items()}
        return {node: local.replica for node, local in hosted.items() if local is not None}

    def leader(self, group: GroupId) -> Process | None:
        leaders = [(replica.term, node) for node, replica in self.replicas(group).items() if replica.is_leader]
        return self.processes[max(leaders)[1]] if leaders else None

    def start(self, node: NodeId) -> None:
        if node not in self.buried and (not self.profile.damage or self.damages.may_start(node)):
            self.tell(node, "starts")
            self.disks.setdefault(node, {})
            process = self.new_process(self, node)
            process.loop.run()
            if self._failure is not None:
                raise self._failure
            for other in self.processes:
                self.links.disconnect(other, node, reset=True)
            self.processes[node] = process
            self.clock.after(self.links.delay_s(), self.links.connect)

    def kill(self, node: NodeId) -> None:
        """The others notice the end of a process at once, and that of a machine only when it is back."""
        if process := self.processes.pop(node, None):
            process.end()
        for other in self.processes if self.rng.random() < 0.7 else ():
            self.links.disconnect(other, node, reset=True)

    def bury(self, node: NodeId) -> None:
        self.buried.add(node)
        self.clock.after(0, partial(self.kill, node))
        for other in self.disks:
            self.clock.after(1.0, partial(self.links.disconnect, other, node, reset=False))
