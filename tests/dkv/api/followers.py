"""Edges that follow a leader, and the stores and clocks that tests of forwarding give them."""

from __future__ import annotations

from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from dkv.errors import LeaderHint, NotLeader
from dkv.kv import features
from dkv.kv.commands import Command, Op
from tests.dkv.api.conftest import FakeStore


def follow(edge: Any, rest: str) -> None:
    """Make a node say that n9 at ``rest`` leads."""
    edge.store.fail = NotLeader("This node follows.", leader=LeaderHint("n9", rest))


async def marking(level=features.MARKED_CALLS):
    store = FakeStore()
    await store.write([Command(Op.SET, features.KEY, str(level))], deadline=0)
    return store


def standing_clock():
    return SimpleNamespace(now=lambda: 1000.0, until=lambda deadline: deadline - 1000.0)


@asynccontextmanager
async def pair(start_edge, level=features.LATEST, clock=None):
    async with (
        start_edge(await marking(level)) as leader,
        start_edge(await marking(level), clock=clock or standing_clock()) as follower,
    ):
        follow(follower, leader.rest)
        follower.store.leader, follower.store.has_majority = LeaderHint("n9", leader.rest), True
        yield leader.store, follower
