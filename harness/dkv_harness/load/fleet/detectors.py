"""Checks what a fleet of instances observes of its store: changes, registrations, leaders and expiries. Pure.

Each detector takes observations with their times, and returns the ``Report``s that follow from them. Its
``waiting_since_s`` is the time since which it has been waiting for the store, or infinity if it is not waiting.

Revisions are compared only within one key, since a store with several Raft groups does not order the changes of
different keys.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from dkv_harness.load.clients.fleet_rows import EXPIRY, LOCK, REGISTRATION
from dkv_harness.load.counters.guarantees import (
    EXPIRED_EARLY,
    LATE,
    LOCK_LOST,
    MISSED,
    REGISTRATION_LOST,
    REPEATED,
    TWO_LEADERS,
)
from dkv_harness.load.fleet.shape import Series

CLOCK_ERROR_S = 0.25
"""A tolerance for the clock difference between a watching instance and the writer, which may be on another machine.

A watch is not required to deliver the changes that were scheduled within this time after it opened.
"""
EARLY_S = 0.02
"""An expiry is early if it comes more than this before the TTL. Stores round times, and clocks differ in speed."""
DEAD_KEYS_MAX = 1_000
"""The maximum number of dead instances' keys that are tracked while they wait to expire.

Without a limit, a store that never expires keys would make the test run out of memory.
"""


class Report(NamedTuple):
    """One observation, to be counted as a request in Locust's statistics. ``code`` is "" for a success."""

    name: str
    took_s: float
    code: str = ""


class Changes:
    """Checks that a watch delivers each change of a numbered series exactly once and in order.

    Only the changes after ``opened_s``, when the watch was open, are checked. The writer resends each change until it
    is acknowledged, and only then sends the next. So a gap in a key's change numbers means that the watch missed a
    change. An old number with a new revision is harmless: that write was just applied twice.
    """

    def __init__(self, series: Series, opened_s: float) -> None:
        self.series = series
        self._judged_from_s = opened_s + CLOCK_ERROR_S
        self.waiting_since_s = self._judged_from_s + series.period_s
        self._overdue_at_s = -math.inf
        self._revisions: dict[str, int] = {}
        self._numbers: dict[str, int] = {}
        """The highest change number received for each key.

        It is empty until the first change arrives, whose value shows the writer's schedule.
        """
        self._reported = -1
        """The change number up to which no further report is needed.

        Each change up to it was already reported as delivered or missed, or came too early to be checked.
        """

    def heard(self, key: str, revision: int, number: int, due_s: float, now_s: float) -> list[Report]:
        """Record that change ``number`` has arrived for one key, and return the resulting reports.

        A change counts as a success once it has arrived for all its keys.
        """
        name, keys, period_s = self.series
        if revision <= self._revisions.get(key, -1):
            return [Report(name, 0.0, REPEATED)]
        self._revisions[key] = revision
        if not self._numbers:
            first = max(0, number - math.floor((due_s - self._judged_from_s) / period_s))
            self._numbers = dict.fromkeys(keys, first - 1)
            self._reported = first - 1
        if number <= self._numbers[key]:
            return []
        missed = range(max(self._numbers[key], self._reported) + 1, number)
        reports = [Report(name, now_s - due_s + (number - each) * period_s, MISSED) for each in missed]
        self._numbers[key] = number
        if missed:
            self._reported = missed[-1]
        if number > self._reported and min(self._numbers.values()) >= number:
            self._reported = number
            self.waiting_since_s = due_s + period_s
            reports.append(Report(name, now_s - due_s))
        return reports

    def overdue(self, now_s: float, limit_s: float) -> list[Report]:
        """Return a failure if the next change is more than ``limit_s`` overdue, and otherwise an empty list.

        While that change stays missing, another failure is returned after each further ``limit_s``.
        """
        if now_s - max(self.waiting_since_s, self._overdue_at_s) <= limit_s:
            return []
        self._overdue_at_s = now_s
        return [Report(self.series.name, now_s - self.waiting_since_s, LATE)]


