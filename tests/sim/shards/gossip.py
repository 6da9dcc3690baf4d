"""A model of gossip: a node is alive for those who reach it directly, or through one other node."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import dkv
from dkv.cluster.discovery import IDENTITY_TAG, tags_of
from dkv.directory import name_in
from dkv.gossip.agent.views import MemberView
from dkv.gossip.wire.internal_queries import Status
from dkv.raft.contracts import NodeId
from tests.sim.node import CLUSTER
from tests.sim.shards.loop import Loop
from tests.sim.shards.process import member_of

if TYPE_CHECKING:
    from tests.sim.shards.world import World

INTERVAL_S = 0.3


class Agent:
    """What one process has heard. It implements ``dkv.cluster.discovery.Gossip``."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.views: dict[str, MemberView] = {}
        self.on_change: Callable[[], None] = lambda: None

    def members(self) -> list[MemberView]:
        return list(self.views.values())

    def force_leave(self, name: str) -> None:
        """The model spends nothing on failed members."""

    def call(self, name: str) -> None:
        """The model finds a reachable member by itself."""


class Gossip:
    """``left`` has the nodes that have announced their exit. Those ``with_other_key`` hear only each other."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._agents: dict[NodeId, Agent] = {}
        self._facts: object = None
        self.left: set[NodeId] = set()
        self.with_other_key: set[NodeId] = set()
        world.clock.after(0, self._spread)

    def start(self, node: NodeId, loop: Loop) -> Agent:
        """The new agent knows nobody yet."""
        self._agents[node] = Agent(loop)
        return self._agents[node]

    def _spread(self) -> None:
        self._world.clock.after(INTERVAL_S, self._spread)
        running = {node: agent for node, agent in self._agents.items() if agent.loop.is_running()}
        facts = (running, set(self._world.links.cut), set(self.with_other_key))
        if facts == self._facts:
            return
        self._facts = facts
        are_connected = self._world.links.are_connected
        for me, agent in running.items():
            before = dict(agent.views)
            for node in self._agents:
                is_heard = node in running and any(
                    are_connected(me, via) and are_connected(via, node) for via in running
                )
                has_same_key = (me in self.with_other_key) == (node in self.with_other_key)
                self._update(agent, node, is_heard and has_same_key)
            if agent.views != before:
                agent.loop.call_soon(agent.on_change)

    def _update(self, agent: Agent, node: NodeId, is_heard: bool) -> None:
        name = name_in(node)
        old = agent.views.get(name)
        if is_heard:
            status = Status.ALIVE
            tags = tags_of(member_of(node), dkv.__version__, CLUSTER if node in self._world.disks else "")
        elif old is not None and old.tags[IDENTITY_TAG] == node:
            status = Status.LEFT if node in self.left else Status.FAILED
            tags = old.tags
        else:
            return
        if old is None or (old.status, old.tags) != (status, tags):
            agent.views[name] = MemberView(name, (name, 3), tags, status, agent.loop.now())
