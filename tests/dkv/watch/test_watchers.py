"""Whoever watches gets each change of its prefix once, in order, whatever happens: to it, to others, to the node."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from dkv.api.events import EventStream
from dkv.errors import ShuttingDown
from dkv.kv import features
from dkv.kv import history as history_module
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.history import CLEARED, DELETED, EXPIRED, Change, History, Place
from dkv.kv.state_machine import KeyValue
from dkv.store.cursors import decode_cursor
from dkv.watch import chunk_cache
from dkv.watch import watchers as watchers_module
from dkv.watch.merge import Merge
from dkv.watch.watchers import Watchers
from tests.dkv.kv.changes import concerns
from tests.dkv.watch.fake_connection import Connection, token
from tests.tiers import scaled

KINDS = {DELETED: "delete", EXPIRED: "expire", CLEARED: "delete_prefix"}


def place_of(text: str) -> Place:
    (position,) = decode_cursor(text, "").positions
    return Place(position.index, position.place)


class Node:
    """A ``Track``: a state machine, and how much of it is published."""

    def __init__(self) -> None:
        self.machine = KeyValue()
        self.revision = self.cleared = 0

    @property
    def history(self) -> History:
        return self.machine.history


class World:
    """One node, and all who watch there."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.node = Node()
        self.index, self.time_ms = 1, 1
        self.node.machine.apply(1, encode_batch(Batch(1, [Command(Op.SET, features.KEY, str(1 + seed % 2))])))
        self.node.revision = 1
        self.merge = Merge([self.node])
        self.watchers = Watchers(self.merge, EventStream(lambda cursor: token(*cursor)))
        self.connections: list[Connection] = []
        self.all: list[Change] = []
        self.lost = 0

    def write(self) -> None:
        """A turn applies some entries, and publishes them at its end or later."""
        for _ in range(self.rng.randint(1, 4)):
            self.index += self.rng.randint(1, 2)
            self.time_ms += self.rng.choice([0, 10, 100])
            commands = [self.command() for _ in range(self.rng.randint(1, 6))]
            if self.rng.random() < 0.1:
                commands = [Command(Op.DELETE_PREFIX, self.rng.choice(["a", "ab", "b", "bb2"]))]
            self.node.machine.apply(self.index, encode_batch(Batch(self.time_ms, commands)))
            self.all += self.node.history.read(Place(self.index - 1), "", self.index, 10**6)[0]

    def command(self) -> Command:
        key = self.rng.choice("ab") + self.rng.choice("ab") + str(self.rng.randint(0, 3))
        if self.rng.random() < 0.3:
            return Command(Op.DELETE, key)
        return Command(Op.SET, key, str(self.rng.random()), ttl_ms=self.rng.choice([0, 50]))

    def publish(self) -> None:
        self.node.revision = self.index
        self.merge.publish()
        self.watchers.follow()

    def connect(self) -> None:
        prefix = self.rng.choice(["", "a", "ab", "b", "bb2", "zz"])
        self.begin(Connection(prefix, Place(self.rng.choice([self.index, self.node.revision]))))

    def begin(self, connection: Connection) -> None:
        self.connections.append(connection)
        self.watchers.add(connection, connection.prefix, (connection.began,))

    def halt_or_go_on(self) -> None:
        for connection in self.rng.sample(self.connections, len(self.connections) // 4):
            connection.reads = not connection.reads
            if connection.reads and connection.is_halted:
                connection.is_halted = False
                self.watchers.resume(connection)

    def hang_up(self) -> None:
        for connection in self.rng.sample(self.connections, len(self.connections) // 5):
            connection.has_ended = True

    def come_back(self) -> None:
        """Who is not connected goes on with its last token, as clients do."""
        for connection in [each for each in self.connections if each.has_ended]:
            self.watchers.remove(connection)
            self.connections.remove(connection)
            self.check(connection)
            place = place_of(connection.last)
            if not self.node.history.reaches(place):
                self.lost += 1
                place = Place(self.node.revision)
            self.begin(Connection(connection.prefix, place))

    def install(self) -> None:
        """A snapshot takes the state's place; entries may have been skipped."""
        self.write()
        self.node.machine = KeyValue.load(self.node.machine.freeze())
        self.publish()

    def step(self) -> None:
        for _ in range(self.rng.randint(0, 5)):
            self.watchers.step()

    def settle(self) -> None:
        """Everybody reads, and everything is said."""
        self.publish()
        for connection in self.connections:
            connection.reads = True
            if connection.is_halted:
                connection.is_halted = False
                self.watchers.resume(connection)
        for _ in range(100_000):
            if not self.watchers.step():
                return
        raise AssertionError("there is always more to say")

    def check(self, connection: Connection) -> None:
        """What it heard is all that lies between its beginning and its last token."""
        order = [change.place for change in self.all]
        expected = [
            (KINDS.get(change.record, "set"), change.key, token(change.place))
            for change in self.all[_behind(order, connection.began) : _behind(order, place_of(connection.last))]
            if concerns(change, connection.prefix)
        ]
        assert [(event.kind, event.key, event.token) for event in connection.events] == expected
        last_of_entry = {each.place.index: token(each.place) for each in self.all if concerns(each, connection.prefix)}
        assert all(event.more == (event.token != last_of_entry[event.revision]) for event in connection.events)


def _behind(order: list[Place], place: Place) -> int:
    """How many changes lie up to ``place``."""
    far = 10**9
    return sum((each.index, each.count or far) <= (place.index, place.count or far) for each in order)


@pytest.mark.parametrize("seed", range(scaled(20)))
def test_a_watcher_gets_every_change_of_its_prefix_exactly_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(seed)
    rng = world.rng
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", rng.choice([1, 10]))
    monkeypatch.setattr(history_module, "CHANGES_MAX", rng.choice([100, 10**6]))
    monkeypatch.setattr(watchers_module, "SLICE_WRITES", rng.choice([2, 5, 32]))
    monkeypatch.setattr(watchers_module, "CHUNK_CHANGES", rng.choice([1, 64]))
    monkeypatch.setattr(watchers_module, "HEARTBEAT_S", rng.choice([0.1, 15.0]))
    monkeypatch.setattr(watchers_module, "HALTED_CHECK_BEATS", 1)
    monkeypatch.setattr(watchers_module, "STUCK_BEATS", rng.choice([3, 1000]))
    deeds: list[Callable[[], object]] = [world.write, world.publish, world.connect, world.step, world.watchers.beat]
    rare = [world.halt_or_go_on, world.hang_up, world.install]
    for _ in range(300):
        rng.choice(deeds if rng.random() < 0.9 else rare)()
        world.come_back()
    world.settle()
    world.come_back()
    world.settle()
    for connection in world.connections:
        world.check(connection)
        expected = [change for change in world.all if concerns(change, connection.prefix)]
        if expected and _behind([expected[-1].place], connection.began) == 0:
            assert connection.last == token(expected[-1].place) or place_of(connection.last).index == world.index
    assert len(world.watchers) == len(world.connections)


def crowd(count: int, prefix: str = "") -> tuple[World, list[Connection]]:
    world = World(1)
    for _ in range(count):
        world.begin(Connection(prefix, Place(1)))
    world.settle()
    return world, world.connections


def test_events_are_sent_to_a_bounded_number_of_watchers_per_step() -> None:
    world, connections = crowd(1000)
    world.write()
    world.publish()
    world.watchers.step()
    assert 0 < sum(bool(each.events) for each in connections) <= watchers_module.SLICE_WRITES
    world.settle()
    assert all(each.events == connections[0].events for each in connections)


def test_every_idle_watcher_gets_a_heartbeat_within_the_heartbeat_interval() -> None:
    world, connections = crowd(100, "none")
    for each in connections:
        each.last = ""
    for _ in range(round(watchers_module.HEARTBEAT_S / watchers_module.BEAT_S) + 1):
        world.watchers.beat()
        world.watchers.step()
    assert all(each.last for each in connections)


def test_removed_watchers_do_not_delay_the_heartbeats_of_the_remaining_ones() -> None:
    world, connections = crowd(300, "none")
    world.watchers.beat()
    world.settle()
    stays = world.watchers._round[0] if world.watchers._round else None
    assert isinstance(stays, Connection), "a round has begun, and this one comes last"
    for each in connections:
        each.last = ""
        if each is not stays:
            world.watchers.remove(each)
    for _ in range(round(watchers_module.HEARTBEAT_S / watchers_module.BEAT_S) + 1):
        world.watchers.beat()
        world.watchers.step()
    assert stays.last


def test_idle_watchers_get_new_resume_tokens_before_the_history_is_trimmed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 10)
    monkeypatch.setattr(history_module, "CHANGES_MAX", 400)
    monkeypatch.setattr(watchers_module, "CHANGES_MAX", 400)
    world, connections = crowd(50, "none")
    for _ in range(300):
        world.write()
        world.publish()
        world.watchers.beat()
        world.watchers.step()
        assert all(world.node.history.reaches(place_of(each.last)) for each in connections)


def test_shutdown_ends_every_watch_with_an_up_to_date_resume_token() -> None:
    world, connections = crowd(100, "none")
    world.write()
    world.publish()
    world.watchers.send_away(ShuttingDown("This node stops."))
    world.settle()
    assert all(each.has_ended and place_of(each.last) == Place(world.index) for each in connections)


def set_keys(world: World, *keys: str) -> None:
    world.index += 1
    world.node.machine.apply(world.index, encode_batch(Batch(1, [Command(Op.SET, key, "v") for key in keys])))
    world.publish()


def resume(world: World, prefix: str, *, is_exact: bool = False) -> Connection:
    connection = Connection(prefix, Place(1))
    world.watchers.add(connection, prefix, (Place(1),), is_exact=is_exact)
    world.settle()
    return connection


@pytest.mark.parametrize("chunk_changes", [1, 2, 64])
def test_an_events_more_flag_is_set_only_if_another_matching_change_of_the_same_entry_follows(
    chunk_changes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchers_module, "CHUNK_CHANGES", chunk_changes)
    world = World(1)
    set_keys(world, "a", "ab", "ab", "ab", "a", "ab", "b")
    set_keys(world, "a")
    assert [event.more for event in resume(world, "a").events] == [True] * 5 + [False, False]
    assert [event.more for event in resume(world, "a", is_exact=True).events] == [True, False, False]


@pytest.mark.parametrize(("cache_bytes", "encoded"), [(10**6, 1000), (1000, 3000)])
def test_watchers_resuming_from_the_same_token_share_cached_encoded_events(
    cache_bytes: int, encoded: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_cache, "CACHE_BYTES_MAX", cache_bytes)
    world = World(1)
    cursors: list[object] = []
    world.watchers = Watchers(world.merge, EventStream(lambda cursor: cursors.append(cursor) or token(*cursor)))
    keys = [f"a{number}" for number in range(1000)]
    set_keys(world, *keys)
    for _ in range(3):
        assert [event.key for event in resume(world, "a").events] == keys
    assert len(cursors) == encoded
    assert [event.key for event in resume(world, "a99").events] == [key for key in keys if key.startswith("a99")]
    assert not resume(world, "a", is_exact=True).events


@pytest.mark.parametrize("prefix", ["", "zz"])
def test_a_watcher_with_a_goal_gets_one_heartbeat_as_soon_as_the_node_has_reached_it(prefix: str) -> None:
    world = World(1)
    world.begin(connection := Connection(prefix, Place(1)))
    world.write()
    world.watchers.tell_when_at(connection, {1: world.index})
    while world.watchers.step():
        pass
    assert connection.last == token(Place(1))
    world.settle()
    assert connection.last == token(Place(world.index))
    world.check(connection)
    connection.last = ""
    world.settle()
    assert connection.last == ""


def test_a_goal_that_is_not_reached_is_dropped() -> None:
    world = World(1)
    world.begin(connection := Connection("zz", Place(1)))
    world.watchers.tell_when_at(connection, {1: 1, 2: 1})
    world.settle()
    assert world.watchers.follow()
    for _ in range(2 * watchers_module.GOAL_BEATS):
        world.watchers.beat()
    assert not world.watchers.follow()