class Presence:
    """Detects whether a running service instance loses its registration key.

    ``began_s`` is when the instance began to register. A loss has two signs, which may come in either order: the watch
    delivers the key's removal, and the client sets the key again.
    """

    def __init__(self, began_s: float) -> None:
        self.waiting_since_s = began_s
        self._revision = 0

    def registered(self, revision: int, now_s: float) -> list[Report]:
        """Record the revision at which the client last set the registration key, and return the resulting reports.

        ``revision`` is 0 if the client does not know one yet.
        """
        if revision <= self._revision:
            return []
        reports = self.removed(revision, now_s)
        reports.append(Report(REGISTRATION, now_s - self.waiting_since_s))
        self._revision = revision
        self.waiting_since_s = math.inf
        return reports

    def removed(self, revision: int, now_s: float) -> list[Report]:
        """Note that the key was removed, at this revision or before."""
        if revision <= self._revision or self.waiting_since_s < math.inf:
            return []
        self.waiting_since_s = now_s
        return [Report(REGISTRATION, 0.0, REGISTRATION_LOST)]


class Leadership:
    """Tracks all instances that compete for one lock, to detect a lost lock or two holders at once.

    The instances are all in one process, so two holders are observed at the same moment.
    """

    def __init__(self) -> None:
        self.waiting_since_s = math.inf
        self._contenders: set[object] = set()
        self._holders: dict[object, Callable[[], bool]] = {}

    def joined(self, contender: object, now_s: float) -> None:
        self._contenders.add(contender)
        self._note_vacancy(now_s)

    def left(self, contender: object, now_s: float) -> None:
        self._contenders.discard(contender)
        self._note_vacancy(now_s)

    def resigned(self, contender: object, now_s: float) -> None:
        """Note that a contender no longer acts as the leader. Call it before the lock is released."""
        self._holders.pop(contender, None)
        self._note_vacancy(now_s)

    def acquired(self, contender: object, is_held: Callable[[], bool], now_s: float) -> list[Report]:
        """Note a new holder. ``is_held`` tells whether it may still act as the leader."""
        reports = self.check(now_s)
        if self._holders and is_held():
            reports.append(Report(LOCK, 0.0, TWO_LEADERS))
        elif not self._holders:
            reports.append(Report(LOCK, now_s - self.waiting_since_s))
        self._holders[contender] = is_held
        self._note_vacancy(now_s)
        return reports

    def check(self, now_s: float) -> list[Report]:
        """Return a failure for each holder that has lost the lock since the last call."""
        lost = [contender for contender, is_held in self._holders.items() if not is_held()]
        for contender in lost:
            del self._holders[contender]
        self._note_vacancy(now_s)
        return [Report(LOCK, 0.0, LOCK_LOST) for _ in lost]

    def leads(self, contender: object) -> bool:
        return contender in self._holders

    def _note_vacancy(self, now_s: float) -> None:
        is_vacant = self._contenders and not self._holders
        self.waiting_since_s = min(self.waiting_since_s, now_s) if is_vacant else math.inf


class Expiries:
    """Checks that the keys of dead instances expire on time. Each key is written once, with the TTL ``ttl_s``."""

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._sent_s: dict[str, float] = {}
        self._awaited: set[str] = set()
        """Those of ``_sent_s`` that were certainly written, and whose removal the watch must deliver."""

    def sent(self, key: str, now_s: float) -> None:
        """Record the time just before the write of ``key`` is sent. The key's TTL cannot start earlier than that."""
        self._sent_s[key] = now_s
        if len(self._sent_s) > DEAD_KEYS_MAX:
            oldest = next(iter(self._sent_s))
            del self._sent_s[oldest]
            self._awaited.discard(oldest)

    def acknowledged(self, key: str) -> None:
        if key in self._sent_s:
            self._awaited.add(key)

    def interrupted(self) -> None:
        """Note that the watch has announced a gap, in which any key may have been removed."""
        self._awaited.clear()

    def outlived_s(self, now_s: float) -> list[float]:
        """Return for each key that is still there how long ago its TTL ended, which is negative if it has not."""
        return [now_s - self._sent_s[key] - self._ttl_s for key in self._awaited]

    def removed(self, key: str, now_s: float) -> list[Report]:
        if key not in self._sent_s:
            return []
        self._awaited.discard(key)
        outlived_s = now_s - self._sent_s.pop(key) - self._ttl_s
        return [Report(EXPIRY, max(0.0, outlived_s), EXPIRED_EARLY if outlived_s < -EARLY_S else "")]
