"""Undoing changes gives a state that existed, however their times are ordered, or names what is unknown."""

import random
from collections import defaultdict
from datetime import UTC, datetime, timedelta

import pytest

from dkv.cli.past import Listed, state_at
from dkv.client import Change, ChangedValue, Item
from dkv.protocol.changes import EarlierChanges, PurgedKeys
from tests.tiers import scaled

START = datetime(2027, 1, 5, tzinfo=UTC)


def at(time_s: float) -> datetime:
    return START + timedelta(seconds=time_s)


class Store:
    """A store that remembers all its states, and lists the newest ``versions_max`` changes of each key."""

    def __init__(self, *, is_sharded: bool, versions_max: int = 100) -> None:
        self._is_sharded, self._versions_max = is_sharded, versions_max
        self.values: dict[str, ChangedValue] = {}
        self.states: list[dict[str, str]] = [{}]
        self.changes: dict[str, list[Change]] = defaultdict(list)
        self.purges: list[PurgedKeys] = []

    def write(self, time_s: float, ttl: float | None = None, **values: str | None) -> None:
        revision = len(self.states)
        for key, value in values.items():
            old = self.values.pop(key, None)
            new = None if value is None else self.values.setdefault(key, ChangedValue(value, revision, ttl))
            chain = self.changes[key]
            earlier = EarlierChanges(max(each.time for each in chain), chain[-1].revision) if chain else None
            sequence = ord(key) * self._is_sharded  # Each key is in a group of its own.
            chain.append(Change(key, at(time_s), "", "set", old, new, revision, len(chain), sequence, earlier))
        self.states.append({key: each.val for key, each in self.values.items()})

    def purge(self, time_s: float, key: str, *, prefix: bool = False) -> None:
        self.changes = defaultdict(list, {other: chain for other, chain in self.changes.items() if other[0] != key})
        self.purges.append(PurgedKeys(key, prefix, at(time_s), 0 if self._is_sharded else len(self.states) - 1))

    def listed(self) -> Listed:
        return Listed(
            [each for chain in self.changes.values() for each in chain[-self._versions_max :]], [*self.purges]
        )

    def snapshot(self) -> list[Item]:
        return [Item(key, each.val, each.revision, each.ttl) for key, each in self.values.items()]

    def past(self, time_s: float, now_s: float = 1000) -> tuple[dict[str, object], list[str]]:
        found = state_at(at(time_s), at(now_s), self.listed(), self.snapshot(), self.listed())
        return {item.key: item.value for item in found.items}, found.unknown + [
            f"{each}*" for each in found.unknown_prefixes
        ]


@pytest.fixture(params=[False, True], ids=["one group", "sharded"])
def is_sharded(request) -> bool:
    return request.param


def test_the_time_of_a_change_gives_the_state_just_before_it(is_sharded):
    store = Store(is_sharded=is_sharded)
    for time_s, values in enumerate([{"a": "1"}, {"a": "2", "b": "2"}, {"a": None}, {"b": "3"}]):
        store.write(time_s, **values)
    assert [store.past(time_s) for time_s in range(5)] == [(state, []) for state in store.states]


def test_a_batch_that_committed_after_a_change_with_a_later_time_is_undone_as_a_whole(is_sharded):
    store = Store(is_sharded=is_sharded)
    store.write(90, a="0", b="0")
    store.write(105, a="1")
    store.write(100, a="2", b="2")
    store.write(99, b="3", c="3")
    assert store.past(103) == ({"a": "0", "b": "0"}, [])


def test_in_one_group_the_order_of_unrelated_keys_does_not_depend_on_clocks():
    store = Store(is_sharded=False)
    store.write(105, a="first")
    store.write(100, b="second")
    assert store.past(103) == ({}, [])


@pytest.mark.parametrize(("now_s", "ttl_s"), [(12, 3), (14.999, 0.001), (15, None)])
def test_a_key_is_revived_only_for_the_rest_of_its_time_to_live(now_s, ttl_s):
    store = Store(is_sharded=False)
    store.write(0, ttl=5, a="1")  # The test's store does not count down, so the deletion finds 5 s left.
    store.write(10, a=None)
    found = state_at(at(10), at(now_s), store.listed(), [], store.listed())
    assert found.items == ([] if ttl_s is None else [Item("a", "1", 1, ttl_s)])


def test_a_key_with_too_many_changes_is_unknown_and_stays_as_it_is_now(is_sharded):
    store = Store(is_sharded=is_sharded, versions_max=2)
    for time_s in range(1, 5):
        store.write(time_s, a=str(time_s))
    store.write(5, b="5")
    assert store.past(2) == ({"a": "4"}, ["a"])
    assert store.past(3) == ({"a": "2"}, [])


@pytest.mark.parametrize(("prefix", "name"), [(False, "a"), (True, "a*")])
def test_purged_keys_are_unknown_until_their_purge(is_sharded, prefix, name):
    store = Store(is_sharded=is_sharded)
    store.write(1, a="1", b="1")
    store.purge(2, "a", prefix=prefix)
    store.write(3, a="3", b="3")
    assert store.past(1) == ({"a": "3"}, [name])
    assert store.past(3) == ({"a": "1", "b": "1"}, [])


def test_a_purge_is_noticed_although_its_clock_was_behind():
    store = Store(is_sharded=False)
    store.write(100, a="1", b="1")
    store.purge(2, "a")
    assert store.past(50) == ({"a": "1"}, ["a"])


def test_a_purge_that_is_unfinished_or_ran_during_the_export_makes_its_keys_unknown():
    store = Store(is_sharded=True)
    store.write(1, a="1")
    first = store.listed()
    store.purge(2, "a")
    assert state_at(at(9), at(9), first, store.snapshot(), store.listed()).unknown == ["a"]
    store.purges = [PurgedKeys("a", False, None, 0)]
    assert store.past(9)[1] == ["a"]


@pytest.mark.parametrize("seed", range(scaled(400)))
def test_the_result_is_a_state_that_existed_with_any_clocks_and_with_writes_during_the_export(seed, is_sharded):
    """In a sharded cluster only shared keys order two writes, so there each write shares one with the one before."""
    rng = random.Random(seed)
    store = Store(is_sharded=is_sharded, versions_max=rng.choice([3, 8, 100]))
    skew_s = rng.choice([0, 3, 30])
    keys = ["a"]

    def write_some(count: int) -> None:
        nonlocal keys
        for _ in range(count):
            keys = sorted({*rng.sample("abcde", rng.randint(1, 2)), *[rng.choice(keys)] * is_sharded})
            number = len(store.states)
            values = {key: None if key in store.values and rng.random() < 0.3 else str(number) for key in keys}
            store.write(number + rng.uniform(-skew_s, skew_s), **values)

    write_some(12)
    first = store.listed()
    write_some(rng.choice([0, 2]))
    snapshot = store.snapshot()
    write_some(rng.choice([0, 2, 9]))
    time_s = rng.uniform(0, 20)
    found = state_at(at(time_s), at(99), first, snapshot, store.listed())
    state = {item.key: item.value for item in found.items}
    if not found.unknown:
        assert state in store.states
    if not skew_s:
        wanted = store.states[min(12, int(time_s))]
        known = set("abcde") - set(found.unknown)
        assert {key: state.get(key) for key in known} == {key: wanted.get(key) for key in known}
