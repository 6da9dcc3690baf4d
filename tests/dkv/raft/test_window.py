"""Flow control: what frees the window, and how its limit follows a modelled link."""

import heapq

import pytest

from dkv.raft.link_rate import FIRST_LIMIT_BYTES, IDLE_S, LIMIT_BYTES_MIN, LinkRate
from dkv.raft.window import Window

BYTES_MAX = 8 << 20
FAR_AHEAD = 1 << 40


def window_with(*sizes_bytes, bytes_max=100):
    window = Window(bytes_max, LinkRate())
    for number, size_bytes in enumerate(sizes_bytes, 1):
        window.sent(10 * number, size_bytes, 0.0)
    return window


@pytest.mark.parametrize(("index", "left_bytes"), [(9, 120), (10, 90), (25, 50), (30, 0)])
def test_only_acknowledged_appends_are_released_from_the_send_window(index, left_bytes):
    window = window_with(30, 40, 50)
    window.acknowledged(index, 1.0)
    window.acknowledged(index, 2.0)
    assert window.in_flight_bytes == left_bytes


def test_refused_appends_stay_in_the_send_window_until_a_later_message_is_acknowledged():
    window = window_with(60)
    window.refused()
    window.sent(10, 50, 0.0)
    assert window.is_full(0)
    window.acknowledged(5, 1.0)
    assert window.in_flight_bytes == 50


def test_sending_beyond_the_window_is_an_error():
    with pytest.raises(AssertionError, match="120 bytes in flight"):
        window_with(120, 1)


def test_the_bandwidth_limit_applies_only_to_a_follower_that_lacks_committed_entries():
    window = window_with(FIRST_LIMIT_BYTES, bytes_max=BYTES_MAX)
    window.acknowledged(5, 0.0)
    assert not window.is_full(5)
    assert window.is_full(6)


def test_received_but_unacknowledged_bytes_count_against_the_window_but_not_the_bandwidth_limit():
    window = window_with(FIRST_LIMIT_BYTES, bytes_max=FIRST_LIMIT_BYTES + 1)
    window.received(10, 1.0)
    assert not window.is_full(FAR_AHEAD)
    window.sent(20, 1, 1.0)
    window.received(20, 2.0)
    assert window.is_full(FAR_AHEAD)


def catch_up(rate, bytes_per_s, latency_s, *, groups=1, append_bytes=LIMIT_BYTES_MIN, began=0.0, seconds=20):
    """Return the share of the link that endless catch-ups use, and their longest queue in the second half."""
    windows = [Window(BYTES_MAX, rate) for _ in range(groups)]
    replies = [(began, group, 0) for group in range(groups)]
    busy_until = index = longest_s = 0
    while replies[0][0] < began + seconds:
        now, group, acknowledged = heapq.heappop(replies)
        windows[group].acknowledged(acknowledged, now)
        while not windows[group].is_full(FAR_AHEAD):
            index += 1
            windows[group].sent(index, append_bytes, now)
            busy_until = max(busy_until, now) + append_bytes / bytes_per_s
            heapq.heappush(replies, (busy_until + latency_s, group, index))
        if now > began + seconds / 2:
            longest_s = max(longest_s, busy_until - now)
    return (index - len(replies)) * append_bytes / bytes_per_s / seconds, longest_s


@pytest.mark.parametrize(
    ("mbit", "latency_s", "options", "queue_s_max"),
    [
        (1, 0.003, {}, 1.1),
        (20, 0.003, {}, 0.15),
        (20, 0.003, {"append_bytes": 900_000}, 0.75),
        (200, 0.1, {}, 0.3),
        (4, 0.003, {"groups": 6, "seconds": 200}, 2.0),
        (100, 0.003, {"groups": 6}, 0.15),
    ],
)
def test_a_catch_up_saturates_the_link_while_keeping_the_queue_short(mbit, latency_s, options, queue_s_max):
    share, queue_s = catch_up(LinkRate(), mbit * 125_000, latency_s, **options)
    assert share > 0.95
    assert queue_s < queue_s_max


@pytest.mark.parametrize(
    ("bytes_per_s", "latency_s"), [(1e6, 0.003), (1e7, 0.2)], ids=["less bandwidth", "more latency"]
)
@pytest.mark.parametrize("append_bytes", [LIMIT_BYTES_MIN, 200_000])
def test_the_send_limit_adapts_when_a_links_bandwidth_or_latency_changes(bytes_per_s, latency_s, append_bytes):
    rate = LinkRate()
    catch_up(rate, 1e7, 0.003, seconds=2)
    share, queue_s = catch_up(rate, bytes_per_s, latency_s, append_bytes=append_bytes, began=2.0)
    assert share > 0.85
    assert queue_s < 0.7


def test_the_send_limit_resets_to_its_initial_value_after_an_idle_period():
    rate = LinkRate()
    catch_up(rate, 1e8, 0.003, seconds=0.2)
    assert rate.limit_bytes > 1e6
    rate.expire(2 * IDLE_S)
    assert rate.limit_bytes == FIRST_LIMIT_BYTES
