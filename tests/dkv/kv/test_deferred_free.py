"""The last of many removed rows are freed a few at a time, and the state does not depend on when."""

from itertools import pairwise
from weakref import WeakSet

import pytest

from dkv.kv.deferred_free import DROPPED_MAX, HELD_MAX, SLOW_LISTS, DeferredFree, emptied
from dkv.kv.state_machine import KeyValue
from tests.dkv.kv.changes import CLOCK, apply, delete_prefix, put


class Thing:
    def __init__(self, alive: WeakSet[Thing]) -> None:
        alive.add(self)


@pytest.mark.plain
def test_removed_objects_are_freed_a_few_at_a_time() -> None:
    alive, deferred_free = WeakSet(), DeferredFree()
    for _ in range(HELD_MAX):
        deferred_free.keep(Thing(alive), Thing(alive))
    for left in range(HELD_MAX - DROPPED_MAX, -1, -DROPPED_MAX):
        assert (deferred_free.drop(), len(alive)) == (left == 0, left)


def test_when_many_lists_are_emptied_the_first_are_freed_whole_and_the_last_in_small_steps() -> None:
    alive = WeakSet()
    lists = [[Thing(alive) for _ in range(200)] for _ in range(SLOW_LISTS + 2)]
    counts = [len(alive), *(len(alive) for _ in emptied(lists))]
    dropped = [before - after for before, after in pairwise(counts)]
    assert (dropped[:2], max(dropped[2:]), counts[-1]) == ([200, 200], DROPPED_MAX, 0)


@pytest.mark.parametrize("ttl_ms", [0, 10], ids=["deleted", "expired"])
def test_delaying_the_freeing_of_removed_rows_does_not_change_results_or_the_state_hash(ttl_ms: int) -> None:
    tidied, untidy = KeyValue(), KeyValue()
    keys = [put(f"a/{number}", ttl_ms=ttl_ms) for number in range(1200)]
    entries = [keys, [CLOCK if ttl_ms else delete_prefix("a/")], [put("a/1")], [CLOCK], [CLOCK]]
    for second, commands in enumerate(entries):
        assert apply(tidied, *commands, time_ms=second * 1000) == apply(untidy, *commands, time_ms=second * 1000)
        assert any(tidied.tidy() for _ in range(HELD_MAX))
        assert tidied.digest() == untidy.digest()
    assert not untidy.tidy()
