"""Decides which requests have failed without an excuse. Pure.

A failure has two excuses only. A term counts it, or it follows an event that was listed or made by hand and the
failures then end. Whether the event's fault was ended does not matter: a cluster with a dead node should serve.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from copy import deepcopy
from functools import cache
from itertools import chain, pairwise
from typing import NamedTuple

from dkv_harness.load.clients.replies import UNANSWERED
from dkv_harness.load.counters.ledger import Ledger, Row
from dkv_harness.load.counters.requirement import EACH_EVENT, FAILURES
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan
from dkv_harness.results.event_costs import EventWindow
from dkv_harness.results.request_log import Request

UNANSWERED_S = 2.0
UNKNOWN_NAME_S = 10.0
"""An open request has failed if it is older than UNANSWERED_S, and than twice the slowest answer of its name or
the longest pause of its streams. A name without any answer may be a slow one, so it gets half of the test, up to
UNKNOWN_NAME_S. A request of dkv's own users also gets its whole timeout.
"""
RECONNECT_S = 1.0
"""How long after a change of the cluster is over failures still belong to that change."""
ENDED_S_MIN = 0.5
ENDED_GAPS = 2
"""Failures have ended once none came for ENDED_S_MIN, and for ENDED_GAPS times the longest gap between them."""
CHANCE_TO_FAIL = 0.001
CHANCE_TO_WAIT = 0.05
"""A name that has not come since its last failure may just be rare. If that is less likely than CHANCE_TO_FAIL, its
users have given it up. Below CHANCE_TO_WAIT, the load goes on after a list to find out.
"""


class Disturbances(NamedTuple):
    """The times of a test's events."""

    first_s: float = math.inf
    """When the first event began that was listed or made by hand."""
    over_s: Sequence[float] = ()
    """In order: when each of their commands was done, and when each election and each start of a node was over."""

    def is_calm(self, at_s: float) -> bool:
        return not self.first_s <= at_s <= (self.over_s[-1] if self.over_s else 0)


class Count(NamedTuple):
    """Failures that were reported to Locust, and requests that have failed by getting no answer."""

    reported: int = 0
    unanswered: int = 0


def open_requests(ledger: Ledger, events: Disturbances, plan: Plan) -> Iterator[tuple[Row, Request]]:
    """Yield each open request with its row. One that is not merely under way has the code UNANSWERED.

    The limits come from what was measured, so that a late answer after the list's end does not excuse those that hang.
    """
    window = ledger.measured.window
    log = ledger.measured.log

    @cache
    def calm_s() -> float:
        """An answer that waited for an event does not show how long one usually takes."""
        requests = chain(log.requests(), ledger.folded.slowest())
        return max((each.took_s for each in requests if events.is_calm(each.began_s)), default=math.inf)

    @cache
    def limit_s(name: str) -> float:
        pauses_s = [age_s for (of, _, at_s), age_s in window.pauses_s.items() if of == name and events.is_calm(at_s)]
        slowest_s = window.latencies.slowest_s(name)
        usual_s = max([min(slowest_s or window.latencies.slowest_s(), calm_s()), *pauses_s])
        return max(2 * usual_s, 0 if slowest_s else min(UNKNOWN_NAME_S, window.seconds / 2))

    for began_s, age_s, method, name, may_be_asleep in ledger.open:
        row = ledger.row(method, name)
        is_awaited = plan.awaits(row.name) and age_s <= plan.await_s
        is_late = not is_awaited and age_s > UNANSWERED_S and age_s > limit_s(row.name)
        code = UNANSWERED if is_late and not may_be_asleep else ""
        yield row, Request(began_s, age_s, row.is_write, code, is_open=True, route=(row.name, method))


def with_open(ledger: Ledger, events: Disturbances, plan: Plan) -> tuple[Window, list[Request]]:
    """Return a copy of the ledger's window with the open requests and the nodes' usage, and those requests."""
    window = deepcopy(ledger.window)
    window.nodes = ledger.timeline.resources.of_nodes(window.began_s, window.ended_s)
    waiting = [request for _, request in open_requests(ledger, events, plan)]
    for request in waiting:
        name, method = request.route
        window.latencies.waiting(name, request.took_s, method)
        if request.code:
            window.latencies.failed(name, request.code, method)
    return window, waiting


def are_undecided(ledger: Ledger, events: Disturbances, plan: Plan, before_s: float) -> bool:
    """Whether a user still waits for a request from before ``before_s`` that is too young to have failed."""
    awaited_s = {wait.began_s for users in ledger.users.values() for wait in users.open if wait.began_s < before_s}
    return any(each.began_s in awaited_s and not each.code for _, each in open_requests(ledger, events, plan))


