"""How long writes wait for the entry that is on its way."""

import pytest

from dkv.store.batch_delay import BatchDelay


def held_until(batch_delay, now):
    return batch_delay.held_until(now, 1, is_urgent=False)


def delay_ms_after(entries, flush_ms, voters=3):
    """``entries`` has the time, the duration in ms and the voters of each earlier entry."""
    batch_delay = BatchDelay()
    for now, duration_ms, earlier_voters in entries:
        batch_delay.proposed(now, earlier_voters, flush_ms / 1000, 1, 100)
        batch_delay.applied(duration_ms / 1000, now, 1)
        batch_delay.ended()
    assert not held_until(batch_delay, 100.0)
    batch_delay.proposed(100.0, voters, flush_ms / 1000, 1, 100)
    assert held_until(batch_delay, 100.0)
    assert not held_until(batch_delay, held_until(batch_delay, 100.0))
    return round(1000 * (held_until(batch_delay, 100.0) - 100.0), 3)


@pytest.mark.parametrize(
    ("flush_ms", "round_trip_ms", "delay_ms"),
    [(0.2, 0.3, 11), (2, 1, 16), (8, 1, 28), (20, 0, 50), (1, 3, 2), (4, 10, 4), (0, 40, 2)],
)
def test_the_batch_delay_depends_on_flush_time_and_round_trip_time(flush_ms, round_trip_ms, delay_ms):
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
def test_the_batch_delay_ignores_timings_that_are_old_or_from_a_different_cluster_size(entries, delay_ms):
    assert delay_ms_after(entries, 0.5) == delay_ms


def test_held_writes_are_released_when_the_last_entry_in_flight_completes():
    batch_delay = BatchDelay()
    batch_delay.proposed(0.0, 3, 0.0, 1, 100)
    batch_delay.proposed(0.0, 3, 0.0, 1, 100)
    batch_delay.ended()
    assert held_until(batch_delay, 0.0)
    batch_delay.ended()
    assert not held_until(batch_delay, 0.0)


def test_a_group_of_25_voters_delays_writes_for_batching_longer_than_a_group_of_9():
    for voters, holds in ((9, False), (25, True)):
        batch_delay = BatchDelay()
        batch_delay.proposed(0.0, voters, 0.0, 1, 100)
        assert bool(held_until(batch_delay, 0.1)) == holds
        batch_delay.ended()
        assert not held_until(batch_delay, 0.1)


@pytest.mark.parametrize(
    ("flush_s", "entry_s", "size_bytes", "is_urgent", "is_held"),
    [
        pytest.param(0.002, 0.003, 4000, False, True, id="between zones"),
        pytest.param(0.002, 0.003, 4000, True, False, id="an urgent write"),
        pytest.param(0.002, 0.003, 400_000, False, False, id="large values"),
        pytest.param(0.0002, 0.001, 4000, False, False, id="a very quick disk"),
        pytest.param(0.002, 0.04, 4000, False, False, id="between regions"),
    ],
)
def test_writes_wait_for_batching_only_until_the_usual_batch_size_is_reached(
    flush_s, entry_s, size_bytes, is_urgent, is_held
):
    batch_delay = BatchDelay()
    for now in (1.0, 2.0):
        batch_delay.proposed(now - entry_s, 3, flush_s, 4, size_bytes)
        batch_delay.applied(entry_s, now, 4)
        batch_delay.ended()
    assert batch_delay.held_until(2.0, 3, is_urgent=is_urgent) == (2.0 + entry_s if is_held else 0)
    assert not batch_delay.held_until(2.0, 4, is_urgent=is_urgent)
