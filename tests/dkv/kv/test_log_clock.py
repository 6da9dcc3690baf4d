"""What a leader writes as the time, told as stories: each step is a turn or an entry, at a second of its own clock."""

import random

import pytest

from dkv.kv.log_clock import LedTime, LogClock, promise

WALL_MS = 1_790_000_000_000
HOUR_MS = 3_600_000


class Node:
    """``state_ms``: the state's clock, the greatest time of any entry."""

    def __init__(self, state_ms: int = 0, index: int = 0) -> None:
        self.clock = LogClock()
        self.state_ms, self.index = state_ms, index

    def hears(self, time_ms: int, now: float) -> None:
        """An entry of another leader is applied."""
        self.index += 1
        self.state_ms = max(self.state_ms, time_ms)
        self.clock.follow(self.index, self.state_ms, now, leads=False)

    def writes(self, now: float, *, wall_ms: int = WALL_MS, applied_after_s: float = 0.0) -> int:
        """As the leader; the entry is applied a little later."""
        time_ms = self.clock.time_ms(self.state_ms or wall_ms, now)
        self.index += 1
        self.state_ms = max(self.state_ms, time_ms)
        self.clock.follow(self.index, self.state_ms, now + applied_after_s, leads=True)
        return time_ms


def test_the_log_clock_of_a_new_cluster_starts_at_wall_clock_time_and_ignores_later_jumps() -> None:
    node = Node()
    assert node.writes(500.0) == WALL_MS
    assert node.writes(501.5, wall_ms=WALL_MS + HOUR_MS) == WALL_MS + 1500
    assert node.writes(502.0, wall_ms=WALL_MS - HOUR_MS) == WALL_MS + 2000


def test_log_timestamps_do_not_drift_behind_because_of_commit_latency() -> None:
    node = Node()
    for number in range(1000):
        assert node.writes(number * 0.25, applied_after_s=0.2) == WALL_MS + number * 250


@pytest.mark.parametrize("ahead_ms", [0, HOUR_MS, -HOUR_MS, 30 * 365 * 24 * HOUR_MS])
def test_a_new_leader_continues_from_the_previous_leaders_timestamps_and_ignores_the_wall_clock(ahead_ms: int) -> None:
    node = Node()
    node.hears(WALL_MS + ahead_ms, 10.0)
    node.hears(WALL_MS + ahead_ms + 5000, 15.0)
    assert node.writes(17.0) == WALL_MS + ahead_ms + 7000


def test_log_time_does_not_advance_while_the_cluster_is_down() -> None:
    # A restart: the state comes from the disk, and the monotonic clock may begin anew.
    node = Node(state_ms=WALL_MS, index=77)
    node.clock.follow(77, WALL_MS, 3.0, leads=False)
    assert node.writes(4.0, wall_ms=WALL_MS + HOUR_MS) == WALL_MS + 1000


def test_applying_a_backlog_of_entries_does_not_move_the_log_clock_past_the_last_timestamp() -> None:
    node = Node()
    for second in range(60):
        node.hears(WALL_MS + second * 1000, 100.0)
    assert node.writes(100.0) == WALL_MS + 59_000


def test_the_log_clock_jumps_ahead_when_an_entry_with_a_later_timestamp_is_applied() -> None:
    node = Node()
    node.hears(WALL_MS, 10.0)
    assert node.writes(10.1) == WALL_MS + 100
    node.state_ms = WALL_MS + 800
    assert node.writes(10.2) == WALL_MS + 800
    assert node.writes(10.3) == WALL_MS + 900


def test_the_log_clock_never_goes_back_even_if_an_outdated_leader_writes_an_earlier_timestamp() -> None:
    node = Node()
    node.hears(WALL_MS, 10.0)
    node.hears(WALL_MS - HOUR_MS, 40.0)
    assert node.writes(41.0) == WALL_MS + 1000


def test_the_log_clock_of_a_reelected_leader_includes_the_time_between_the_two_terms() -> None:
    node = Node()
    node.writes(10.0)
    node.clock.follow(node.index, node.state_ms, 20.0, leads=False)
    assert node.writes(30.0) == WALL_MS + 20_000


def test_the_clock_that_pauses_without_a_leader_never_runs_backwards_or_faster_than_real_time() -> None:
    rng, now, before = random.Random(1), 0.0, 0.0
    led = LedTime(now)
    for _ in range(2000):
        now += (step_s := rng.random())
        if rng.random() < 0.5:
            led.run_until(now + rng.uniform(-1.0, 1.0), now)
        assert -1e-9 <= led.at(now) - before <= step_s + 1e-9
        before = led.at(now)
    assert 0 < before < now / 2


@pytest.mark.parametrize(
    ("submitted_at", "now", "ttl_s", "waited_s"),
    [(10.0, 10.25, 2.749, 0.25), (30.0, 30.5, 2.499, 20.5), (10.0, 16.0, 0.0, 2.999)],
    ids=["at once", "after a wait", "after a pause that outlasts the lock"],
)
def test_a_reported_lock_ttl_counts_from_the_log_entry_however_late_the_reply_is(
    submitted_at, now, ttl_s, waited_s
) -> None:
    assert promise(3000, arrived_at=10.0, submitted_at=submitted_at, now=now) == (ttl_s, waited_s)