def before_events(ledger: Ledger, events: Disturbances, plan: Plan) -> Count:
    """Count the failures that no event can excuse and no term counts."""
    reported = sum(count for (at_s, _), count in ledger.window.failed_at.items() if at_s < events.first_s)
    return Count(reported, sum(at_s < events.first_s for at_s in _unanswered_at(ledger, events, plan)))


def lasting(
    ledger: Ledger, events: Disturbances, plan: Plan, windows: Sequence[EventWindow], chance: float = CHANCE_TO_FAIL
) -> Count:
    """Count the failures that have followed an event and have not ended, and that no term counts."""
    numbers = {term.event for term in plan.terms if term.measure == FAILURES and not term.name}
    if numbers & {None, EACH_EVENT}:
        return Count()
    with_term = [window for number, window in enumerate(windows) if number in numbers]

    def has_term(at_s: float) -> bool:
        return any(window.from_s <= at_s < (window.to_s or 0) for window in with_term)

    reported = 0
    for writes in (False, True):
        failed_at = ledger.window.failed_at.items()
        counts = {at_s: count for (at_s, kind), count in failed_at if kind == writes and at_s >= events.first_s}
        failed_s = _of_last_change(sorted(counts), events) if counts else ()
        if not failed_s or _have_ended(failed_s, ledger.window, writes):
            failed_s = [*{*_given_up_at(ledger.window, writes, chance).values()}]
        reported += sum(counts.get(at_s, 0) for at_s in failed_s if not has_term(at_s))
    unanswered_s = [at_s for at_s in _unanswered_at(ledger, events, plan) if at_s >= events.first_s]
    return Count(reported, sum(not has_term(at_s - UNANSWERED_S) for at_s in unanswered_s))


def _unanswered_at(ledger: Ledger, events: Disturbances, plan: Plan) -> list[float]:
    """Return when each unanswered request that no term counts became a failure at the earliest."""
    found = open_requests(ledger, events, plan)
    return [each.began_s + UNANSWERED_S for row, each in found if each.code and not row.has_term]


def _of_last_change(failed_s: Sequence[float], events: Disturbances) -> Sequence[float]:
    """Return the last failures that no change of the cluster separates. The time between two events is no gap."""
    from_s = max((at_s + RECONNECT_S for at_s in events.over_s if at_s + RECONNECT_S < failed_s[-1]), default=-math.inf)
    return failed_s[bisect_right(failed_s, from_s) :]


def _have_ended(failed_s: Sequence[float], window: Window, writes: bool) -> bool:
    """Whether the failures of writes, or else of reads, at these times have ended.

    One later success does not show that: only one route may be broken, or one process of the application. So one of the
    names that failed must have recovered. A name without any success is left out, since it may be a URL that came once.
    """
    answered_s = _last_s(window, writes, has_failed=False)
    last_failed_s = _last_s(window, writes, has_failed=True)
    names = [name for name, at_s in last_failed_s.items() if name in answered_s and round(at_s, 1) >= failed_s[0]]
    if names and not any(answered_s[name] > last_failed_s[name] for name in names):
        return False
    gaps_s = [ENDED_GAPS * (later - earlier) for earlier, later in pairwise(failed_s)]
    return max(answered_s.values(), default=0) - failed_s[-1] > max([ENDED_S_MIN, *gaps_s])


def given_up(window: Window) -> list[str]:
    """Return the frequent names that have not come again since they failed."""
    return sorted({name for writes in (False, True) for name in _given_up_at(window, writes, CHANCE_TO_FAIL)})


def _given_up_at(window: Window, writes: bool, chance: float) -> dict[str, float]:
    """Return when each name last failed that used to succeed too often to have stayed away since then by ``chance``.

    Users that back off or stop make no more failures, although their route is dead. If a name came evenly, each of its
    successes would fall before that failure by that time's share of the test. The chance is divided among the names
    that failed, since one of many rare ones would meet it.
    """
    answered_s = _last_s(window, writes, has_failed=False)
    failed_s = _last_s(window, writes, has_failed=True)
    served_s = max(answered_s.values(), default=0)
    shares = {
        name: (at_s - window.began_s) / (served_s - window.began_s)
        for name, at_s in failed_s.items()
        if window.began_s <= answered_s.get(name, math.inf) < at_s < served_s
    }
    names = [name for name, share in shares.items() if share ** window.answered[name, writes] < chance / len(failed_s)]
    return {name: round(failed_s[name], 1) for name in names}


def _last_s(window: Window, writes: bool, *, has_failed: bool) -> dict[str, float]:
    return {name: at_s for (name, *kind), at_s in window.last_s.items() if kind == [writes, has_failed]}
