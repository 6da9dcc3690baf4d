"""Where a client's requests go in a sharded cluster, against a model of one."""

import json
import random
from typing import Any

import pytest

from dkv.client.kernel.core import Operation
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import Retry
from dkv.client.requests import calls
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Reply
from dkv.client.requests.routes import PATH, RENEW_S
from dkv.client.requests.steps import Event, Failed, Failure, Send, Wait
from dkv.slots import SLOTS, slot_of

A, B, C = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
KEYS = {group: [key for key in map(str, range(40)) if slot_of(key) % 3 + 1 == group] for group in (1, 2, 3)}
ANSWER = {"val": "v", "revision": 7}


class World:
    """Three groups and one client. A leads the home group, and so relays."""

    def __init__(self, *given: str) -> None:
        self.version, self.now, self.relays = 1, 0.0, A
        self.leaders: dict[int, str | None] = {1: A, 2: B, 3: C}
        self.slots = [slot % 3 + 1 for slot in range(SLOTS)]
        self.dead = ""
        self.broken_table: Event = None
        self.nodes = Nodes(given, random.Random(1))

    def table(self) -> dict[str, Any]:
        replicas = {1: [A, B, C], 2: [B, C], 3: [A, C]}
        groups = [
            {"id": group, "leader": leader and {"id": leader, "rest": leader}, "replicas": replicas[group]}
            for group, leader in self.leaders.items()
        ]
        return {"version": self.version, "slots": self.slots, "groups": groups}

    def reply(self, send: Send, call: Call[Any]) -> Event:
        def told(status: int, **body: Any) -> Reply:
            return Reply(status, {"x-dkv-shards": str(self.version)} if self.version else {}, json.dumps(body).encode())

        if send.node == self.dead:
            return Failed(Failure.NOT_SENT, "refused")
        if send.request.path == PATH:
            return self.broken_table or told(200, **self.table())
        leader = self.leaders[self.slots[slot_of(call.routed_by or "")]]
        if leader is None:
            return told(503, error="", code="NO_LEADER")
        if call.at_leader and send.node not in (leader, self.relays):
            return told(307, error="", code="NOT_LEADER", leader={"id": leader, "rest": leader})
        return told(200, **ANSWER)

    def way(self, call: Call[Any], attempts: int = 4) -> list[str]:
        operation = Operation(call, self.nodes, Retry(attempts), random.Random(1), deadline=self.now + 5)
        step, way = operation.start(self.now), []
        while isinstance(step, Send | Wait):
            way.append("wait" if isinstance(step, Wait) else "table" if step.request.path == PATH else step.node)
            step = operation.advance(None if isinstance(step, Wait) else self.reply(step, call), self.now)
        return way

    def set(self, key: str, attempts: int = 4) -> list[str]:
        return self.way(calls.put(key, "v", cas=None, ttl_s=None, id=""), attempts)


@pytest.fixture
def world() -> World:
    """Its client has the table."""
    world = World(A)
    assert [world.set(KEYS[group][0]) for group in (2, 2, 3)] == [[A], ["table", B], [C]]
    world.now += RENEW_S
    return world


def test_each_write_goes_directly_to_the_leader_of_its_keys_group(world: World) -> None:
    for group, keys in KEYS.items():
        assert [world.set(key) for key in keys] == [[world.leaders[group]]] * len(keys)
        commands = [{"cmd": "delete", "key": keys[0]}]
        for call in (calls.batch(commands, "", ""), calls.txn([], commands, None, ""), calls.get(keys[0], "weak")):
            assert world.way(call, attempts=1) == [world.leaders[group]]


def test_reads_rotate_over_the_replicas_of_the_keys_group(world: World) -> None:
    assert sorted(world.way(calls.get(KEYS[2][0], "linearizable")) for _ in range(4)) == [[B], [B], [C], [C]]


def test_an_unsharded_cluster_needs_no_routing_table_request() -> None:
    world = World(A)
    world.version = 0
    assert [world.set("k") for _ in range(3)] == [[A]] * 3


def test_a_redirect_corrects_the_route_for_the_key_and_refreshes_the_routing_table(world: World) -> None:
    first, second, *_ = KEYS[2]
    world.leaders[2] = C
    assert [world.set(first), world.set(second)] == [[B, C], ["table", C]]
    world.leaders[2] = B
    assert [world.set(first), world.set(first)] == [[C, B], [B]], "the table was asked for a moment ago"


def test_a_higher_shard_version_in_a_reply_refreshes_the_routing_table(world: World) -> None:
    key = KEYS[1][0]
    world.slots[slot_of(key)], world.version = 3, 2
    assert [world.set(key), world.set(key)] == [[A], ["table", C]]


def test_a_dead_group_leader_triggers_a_table_refresh_that_finds_the_new_leader(world: World) -> None:
    world.dead, world.leaders[2] = B, C
    assert world.set(KEYS[2][0])[0] == B
    assert world.set(KEYS[2][1]) == ["table", C]


def test_a_group_without_a_leader_does_not_hold_up_the_others(world: World) -> None:
    world.leaders[2] = None
    assert {A, B, C} <= set(world.set(KEYS[2][0]))
    assert [world.set(KEYS[3][0]), world.set(KEYS[1][0])] == [["table", C], [A]]


def test_a_client_behind_a_load_balancer_keeps_sending_to_the_balancer() -> None:
    world = World(front := "127.0.0.1:80")
    world.relays = front
    assert [world.set(key) for key in KEYS[2][:3]] == [[front], ["table", front], [front]]


@pytest.mark.parametrize(
    "event",
    [Failed(Failure.SILENT, ""), Reply(502, {}, b"\xff"), Reply(200, {}, b'{"version":1,"slots":[1],"groups":[]}')],
)
def test_a_failed_routing_table_request_neither_fails_a_write_nor_uses_an_attempt(event: Event) -> None:
    world = World(A)
    world.broken_table = event
    assert [world.set(KEYS[2][0], attempts=1) for _ in range(3)] == [[A], ["table", A], [A]]


def test_sync_and_async_clients_route_each_key_to_the_right_shard_leader(
    connect: Any, node: Any, other_node: Any
) -> None:
    world, scripted = World(A), type(node.script[0])
    world.leaders = {1: node.address, 2: other_node.address}
    done = scripted(200, ANSWER, {"X-DKV-Shards": "1", "X-DKV-Index": "3"})
    node.script, other_node.script = [done, scripted(200, world.table())], [done]
    client = connect(node.address, token="secret", session=True)
    client("set", KEYS[2][0], "v")
    assert client("get", KEYS[2][0], "weak") == "v"
    assert (node.seen[1].path, node.seen[1].headers["authorization"]) == (PATH, "Bearer secret")
    assert other_node.seen[0].headers["x-dkv-min-index"] == "3"
