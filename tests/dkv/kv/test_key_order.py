"""The order of keys agrees with a sorted list, whatever came and went, and in whichever portions."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.kv import key_order
from dkv.kv.key_order import KeyOrder, end_of
from tests.tiers import scaled

KEYS = [
    f"{first}{second}" for first in ("a", "b", "é", "\uffff", "\U0001f600", "\U0010ffff") for second in "0123456789"
]
STEPS = st.one_of(
    st.tuples(st.just("add"), st.lists(st.sampled_from(KEYS), max_size=12)),
    st.tuples(st.just("remove"), st.lists(st.sampled_from(KEYS), max_size=12)),
    st.tuples(st.just("settle"), st.just([])),
    st.tuples(st.just("cut"), st.lists(st.sampled_from([*KEYS, "", "a", "zz"]), min_size=2, max_size=2)),
    st.tuples(st.just("read"), st.lists(st.sampled_from([*KEYS, "", "a", "zz"]), min_size=2, max_size=2)),
)


class Ordered:
    """Keys in a set, and their order beside it."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.order = KeyOrder()

    def add(self, key: str) -> None:
        if key not in self.keys:
            self.keys.add(key)
            self.order.fresh.append(key)

    def remove(self, key: str) -> None:
        if key in self.keys:
            self.keys.remove(key)
            self.order.lost.append(key)

    def with_rows(self, names: list[str]) -> list[str]:
        return [name for name in names if name in self.keys]

    def settle(self) -> None:
        self.order.settle(self.with_rows)

    def cut(self, first: str, end: str) -> None:
        """A part goes, and is then taken apart from its beginning, while some of its keys go by themselves."""
        wanted = sorted(key for key in self.keys if first <= key < end)
        taken = self.order.cut(first, end, self.with_rows)
        self.keys.difference_update(wanted)
        left = set(wanted)
        assert len(taken) == len(wanted)
        for key in wanted[1::3]:
            left.remove(key)
            taken.lost.append(key)
        found: list[str] = []
        while some := taken.take(3, lambda names: [name for name in names if name in left]):
            assert len(some) == min(3, len(left) - len(found))
            found += some
            assert len(taken) == len(left) - len(found)
        assert found == sorted(left)

    def read(self, first: str, end: str | None = None, size: int = 3) -> list[str]:
        """What a reader makes of the names: each key that is there, once."""
        names: list[str] = []
        for part in self.order.slices(first, end, size):
            assert 0 < len(part) <= size
            names += part
        assert names == sorted(names)
        return [name for name in dict.fromkeys(names) if name in self.keys]

    def check_counts(self) -> None:
        """A chunk's names less those counted as gone are its keys."""
        assert len(self.order) == len(self.keys)
        self.order._distribute()
        order = self.order
        ends = [*order._bounds[1:], None]
        for chunk, gone, first, end in zip(order._chunks, order._gone, order._bounds, ends, strict=True):
            expected = [key for key in self.keys if first <= key and (end is None or key < end)]
            assert len(chunk) - gone == len(expected), (chunk, gone)
            assert gone or len(chunk) == len(set(chunk))


@given(st.lists(STEPS, max_size=60))
@settings(derandomize=True, max_examples=scaled(400), deadline=None)
def test_key_order_matches_a_sorted_list_after_random_operations(steps: list[tuple[str, list[str]]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_order, "CHUNK_KEYS", 4)
        patch.setattr(key_order, "WAITING_MAX", 5)
        patch.setattr(key_order, "RUN_KEYS", 2)
        ordered = Ordered()
        for step, keys in steps:
            if step == "read":
                first, end = keys
                assert ordered.read(first, end) == sorted(key for key in ordered.keys if first <= key < end)
            elif step == "cut":
                ordered.cut(min(keys), max(keys))
            elif step == "settle":
                ordered.settle()
                ordered.check_counts()
            else:
                for key in keys:
                    getattr(ordered, step)(key)
        assert ordered.read("") == sorted(ordered.keys)
        assert ordered.read("", size=1000) == sorted(ordered.keys, key=str.encode), "as their UTF-8 bytes are"


def test_the_sorted_key_index_keeps_few_short_chunks_under_random_additions_and_removals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_order, "CHUNK_KEYS", 16)
    monkeypatch.setattr(key_order, "WAITING_MAX", 16)
    monkeypatch.setattr(key_order, "RUN_KEYS", 2)
    rng, ordered = random.Random(3), Ordered()
    for _ in range(400):
        for _ in range(20):
            ordered.add(f"{rng.randrange(10**9):09}")
        ordered.settle()
    assert max(map(len, ordered.order._chunks)) < 4 * 16
    assert len(ordered.order._chunks) <= len(ordered.keys) / 16
    for key in rng.sample(sorted(ordered.keys), len(ordered.keys) - 10):
        ordered.remove(key)
        ordered.settle()
    ordered.check_counts()
    assert sum(map(len, ordered.order._chunks)) < 16 * len(ordered.order._chunks) + 10
    assert ordered.read("") == sorted(ordered.keys)


