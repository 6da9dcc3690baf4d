"""The record of a test with events says for each window what its latency was, and which terms held in it."""

import pytest

from tests.loadtests.scripted import Route, Script, played

BUY = Route("POST", "buy", 0.01, 0.02)
LOOK = Route("GET", "look", 0.01, 0.02)
SCRIPT = Script((BUY, LOOK), (BUY,), "slows", 2, is_open_loop=True)
"""For two seconds after the event, "buy" takes 100 ms in place of 10."""


def test_latency_outside_events_is_recorded_separately_from_latency_during_events():
    result = played(SCRIPT, "p99<50ms").result
    latencies_ms = [result.undisturbed.p50_ms, result.undisturbed.p99_ms, result.events[0].p99_ms]
    assert latencies_ms == pytest.approx([10, 10, 100])
    assert result.terms == {"p99<50ms": False}


@pytest.mark.parametrize(
    ("term", "undisturbed", "in_event"),
    [
        ("p99<50ms", True, False),
        ("p99<5ms", False, False),
        ("p50<50ms", True, True),
        ("p90<50ms", True, False),
        ("mean<15ms", True, False),
        ("max<50ms", True, False),
        ("buy.p99<50ms", True, False),
        ("look.p99<50ms", True, True),
        ("rate>90", True, True),
        ("failures=0", True, True),
        ("stall<50ms", True, False),
        ("recovery<1s", None, False),
        ("1.stall<50ms", None, False),
        ("buy.failures=0", None, None),
        ("other.p99<1s", None, None),
    ],
)
def test_each_requirement_is_evaluated_separately_for_each_event_and_outside_events(term, undisturbed, in_event):
    result = played(SCRIPT, term).result
    found = [window.terms.get(term) for window in (result.undisturbed, *result.events)]
    assert [each and each.held for each in found] == [undisturbed, in_event]
