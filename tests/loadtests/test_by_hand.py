"""Which rows the conditions of a timeline become, with a list of events and without."""

import pytest
from dkv_harness.load import by_hand
from dkv_harness.load.timeline import Condition, Span
from dkv_harness.measures.event_costs import EventWindow


def spans(*told: tuple[str, float, float]) -> list[Span]:
    """Of a test from 0 to 60 s."""
    return [Span(Condition(label), from_s, to_s) for label, from_s, to_s in (("n1 leads", 0, 60), *told)]


@pytest.mark.parametrize(
    ("told", "rows"),
    [
        ([("n2 paused", 10, 20)], [("pause n2", 9.5, 20), ("resume n2", 20, 24)]),
        ([("n2 paused", 10, 60)], [("pause n2", 9.5, 60)]),
        ([("n1 killed", 10, 60), ("no leader", 10, 11), ("n2 leads", 11, 60)], [("kill n1", 9.5, 14)]),
        ([("n2 stopping", 10, 10.3), ("n2 stopped", 10.3, 10.5), ("n2 starting", 10.5, 13)], [("restart n2", 9.5, 14)]),
        ([("n4 starting", 10, 12), ("n4 joins", 13, 13)], [("add n4", 9.5, 14)]),
        ([("n2 leads", 10, 60)], [("transfer n2", 9.5, 14)]),
        ([("cut: n1 ↮ n2", 10, 12)], [("cut: n1 ↮ n2", 9.5, 12), ("heal", 12, 16)]),
    ],
)
def test_an_event_by_hand_gets_a_row_after_a_quiet_one(told: list, rows: list) -> None:
    quiet, *found = by_hand.windows(spans(*told), [], 0, 60, 4)
    assert (quiet.command, quiet.from_s, quiet.to_s) == ("quiet", 5.5, 9.5)
    assert [(each.command.removesuffix(", by hand"), each.from_s, each.to_s) for each in found] == rows


def test_what_was_so_from_the_start_is_no_event() -> None:
    assert by_hand.windows(spans(("n3 killed", 0.1, 60)), [], 0, 60, 4) == []


def test_a_listed_event_has_one_row_which_an_event_by_hand_cuts_short() -> None:
    listed = [EventWindow("quiet", 1, 1, 5), EventWindow("kill n2", 5, 5.25, 30, given_s=5.25, done_s=5.5)]
    found = by_hand.windows(spans(("n2 killed", 5.4, 60), ("n3 paused", 20, 60)), listed, 1, 30, 4)
    assert [(each.command, each.to_s) for each in found] == [("quiet", 5), ("kill n2", 19.5), ("pause n3, by hand", 30)]


def test_a_fault_that_silenced_its_node_is_dated_by_the_silence() -> None:
    seen = spans(("n2 does not answer", 7.5, 15), ("n2's disk is slower by 10000 ms", 15, 60))
    listed = [EventWindow("quiet", 1, 1, 5), EventWindow("slow-disk n2 10s", 5, 5.25, 30, given_s=5.25, done_s=5.3)]
    assert by_hand.windows(seen, listed, 1, 30, 4) == listed
    assert [each.from_s for each in by_hand.windows(seen, [], 1, 30, 4)] == [3, 7]
