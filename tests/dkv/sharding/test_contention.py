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
def test_only_what_was_taken_lately_is_likely_to_be(asked, after_s, is_likely):
    contention = Contention()
    contention.note([writes("a", "b"), KeySet(prefix="p/", clears=True)], NOW)
    assert contention.is_likely(asked, NOW + after_s) is is_likely


def test_a_steady_rush_for_some_keys_does_not_keep_others_remembered():
    contention = Contention()
    contention.note([writes("once")], NOW)
    for tenth in range(1, 12):
        contention.note([writes("hot")], NOW + tenth * REMEMBERED_S / 10)
    end = NOW + 1.1 * REMEMBERED_S
    assert (contention.is_likely([writes("once")], end), contention.is_likely([writes("hot")], end)) == (False, True)


def test_no_more_is_taken_in_once_it_is_full():
    contention = Contention()
    contention.note([writes(*map(str, range(NAMES_MAX))), writes("late")], NOW)
    assert (contention.is_likely([writes("0")], NOW), contention.is_likely([writes("late")], NOW)) == (True, False)
