"""Edges that follow a leader, and the stores and clocks that tests of forwarding give them."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import msgspec

from dkv.api.forwarding.bundles import PeerLinks
from dkv.api.handling import OnFollower
from dkv.errors import LeaderHint, NotLeader
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.raft.waiters import Waiters
from dkv.sharding.rpc import Rpc
from dkv.sharding.tasks import Tasks
from tests.dkv.api.conftest import FakeStore


def follow(edge: Any, rest: str) -> None:
    """Make a node say that n9 at ``rest`` leads."""
    edge.store.leader = LeaderHint("n9", rest)
    edge.store.fail = NotLeader("This node follows.", leader=edge.store.leader)


async def marking(level=features.MARKED_CALLS):
    store = FakeStore()
    await store.write([Command(Op.SET, features.KEY, str(level))], deadline=0)
    return store


def standing_clock():
    return SimpleNamespace(now=lambda: 1000.0, until=lambda deadline: deadline - 1000.0)


class Link:
    """The peer link between the follower n1 and the leader n9. It delivers each frame twice, as a real one may."""

    def __init__(self):
        self.rpcs, self.tasks = {}, []
        self.is_connected, self.holds_answers = True, False
        self.sizes, self.probes = [], 0

    def attach(self, name, edge, clock):
        self.tasks.append(tasks := Tasks(edge.fatal.append))
        waiters = Waiters(clock, asyncio.get_running_loop())
        self.rpcs[name] = Rpc(name, len(self.tasks), self, waiters, tasks, clock)
        edge.server.serve_bundles(PeerLinks(self.rpcs[name], tasks, str, f"{name}.test", "http"))

    def is_up(self, node):
        return self.is_connected

    def send(self, node, frames):
        for _, body in frames:
            fields = msgspec.msgpack.decode(body)
            if fields[3] == "Bundle":
                if writes := msgspec.msgpack.decode(fields[5])[3]:
                    self.sizes.append(len(writes))
                else:
                    self.probes += 1
            for _ in range(0 if node == "n1" and self.holds_answers else 2):
                self.rpcs[node].deliver("n1" if node == "n9" else "n9", body)


def give_queue(store):
    """Let the writes of bundles join a queue of this store. Those by HTTP name a group, and are served alone."""
    store.take_write = lambda commands, ticket, deadline: store.begin_write(commands, ticket, deadline=deadline)
    store.write_queue = lambda commands, group: store
    store.group = -1


@asynccontextmanager
async def linked_edges(start_edge, level=features.LATEST, clock=None, on_follower=OnFollower.FORWARD, **of_leader):
    """A leader, a follower and their link. The follower's lane forwards in bundles, and its full path by HTTP."""
    clock = clock or standing_clock()
    async with (
        start_edge(await marking(level), **of_leader) as leader,
        start_edge(await marking(level), clock=clock, on_follower=on_follower) as follower,
    ):
        follow(follower, leader.rest)
        follower.store.has_majority = True
        leader.store.name, leader.store.leader = "n9", follower.store.leader
        give_queue(leader.store)
        link = Link()
        link.attach("n1", follower, clock)
        link.attach("n9", leader, clock)
        try:
            yield leader, follower, link
        finally:
            for tasks in link.tasks:
                tasks.close()
        assert leader.fatal == follower.fatal == []


@asynccontextmanager
async def pair(start_edge, level=features.LATEST, clock=None):
    async with linked_edges(start_edge, level, clock, OnFollower.REDIRECT) as (leader, follower, _):
        yield leader.store, follower
