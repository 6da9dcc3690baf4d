"""Watches at a node without replicas, in situations that real nodes reach only slowly or by chance."""

import asyncio
from unittest.mock import patch

import pytest

from dkv.errors import NoLeader, Timeout
from dkv.kv.commands import Command, Op
from dkv.protocol.auth import ROW_PREFIX
from dkv.slots import HOME
from dkv.watch import mirrors, sharded_feed
from dkv.watch.merge import Offsets
from dkv.watch.sharded_feed import feed_of
from dkv.watch.watchers import BEAT_S
from tests.sim.node import CLUSTER
from tests.sim.shards.process import Process
from tests.sim.shards.stories import FIRST, SECOND, story
from tests.sim.shards.world import World

pytestmark = pytest.mark.plain


class Reader:
    """It has a feed of its own, which has no mirrors at first."""

    def __init__(self, world: World, node: str) -> None:
        self.world, self.node, at = world, node, world.processes[node]
        self.feed = feed_of(at.sharding, CLUSTER)
        self.cursor: Offsets = ()
        self.keys: list[str] = []

    async def begin(self, token: str = "") -> str:
        async def begin(at: Process, deadline: float) -> Offsets:
            return await at.host.waiters.outcome(lambda ticket: self.feed.begin(token, "k/", ticket, deadline=deadline))

        self.cursor = await self.world.call(self.node, begin, 2.0)
        return self.feed.token(self.cursor)

    def heard(self) -> list[str]:
        told, self.cursor = self.feed.merge.read(self.cursor, "k/", 100)
        self.keys += [each.change.key for each in told]
        return self.keys

    async def hear(self, *keys: str) -> None:
        await self.world.until(lambda: len(self.heard()) >= len(keys), 0.02)
        assert sorted(self.keys) == sorted(keys)


async def write(world: World, node: str, *keys: str) -> None:
    request = world.clients.request([world.clients.command(Op.SET, key) for key in keys], has_id=True)
    request.attempts += 1
    await world.call(node, lambda at, deadline: at.keys.write(request.commands, deadline=deadline), 2.0)


def cut(world: World, node: str, others: list[str]) -> list[tuple[str, str]]:
    links = [link for other in others for link in ((node, other), (other, node))]
    world.links.cut.update({link: [] for link in links})
    return links


@pytest.mark.slow
@story
async def test_a_nodes_copy_of_remote_watch_history_is_dropped_when_unused_and_refetched_in_chunks(
    world: World, node: str
) -> None:
    reader = Reader(world, node)
    with patch.object(sharded_feed, "LINGER_S", 0.5):
        reader.feed.audience = lambda: 1
        token = await reader.begin()
        await asyncio.sleep(2.0)
        assert len(reader.feed.merge.tracks) == 3
        reader.feed.audience = lambda: 0
        await world.until(lambda: len(reader.feed.merge.tracks) == 1, 0.1)
    for _ in range(3):
        await write(world, node, FIRST, SECOND)
    with patch.object(mirrors, "PULL_BYTES", 1):
        await reader.begin(token)
        await reader.hear(*[FIRST, SECOND] * 3)


@story
async def test_a_watch_can_resume_at_a_node_that_has_never_reached_one_of_the_groups(world: World, node: str) -> None:
    token, reader = await Reader(world, node).begin(), Reader(world, node)
    await write(world, node, FIRST, SECOND)
    links = cut(world, node, [world.leader(3).me])
    with pytest.raises((NoLeader, Timeout)):
        await reader.begin()
    await reader.begin(token)
    await reader.hear(FIRST)
    world.links.heal(links)
    await world.until(lambda: reader.feed.merge.tracks[2].revision, 0.1)
    assert not reader.feed.merge.reaches(reader.cursor), "it is sent away, and comes back with its token"
    await reader.begin(reader.feed.token(reader.cursor))
    await reader.hear(FIRST, SECOND)


@pytest.mark.slow
@story
async def test_watches_keep_being_closed_with_an_error_while_a_group_is_unreachable(world: World, node: str) -> None:
    reader = Reader(world, node)
    await reader.begin()

    async def ends(beats: int) -> list[str]:
        async def beat(at: Process, deadline: float) -> NoLeader | None:
            return reader.feed.beat(deadline)

        told = []
        for _ in range(beats):
            await asyncio.sleep(BEAT_S)
            told.append(await world.call(node, beat, 1.0))
        return [why.message for why in told if why is not None]

    with patch.object(sharded_feed, "CUT_OFF_BEATS", 12):
        assert await ends(24) == []
        links = cut(world, node, [world.leader(3).me])
        first, second = await ends(25)
        assert first == second
        assert "a leader of group 3" in first
        world.links.heal(links)
        await ends(12)
        assert await ends(24) == []


@story
async def test_a_node_cut_off_from_token_updates_delivers_no_watch_events_until_it_reconnects(
    world: World, node: str
) -> None:
    row = Command(Op.SET, f"{ROW_PREFIX}shop", "")
    await world.operator.insist(lambda at, deadline: at.keys.write([row], deadline=deadline))
    reader, leader = Reader(world, node), world.leader(HOME).me
    await reader.begin()
    links = cut(world, node, [leader])
    revocation = Command(Op.DELETE, row.key)
    await world.call(leader, lambda at, deadline: at.keys.write([revocation], deadline=deadline), 2.0)
    await write(world, leader, FIRST)
    await world.until(lambda: reader.feed.merge.tracks[1].revision > reader.cursor[1].index, 0.1)
    assert reader.heard() == []
    world.links.heal(links)
    await reader.hear(FIRST)
