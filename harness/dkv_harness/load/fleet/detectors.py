"""Checks what a fleet of instances observes of its store: changes, registrations, leaders and expiries. Pure.

Each detector takes observations with their times, and returns the ``Report``s that follow from them. Its
``waiting_since_s`` is the time since which it has been waiting for the store, or infinity if it is not waiting.

Revisions are compared only within one key, since a store with several Raft groups does not order the changes of
different keys.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from dkv_harness.load.counters.guarantees import (
    EXPIRED_EARLY,
    EXPIRED_LATE,
    LATE,
    LOCK_LOST,
    MISSED,
    REGISTRATION_LOST,
    REPEATED,
    TWO_LEADERS,
)
from dkv_harness.load.fleet.shape import Series
from dkv_harness.results.fleet_rows import DISCOVERY, EXPIRY, LOCK, REGISTRATION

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
FAILOVER_S = 1.0
"""How much each change of leader may add to a TTL. dkv promises at most this, and etcd adds its election timeout."""
CHECK_GAP_S_MAX = 1.0
"""The most time that one check charges a store. After a longer gap, Locust itself was paused and saw nothing."""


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


@dataclass(slots=True)
class _Expiring:
    sent_s: float
    ttl_s: float
    is_awaited: bool = False
    """Whether it was certainly written, so that its removal must be seen."""
    served_s: float = 0.0
    """The part of its age that the store must count towards its TTL."""
    is_overdue: bool = False


class Expiries:
    """Checks that the keys or locks of dead instances expire on time. Each is written once.

    One fails when it is ``overdue_s`` later than its store allows. A store need not count the time in which it does
    not serve. With ``restarts_ttls``, it may also begin each TTL again when its leader changes, as etcd does.
    """

    def __init__(
        self, overdue_s: float, *, restarts_ttls: bool = False, name: str = EXPIRY, early_code: str = EXPIRED_EARLY
    ) -> None:
        self.name = name
        self._overdue_s = overdue_s
        self._restarts_ttls = restarts_ttls
        self._early_code = early_code
        self._keys: dict[str, _Expiring] = {}
        self._checked_s = math.inf
        self._elections = 0
        self.has_expired = False
        """Whether any key was seen to expire."""

    def sent(self, key: str, ttl_s: float, now_s: float) -> None:
        """Record the time just before the write of ``key`` is sent. The key's TTL cannot start earlier than that."""
        self._keys[key] = _Expiring(now_s, ttl_s)
        if len(self._keys) > DEAD_KEYS_MAX:
            del self._keys[next(iter(self._keys))]

    def acknowledged(self, key: str, granted_s: float) -> None:
        """Record that ``key`` was written with the TTL ``granted_s``, which a store may have rounded up."""
        if expiring := self._keys.get(key):
            expiring.ttl_s = granted_s
            expiring.is_awaited = True

    def interrupted(self) -> None:
        """Note that the watch has had a gap, in which any key may have been removed."""
        for expiring in self._keys.values():
            expiring.is_awaited = False

    def overdue(self, now_s: float, *, is_serving: bool, elections: int) -> list[Report]:
        """Return a failure for each key that has just become overdue. Call it several times per second.

        ``elections`` is a count that grows whenever the store's leader changes.
        """
        served_s = max(0.0, min(now_s - self._checked_s, CHECK_GAP_S_MAX)) if is_serving else 0.0
        has_new_leader = elections != self._elections
        self._checked_s = now_s
        self._elections = elections
        reports = []
        for expiring in self._awaited():
            expiring.served_s += served_s
            if has_new_leader:
                expiring.served_s = (0 if self._restarts_ttls else expiring.served_s) - FAILOVER_S
            if expiring.served_s > expiring.ttl_s + self._overdue_s and not expiring.is_overdue:
                expiring.is_overdue = True
                reports.append(Report(self.name, now_s - expiring.sent_s - expiring.ttl_s, EXPIRED_LATE))
        return reports

    def due_s(self) -> list[float]:
        """Return when the TTL ends, or has ended, for each key that is still there."""
        return [expiring.sent_s + expiring.ttl_s for expiring in self._awaited()]

    def removed(self, key: str, now_s: float) -> list[Report]:
        expiring = self._keys.pop(key, None)
        if expiring is None:
            return []
        self.has_expired = True
        outlived_s = now_s - expiring.sent_s - expiring.ttl_s
        return [Report(self.name, max(0.0, outlived_s), self._early_code if outlived_s < -EARLY_S else "")]

    def _awaited(self) -> list[_Expiring]:
        return [expiring for expiring in self._keys.values() if expiring.is_awaited]


@dataclass(slots=True)
class _Newcomer:
    due_s: float
    unaware: set[object]
    """The instances that have yet to see it."""
    seen_s: float | None = None
    """When an instance last saw it."""
    is_overdue: bool = False


class Discoveries:
    """Times each new registration from when it was due until every instance of this process has seen it.

    The registrations are numbered, and one is due every ``period_s``. The first one that is seen shows that schedule,
    so a later one is missed even if no instance sees it. Only instances whose watch was open before it must see it.
    """

    def __init__(self, period_s: float, overdue_s: float) -> None:
        self._period_s = period_s
        self._overdue_s = overdue_s
        self._opened_s: dict[object, float] = {}
        self._newcomers: dict[int, _Newcomer] = {}
        self._next_number = 0
        self._next_due_s = math.inf

    def opened(self, instance: object, now_s: float) -> None:
        """Note that an instance's watch has opened. If it had an earlier one, the instance knows of the gap."""
        self.left(instance)
        self._opened_s[instance] = now_s

    def left(self, instance: object) -> None:
        self._opened_s.pop(instance, None)
        for newcomer in self._newcomers.values():
            newcomer.unaware.discard(instance)

    def heard(self, instance: object, number: int, due_s: float, now_s: float) -> None:
        if self._next_due_s == math.inf:
            self._next_number = number
            self._next_due_s = due_s
        while self._next_number <= number:
            self._expect_next()
        if (newcomer := self._newcomers.get(number)) and instance in newcomer.unaware:
            newcomer.unaware.remove(instance)
            newcomer.seen_s = now_s

    def check(self, now_s: float) -> list[Report]:
        """Return a report for each registration that all instances have now seen, or that has become overdue."""
        while self._next_due_s <= now_s:
            self._expect_next()
        reports = []
        for number, newcomer in [*self._newcomers.items()]:
            if not newcomer.unaware:
                del self._newcomers[number]
                if newcomer.seen_s is not None:
                    reports.append(Report(DISCOVERY, newcomer.seen_s - newcomer.due_s))
            elif now_s - newcomer.due_s > self._overdue_s and not newcomer.is_overdue:
                newcomer.is_overdue = True
                reports.append(Report(DISCOVERY, now_s - newcomer.due_s, LATE))
        return reports

    def due_s(self) -> list[float]:
        """Return when each registration was due that some instance has not seen yet."""
        return [newcomer.due_s for newcomer in self._newcomers.values() if newcomer.unaware]

    def _expect_next(self) -> None:
        due_s = self._next_due_s
        watching = {each for each, opened_s in self._opened_s.items() if opened_s + CLOCK_ERROR_S <= due_s}
        self._newcomers[self._next_number] = _Newcomer(due_s, watching)
        if len(self._newcomers) > DEAD_KEYS_MAX:
            del self._newcomers[next(iter(self._newcomers))]
        self._next_number += 1
        self._next_due_s += self._period_s
