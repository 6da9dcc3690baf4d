"""A mirror reads the positions in the tokens that nodes write."""

import math

import pytest

from dkv.protocol.positions import entries_until
from dkv.store.cursors import NO_CUT, Cursor, Position, encode_cursor


def token(*positions):
    return encode_cursor(Cursor(7, tuple(Position(*each) for each in positions)))


@pytest.mark.parametrize(
    ("here", "goal", "entries"),
    [
        (token((1, 5)), token((1, 8)), 3),
        (token((1, 8)), token((1, 8)), 0),
        (token((1, 8, 2)), token((1, 8)), 0),
        (token((1, 9)), token((1, 8)), 0),
        (token((1, 50), (2, 3)), token((1, 8), (2, 4)), 1),
        (token((1, 50)), token((1, 8), (2, 4)), 4),
        (token((1, 1), (2, 4)), token((2, 4), (NO_CUT, 99)), 0),
        ("no token", token((1, 8)), 8),
        (token((1, 8)), "ünreadable", math.inf),
        (token((1, 8)), "", math.inf),
    ],
)
def test_the_distance_to_a_goal_counts_the_groups_in_which_the_goal_is_ahead(here, goal, entries):
    assert entries_until(here, goal) == entries
