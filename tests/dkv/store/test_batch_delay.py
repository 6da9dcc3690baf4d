"""How long writes wait for the entry that is on its way."""

import pytest

from dkv.store.batch_delay import BatchDelay


@pytest.mark.parametrize(
    ("ways_s", "later_s", "patience_s"),
    [
        ([], 0.0, 0.002),
        ([0.02, 0.021, 0.02], 0.0, 0.002),
        ([0.001], 0.0, 0.01),
        ([0.008, 0.002, 0.009, 0.05], 5.0, 0.01),
        ([0.001, 0.05], 11.0, 0.002),
    ],
    ids=["nothing known", "far", "near", "near and queueing", "no longer near"],
)
def test_patience_goes_by_the_quickest_recent_entry(ways_s, later_s, patience_s):
    batch_delay, now = BatchDelay(), 100.0
    for way_s in ways_s:
        batch_delay.proposed(now)
        now += way_s
        batch_delay.applied(way_s, now)
        batch_delay.ended()
    now += later_s
    assert not batch_delay.holds(now)
    batch_delay.proposed(now)
    assert [batch_delay.holds(now + patience_s * share) for share in (0, 0.99, 1.01)] == [True, True, False]


def test_writes_go_when_the_last_entry_has_ended():
    batch_delay = BatchDelay()
    batch_delay.proposed(0.0)
    batch_delay.proposed(0.0)
    batch_delay.ended()
    assert batch_delay.holds(0.0)
    batch_delay.ended()
    assert not batch_delay.holds(0.0)


def test_a_large_group_waits_longer_for_its_entry_in_flight():
    for voters, holds in ((9, False), (25, True)):
        batch_delay = BatchDelay()
        batch_delay.proposed(0.0, voters)
        assert batch_delay.holds(0.1) == holds
        batch_delay.ended()
        assert not batch_delay.holds(0.1)
