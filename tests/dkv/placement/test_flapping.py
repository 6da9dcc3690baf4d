"""For how long a node gets no leadership after its faults."""

import pytest

from dkv.placement.flapping import FlapDamper


@pytest.mark.parametrize(
    ("excuses_first", "faulty_at", "hold_s"),
    [
        (True, [0], 0),
        (True, range(200), 0),
        (True, [0, 20], 30),
        (True, [0, 20, 100], 60),
        (True, [0, 130], 0),
        (False, [0], 30),
        (False, range(200), 30),
        (False, [0, 100], 60),
        (False, [0, 200], 30),
        (False, range(0, 200, 10), 600),
    ],
)
def test_a_flapping_node_is_denied_leadership_for_the_expected_time_after_its_last_fault(
    excuses_first, faulty_at, hold_s
):
    damper = FlapDamper(excuses_first=excuses_first)
    held_s = 0
    for now in range(1000):
        damper.observe(["n1"] if now in faulty_at else [], now)
        if now >= faulty_at[-1] and "n1" in damper.held(now):
            held_s += 1
    assert held_s == hold_s


@pytest.mark.parametrize(
    ("events_at", "held_until"), [([0], 30), ([0, 20], 30), ([0, 30], 90), ([0, 629], 689), ([0, 630], 660)]
)
def test_the_leadership_ban_of_a_flapping_node_doubles_if_it_fails_again_soon_after_the_ban(events_at, held_until):
    damper = FlapDamper(excuses_first=False, forget_s=600)
    for now in events_at:
        damper.note_event("n1", now)
    assert damper.held(held_until - 1) == {"n1"}
    assert damper.held(held_until) == set()
