"""A forwarded write whose leader is deposed before it answers is applied once, whichever node is elected next."""

import pytest

from dkv.api.handling import OnFollower
from dkv.errors import LeaderHint, LeadershipLost
from dkv.kv import features
from tests.dkv.api.followers import follow, linked_edges, marking
from tests.dkv.api.raw_requests import command
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS

pytestmark = pytest.mark.asyncio

INCR = {"cmd": "incr", "key": "n"}
WRITES = {
    "increment": ("/", INCR, "1"),
    "batch": ("/", [INCR, INCR], "2"),
    "conditional set": ("/", command("set", "n", "v", cas=0), "v"),
    "transaction": ("/v1/txn", {"compare": [{"key": "n", "exists": False}], "then": [command("set", "n", "t")]}, "t"),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("is_replicated", [True, False], ids=["replicated", "lost"])
@pytest.mark.parametrize("elected", ["old leader", "third node", "forwarder"])
async def test_a_forwarded_write_is_applied_once_whoever_is_elected(start_edge, elected, is_replicated, write):
    path, body, wanted = WRITES[write]
    async with (
        linked_edges(start_edge, features.LATEST, on_follower=OnFollower.REDIRECT) as (leader, forwarder, _),
        start_edge(await marking(features.LATEST)) as third,
    ):
        successor = {"old leader": leader, "third node": third, "forwarder": forwarder}[elected]
        apply = leader.store.write
        writes_at_election = []

        async def deposed(commands, *, deadline):
            del leader.store.write
            if is_replicated:
                await apply(commands, deadline=deadline)
            successor.store.machine, successor.store.index = leader.store.machine, leader.store.index
            if successor is forwarder:
                forwarder.store.fail, forwarder.store.leader = None, LeaderHint(forwarder.store.name, "")
            else:
                follow(forwarder, successor.rest)
            writes_at_election.append(len(successor.store.writes))
            raise LeadershipLost("Deposed.")

        leader.store.write = deposed
        answer = await forwarder.ask("POST", f"{path}?forward=1", body)
        assert (answer.status, successor.store.machine.get("n").value) == (200, wanted)
        assert len(successor.store.writes) > writes_at_election[0], "the new leader did not get the write"


@pytest.mark.plain
async def test_an_elected_forwarder_that_drops_the_id_is_found(start_edge):
    with UNLUCKY_MOMENTS["elected-forwarder-drops-id"].applied(), pytest.raises(AssertionError, match="'2'"):
        await test_a_forwarded_write_is_applied_once_whoever_is_elected(start_edge, "forwarder", True, "increment")
