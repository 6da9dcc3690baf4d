"""How many seeds or examples a randomized test tries: all in the whole suite, and a share among the fast tests."""

import math

FAST_SHARE = 0.25

is_fast = False
"""Whether the slow tests are left out. ``conftest`` sets it before any test file is imported."""


def scaled(count: int) -> int:
    """Return how many of ``count`` seeds or examples to try in this run. The result is at least 1."""
    return math.ceil(count * FAST_SHARE) if is_fast else count
