"""Whoever watches gets each change of its prefix once, in order, whatever happens: to it, to others, to the node."""

from collections.abc import Callable

import pytest

from dkv.api.events import EventStream
from dkv.errors import ShuttingDown
from dkv.kv import history as history_module
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.history import Place
from dkv.watch import chunk_cache
from dkv.watch import watchers as watchers_module
from dkv.watch.watchers import Watchers
from tests.dkv.kv.changes import concerns
from tests.dkv.watch.fake_connection import Connection, token
from tests.dkv.watch.watched_node import World, _behind, place_of
from tests.tiers import scaled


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
