"""How long writes wait for the entry that is on its way."""

import pytest

from dkv.store.batch_delay import BatchDelay


def delay_ms_after(entries, flush_ms, voters=3):
    """``entries`` has the time, the duration in ms and the voters of each earlier entry."""
    batch_delay = BatchDelay()
    for now, duration_ms, earlier_voters in entries:
        batch_delay.proposed(now, earlier_voters, flush_ms / 1000)
        batch_delay.applied(duration_ms / 1000, now)
        batch_delay.ended()
    assert not batch_delay.holds(100.0)
    batch_delay.proposed(100.0, voters, flush_ms / 1000)
    assert batch_delay.holds(100.0)
    assert not batch_delay.holds(batch_delay.until)
    return round(1000 * (batch_delay.until - 100.0), 3)


@pytest.mark.parametrize(
    ("flush_ms", "round_trip_ms", "delay_ms"),
    [(0.2, 0.3, 11), (2, 1, 16), (8, 1, 28), (20, 0, 50), (1, 3, 2), (4, 10, 4), (0, 40, 2)],
)
def test_the_delay_follows_flush_and_round_trip(flush_ms, round_trip_ms, delay_ms):
    assert delay_ms_after([(99, flush_ms + round_trip_ms, 3)], flush_ms) == delay_ms


@pytest.mark.parametrize(
    ("entries", "delay_ms"),
    [
        pytest.param([(93, 1, 3), (96, 40, 3), (99, 40, 3)], 12, id="a queue"),
        pytest.param([(87, 1, 3), (93, 40, 3), (99, 40, 3)], 2, id="a lasting distance"),
        pytest.param([(10, 1, 3), (99, 40, 3)], 2, id="a distance after a pause"),
        pytest.param([(98, 1, 1), (99, 40, 3)], 2, id="a founder that was alone"),
    ],
)
def test_only_a_recent_entry_of_the_same_voters_shows_a_near_majority(entries, delay_ms):
    assert delay_ms_after(entries, 0.5) == delay_ms


def test_writes_go_when_the_last_entry_has_ended():
    batch_delay = BatchDelay()
    batch_delay.proposed(0.0, 3, 0.0)
    batch_delay.proposed(0.0, 3, 0.0)
    batch_delay.ended()
    assert batch_delay.holds(0.0)
    batch_delay.ended()
    assert not batch_delay.holds(0.0)


def test_a_large_group_waits_longer_for_its_entry_in_flight():
    for voters, holds in ((9, False), (25, True)):
        batch_delay = BatchDelay()
        batch_delay.proposed(0.0, voters, 0.0)
        assert batch_delay.holds(0.1) == holds
        batch_delay.ended()
        assert not batch_delay.holds(0.1)
