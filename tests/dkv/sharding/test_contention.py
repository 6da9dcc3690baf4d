"""What was found taken is remembered for a moment, by its keys or its prefix, and within a bound."""

import pytest

from dkv.kv.sharded.key_sets import KeySet
from dkv.sharding.two_phase_commit import NAMES_MAX, REMEMBERED_S, Contention

NOW = 100.0


def writes(*keys):
    return KeySet(writes=frozenset(keys))


@pytest.mark.parametrize(
    ("asked", "after_s", "is_likely"),
    [
        ([writes("a")], 0, True),
        ([writes("x"), KeySet(reads=frozenset("b"))], REMEMBERED_S / 2, True),
        ([KeySet(prefix="p/", clears=True)], 0, True),
        ([writes("x")], 0, False),
        ([KeySet(prefix="q/", clears=True)], 0, False),
        ([writes("a")], REMEMBERED_S, False),
        ([writes("a")], -1, False),
    ],
)
def test_only_keys_and_prefixes_with_a_recent_conflict_are_predicted_to_conflict(asked, after_s, is_likely):
    contention = Contention()
    contention.note([writes("a", "b"), KeySet(prefix="p/", clears=True)], NOW)
    assert contention.is_likely(asked, NOW + after_s) is is_likely


def test_repeated_conflicts_on_a_hot_key_do_not_delay_the_expiry_of_other_keys():
    contention = Contention()
    contention.note([writes("once")], NOW)
    for tenth in range(1, 12):
        contention.note([writes("hot")], NOW + tenth * REMEMBERED_S / 10)
    end = NOW + 1.1 * REMEMBERED_S
    assert (contention.is_likely([writes("once")], end), contention.is_likely([writes("hot")], end)) == (False, True)


def test_conflicts_on_new_keys_are_not_recorded_once_the_conflict_table_is_full():
    contention = Contention()
    contention.note([writes(*map(str, range(NAMES_MAX))), writes("late")], NOW)
    assert (contention.is_likely([writes("0")], NOW), contention.is_likely([writes("late")], NOW)) == (True, False)
