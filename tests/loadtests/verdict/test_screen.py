"""What is left of a passing test's lines, as the list of events grows."""

from dataclasses import replace

import pytest
from dkv_harness.load.verdict import screen

from tests.loadtests.scripted import Route, Script, played


@pytest.mark.parametrize(("events", "has_names", "has_all"), [(1, True, True), (11, False, True), (14, False, False)])
def test_the_terminal_summary_drops_other_lines_to_keep_a_row_for_each_event(
    events: int, has_names: bool, has_all: bool
) -> None:
    routes = (Route("GET", "look", 0.01, 0.1), Route("POST", "buy", 0.01, 0.1))
    verdict = played(Script(routes, (), "hangs", 0), "stall<1s")
    verdict = replace(verdict, costs=[verdict.costs[0], *[verdict.costs[1]] * events])
    shown = screen.fitted([*verdict.ranked_figures("dkv", ["node"] * 3), *verdict.ranked_table(0)], 23, is_kept=False)
    first_words = [line.partition(" ")[0] for line in shown]
    assert len(shown) <= 23
    assert {str(number + 1) for number in range(events)} <= {*first_words}
    assert ("buy" in first_words, "all" in first_words, screen.MORE in shown) == (has_names, has_all, not has_names)
