"""When watchers get their pings."""

import pytest

from dkv.watch import pings as pings_module
from dkv.watch.pings import LATE_S, PING_S, Pings
from dkv.watch.watchers import BEAT_S, SLICE_WRITES


def pings_of(count: int) -> Pings[int]:
    pings: Pings[int] = Pings()
    for watcher in range(count):
        pings.add(watcher, 0.0)
    return pings


@pytest.mark.parametrize("beat_s", [0.99 * BEAT_S, BEAT_S, 1.01 * BEAT_S])
def test_a_watcher_gets_a_ping_on_every_fifth_timer_tick(beat_s: float) -> None:
    pings = pings_of(1)
    assert [beat for beat in range(1, 21) if pings.take_slice(beat * beat_s)] == [5, 10, 15, 20]


def test_due_pings_are_sent_in_batches_of_bounded_size() -> None:
    pings = pings_of(SLICE_WRITES + 1)
    assert pings.take_slice(PING_S) == list(range(SLICE_WRITES))
    assert pings.has_due(PING_S)
    assert pings.take_slice(PING_S) == [SLICE_WRITES]
    assert not pings.has_due(PING_S)


def test_a_busy_node_sends_all_overdue_pings_in_one_batch() -> None:
    assert len(pings_of(1000).take_slice(PING_S + LATE_S)) == 1000


def test_watchers_are_pinged_immediately_when_the_node_loses_or_regains_a_leader() -> None:
    pings = pings_of(2)
    for now, is_leaderless, pinged in [(0.1, False, []), (0.2, True, [0, 1]), (0.3, True, []), (0.4, False, [0, 1])]:
        pings.report(now, is_leaderless=is_leaderless)
        assert pings.take_slice(now) == pinged


def test_a_removed_watcher_gets_no_ping_and_frees_its_place_in_the_ping_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pings_module, "PINGED_MAX", 2)
    pings = pings_of(2)
    assert not pings.has_room
    pings.remove(0)
    assert pings.has_room
    assert pings.take_slice(PING_S) == [1]
