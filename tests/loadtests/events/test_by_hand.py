"""Which rows the testbed's record and the polls of a test become, with a list of events and without."""

import pytest
from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.crashes import Crash
from dkv_harness.load.counters.timeline import SILENT, Condition, Span
from dkv_harness.load.events.by_hand import Seen, windows
from dkv_harness.results.event_result import EventWindow

LIST, HAND = 1, 2


def spans(*told: tuple[str, str, float, float]) -> list[Span]:
    """Of a test from 0 to 60 s."""
    return [Span(Condition.of(node, state), *times_s) for node, state, *times_s in (("n1", "leads", 0, 60), *told)]


def act(command: str, at_s: float, pid: int = HAND) -> Act:
    verb, *nodes = command.split()
    return Act(verb, tuple(nodes), at_s, at_s, command, at_s, pid)


RESTART = [Act(verb, ("n2",), at_s, at_s, "restart any", 9, HAND) for verb, at_s in (("stop", 10), ("start", 11))]


@pytest.mark.parametrize(
    ("seen", "rows"),
    [
        (
            Seen(spans(("n2", "paused", 10.1, 20.1)), [act("pause n2", 10), act("resume n2", 20)]),
            [("pause n2, by hand", 9.75, 20), ("resume n2, by hand", 20, 24)],
        ),
        (
            Seen(acts=[act("isolate n2", 10), act("heal", 10.05)]),
            [("isolate n2, by hand", 9.75, 10.05), ("heal, by hand", 10.05, 14.05)],
        ),
        (Seen(spans(("n2", "leads", 11, 60)), [act("kill n1", 10)]), [("kill n1, by hand", 9.75, 14)]),
        (Seen(acts=RESTART), [("restart any, by hand (n2)", 9.75, 15)]),
        (Seen(spans(("n2", "leads", 11, 60)), crashes=[Crash("n1", 10, "")]), [("n1 dies", 9.75, 14)]),
        (Seen(spans(("n2", "paused", 10, 60))), [("pause n2, by hand", 9.5, 60)]),
        (Seen(spans(("n4", "joins", 10, 10))), [("add n4, by hand", 9.5, 14)]),
        (Seen(spans(("n2", "leads", 10, 60))), [("n2 takes the lead", 9.5, 14)]),
        (
            Seen(spans(("n1", SILENT, 10, 20), ("n2", "leads", 11, 60))),
            [("n1 falls silent", 9.5, 20), ("n1 answers again", 20, 24)],
        ),
    ],
)
def test_a_manual_event_gets_its_own_row_after_a_baseline_row(seen: Seen, rows: list) -> None:
    quiet, *found = windows(seen, [], 0, 60, 4)
    assert (quiet.command, quiet.from_s + 4, quiet.to_s) == ("quiet", rows[0][1], rows[0][1])
    assert [(each.title, each.from_s, each.to_s) for each in found] == rows


def test_a_fault_that_was_present_from_the_start_is_not_an_event() -> None:
    assert windows(Seen(spans(("n3", "paused", 0.1, 60))), [], 0, 60, 4) == []


LISTED = [EventWindow("quiet", 1, 1, 5), EventWindow("throttle n2 1%", 5, 5.25, 30, done_s=5.3)]


def test_a_manual_event_cuts_short_the_measuring_window_of_a_scheduled_event() -> None:
    found = windows(Seen(acts=[act("throttle n2", 5.25, LIST), act("kill n3", 6)], listed_by=LIST), LISTED, 1, 40, 4)
    assert [(each.command, each.to_s) for each in found[1:]] == [("throttle n2 1%", 5.75), ("kill n3, by hand", 30)]


def test_late_effects_of_a_scheduled_fault_are_not_reported_as_separate_events() -> None:
    polled = spans(("n2", SILENT, 15, 20), ("n3", "leads", 18, 60), ("n2", "paused", 25, 25.1))
    assert windows(Seen(polled, [act("throttle n2", 5.25, LIST)], listed_by=LIST), LISTED, 1, 30, 4) == LISTED