@pytest.mark.parametrize("seed", range(5))
def test_range_reads_between_random_writes_return_the_correct_sorted_keys(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(key_order, "CHUNK_KEYS", 128)
    monkeypatch.setattr(key_order, "WAITING_MAX", 16)
    monkeypatch.setattr(key_order, "RUN_KEYS", 3)
    rng, ordered, parts = random.Random(seed), Ordered(), set()
    for _ in range(300):
        for _ in range(rng.randrange(8)):
            (ordered.add if rng.random() < 0.8 else ordered.remove)(f"{rng.randrange(1000):03}")
        ordered.settle()
        first = f"{rng.randrange(1000):03}"
        end = f"{first[0]}x"
        assert ordered.read(first, end, rng.choice((1, 7))) == sorted(key for key in ordered.keys if first <= key < end)
        parts.update(map(len, ordered.order._ends))
    assert 4 <= max(parts) <= key_order.RUNS_MAX + 1
    ordered.read("")
    ordered.read("")
    assert max(map(len, ordered.order._ends)) <= 3, "chunks at rest are joined, but for a few names"


def test_adding_at_the_end_and_removing_at_the_start_keeps_the_chunk_count_small(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """New ones at the end, old ones go at the beginning: as of jobs, or of times."""
    monkeypatch.setattr(key_order, "CHUNK_KEYS", 16)
    monkeypatch.setattr(key_order, "WAITING_MAX", 16)
    monkeypatch.setattr(key_order, "RUN_KEYS", 2)
    ordered = Ordered()
    for number in range(5000):
        ordered.add(f"{number:09}")
        if number >= 50:
            ordered.remove(f"{number - 50:09}")
        ordered.settle()
    assert len(ordered.order._chunks) < 12
    assert ordered.read("") == sorted(ordered.keys)


def test_a_removed_and_re_added_key_is_counted_once_when_its_chunk_is_split(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_order, "CHUNK_KEYS", 4)
    monkeypatch.setattr(key_order, "WAITING_MAX", 1)
    monkeypatch.setattr(key_order, "RUN_KEYS", 2)
    ordered = Ordered()
    for key in "abcdefg":
        ordered.add(key)
    ordered.settle()
    monkeypatch.setattr(key_order, "WAITING_MAX", 100)
    monkeypatch.setattr(key_order, "RUN_KEYS", 2)
    ordered.remove("d")
    ordered.add("d")
    assert ordered.read("") == list("abcdefg")  # the chunk is full by now, with "d" in its middle twice
    ordered.settle()
    ordered.check_counts()


def test_removing_keys_by_prefix_leaves_no_empty_chunks_in_the_index() -> None:
    ordered = Ordered()
    for number in range(300):
        for key in (f"job/{number}/a", f"job/{number}/b", f"job/{number}x"):
            ordered.add(key)
        ordered.cut(f"job/{number}/", f"job/{number}0")
        ordered.check_counts()
    assert len(ordered.order._chunks) == 1
    assert ordered.read("") == sorted(ordered.keys)


def test_a_discarded_key_index_is_freed_in_several_steps() -> None:
    ordered = Ordered()
    for number in range(20_000):
        ordered.add(str(number))
        ordered.settle()
    assert sum(1 for _ in ordered.order.retire()) >= 5
    ordered.keys.clear()
    assert ordered.read("") == []


@pytest.mark.parametrize(
    ("prefix", "end"),
    [
        ("a", "b"),
        ("app/", "app0"),
        ("a\U0010ffff", "b"),
        ("\U0010ffff", None),
        ("", None),
        ("\ud7ff", "\ud800"),
        ("é", "ê"),
    ],
)
def test_the_upper_bound_of_a_prefix_sorts_after_every_key_with_that_prefix(prefix: str, end: str | None) -> None:
    assert end_of(prefix) == end
    for longer in (prefix, f"{prefix}\U0010ffff\U0010ffff"):
        assert end is None or prefix <= longer < end
