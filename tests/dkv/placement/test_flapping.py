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
def test_the_hold_after_the_last_fault(excuses_first, faulty_at, hold_s):
    damper = FlapDamper(excuses_first=excuses_first)
    held_s = 0
    for now in range(1000):
        damper.observe(["n1"] if now in faulty_at else [], now)
        if now >= faulty_at[-1] and "n1" in damper.held(now):
            held_s += 1
    assert held_s == hold_s
