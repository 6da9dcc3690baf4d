"""When a node's proposals are paced."""

import pytest

from dkv.raft.pacing import PERIOD_S, PERIOD_S_MAX, WRITE_S, WRITES_MIN, Pacing


def paced(ran_s, waited_s, writes):
    """After a second like this."""
    pacing = Pacing()
    pacing.observe(10.0, 5.0, 5.0)
    pacing.proposed(10.5, 1, writes)
    pacing.observe(11.0, 5.0 + ran_s, 5.0 + waited_s)
    return pacing


@pytest.mark.parametrize(
    ("ran_s", "waited_s", "writes", "period_s"),
    [
        (1.0, 0.0, 500, 0.0),
        (0.3, 0.2, 500, 0.0),
        (0.4, 0.4, 500, PERIOD_S),
        (0.2, 0.8, WRITES_MIN - 1, 0.0),
        (0.2, 0.8, WRITES_MIN, WRITES_MIN * WRITE_S),
        (0.2, 0.8, 500, 4 * PERIOD_S),
        (0.01, 0.99, 500, PERIOD_S_MAX),
        (0.0, 0.0, 500, 0.0),
    ],
    ids=[
        "a core of its own",
        "time to spare",
        "half a core",
        "few clients",
        "some",
        "short",
        "starved",
        "no word from the system",
    ],
)
def test_proposals_are_rate_limited_only_on_a_node_that_is_short_of_cpu_time(ran_s, waited_s, writes, period_s):
    assert paced(ran_s, waited_s, writes).period_s == pytest.approx(period_s)


def test_rate_limiting_admits_proposals_of_all_groups_together_and_delays_later_ones():
    pacing = paced(0.2, 0.8, 100)
    assert not pacing.holds(11.0, 7)
    pacing.proposed(11.0, 7, 100)
    assert [pacing.holds(11.001, 7), pacing.holds(11.001, 8), pacing.holds(pacing.until, 9)] == [False, True, False]
