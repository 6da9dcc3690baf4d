"""Delta debugging finds the items that are needed, in few trials."""

from collections.abc import Sequence

from dkv_harness.checker.delta_debugging import minimize
from hypothesis import given, settings
from hypothesis import strategies as st


@given(st.integers(1, 24), st.sets(st.integers(0, 23), max_size=4))
@settings(max_examples=100, deadline=None, derandomize=True)
def test_minimize_finds_exactly_the_needed_items_in_few_trials(count: int, needed: set[int]) -> None:
    needed = {number for number in needed if number < count}
    tried = 0

    def fails(items: Sequence[int]) -> bool:
        nonlocal tried
        tried += 1
        return needed <= set(items)

    assert minimize(range(count), fails) == sorted(needed)
    assert tried <= 2 * (len(needed) + 1) * (count.bit_length() + 1)
