"""Which events a watch owes, and what their coming or not coming is reported as."""

import pytest
from dkv_harness.load.users.deliveries import LATE, MISSED, REPEATED, Deliveries


@pytest.fixture
def owed() -> Deliveries:
    """Writes 1 and 2, sent at seconds 1 and 2."""
    deliveries = Deliveries()
    deliveries.sent(1, 1.0)
    deliveries.sent(2, 2.0)
    return deliveries


def test_a_watch_event_is_timed_from_its_write_and_a_duplicate_is_a_failure(owed: Deliveries) -> None:
    assert owed.heard(1, 10, 2.5) == [(1.5, None)]
    assert owed.heard(1, 10, 2.6) == [(0, REPEATED)]


def test_a_skipped_event_is_reported_as_missed_only_once(owed: Deliveries) -> None:
    assert owed.heard(2, 11, 3.0) == [(2, MISSED), (1, None)]
    assert owed.overdue(99.0, 5.0) == []


def test_a_late_event_for_a_write_with_an_unknown_outcome_is_not_a_failure(owed: Deliveries) -> None:
    owed.failed(1)
    assert owed.heard(2, 10, 3.0) == [(1, None)]
    assert owed.heard(1, 11, 4.0) == []


def test_an_overdue_watch_event_is_reported_as_late_only_once(owed: Deliveries) -> None:
    assert owed.overdue(6.5, 5.0) == [(5.5, LATE)]
    assert owed.heard(1, 10, 6.6) == []
