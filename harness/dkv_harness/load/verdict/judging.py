"""``judge`` turns a test's ledger, events and requirement into its ``Verdict``. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise

from dkv_harness.history.records import Check, Validity
from dkv_harness.load.clients.replies import UNANSWERED, is_write
from dkv_harness.load.measurements import requirement
from dkv_harness.load.measurements.ledger import Ledger, Row
from dkv_harness.load.measurements.requirement import EACH_EVENT, FAILURES, Finding
from dkv_harness.load.measurements.window import BY_LOCUST, Window
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.verdict.verdict import LOST_USERS, Cause, Reason, Verdict
from dkv_harness.measures import event_costs
from dkv_harness.measures.event_costs import Cost, EventWindow, Request

UNANSWERED_S, PACED_UNANSWERED_S, UNKNOWN_NAME_S = 2.0, 1.0, 10.0
"""An open request has failed if it is older than UNANSWERED_S, and than twice the slowest answer of its name. A name
without any answer may be a slow one, so it gets half of the test, up to UNKNOWN_NAME_S. dkv's own requests at a rate
take milliseconds, and get PACED_UNANSWERED_S.
"""
RECONNECT_S = 1.0
"""How long after the cluster is whole failures are still the event's. It is less than a list's last window and tail."""
ENDED_S_MIN, ENDED_GAPS = 0.5, 2
"""Failures have ended once none came for ENDED_S_MIN, and for ENDED_GAPS times the longest gap between them."""
LOST_USERS_S_MAX = 1.5
"""The load that a closed loop may lose to silent workers, in seconds of full load, or 1 % of the test if that is more.
It allows for one of two workers dying and its users being moved to the other.
"""
ALLOW = "a term such as failures<1% in --dkv-require allows some"


@dataclass(frozen=True, slots=True)
class Happened:
    """What happened in a test besides its requests."""

    windows: Sequence[EventWindow] = ()
    """The quiet window, those of the listed events, and then all others."""
    first_s: float = math.inf
    """When the first event began that was listed or made by hand."""
    whole_s: float = math.inf
    """When the last of those events was over, if none has left a fault."""
    history: Check | None = None
    """The linearizability verdict on the recorded clients, if there were any."""
    steps: Sequence[Step] = ()
    lost_users_s: float = 0
    """The load lost to silent workers, in seconds of full load."""
    troubles: Sequence[Reason] = ()
    """What fails the test whatever its requests did, such as a crash."""
    own_exit_code: int | None = None
    """The exit code that the locustfile has set. Without a list of events, 0 excuses the failures that Locust saw."""


def judge(ledger: Ledger, happened: Happened, plan: Plan, code_on_error: int = 1) -> Verdict:
    """Judge a finished test. ``code_on_error`` is Locust's ``--exit-code-on-error``: 0 excuses failed requests."""
    window, waiting, hung = deepcopy(ledger.window), list[Request](), list[Request]()
    requests = ledger.log.requests() if happened.windows else []
    for row, method, request in _open(ledger, requests, happened, plan):
        window.latencies.waiting(row.name, request.took_s, method)
        waiting.append(request)
        if request.code:
            window.latencies.failed(row.name, request.code, method)
            hung += [] if row.has_term else [request]
    costs = _table(ledger, requests, waiting, happened.windows)
    if plan.finds_limit:
        findings = limit.findings(happened.steps, plan.terms)
    else:
        findings = requirement.judge(plan.terms, window.latencies, window.seconds, costs)
    reasons = [*happened.troubles, *_of_events(ledger, costs, happened, plan)]
    if any(reason.cause is Cause.USERS_STOPPED for reason in reasons):
        findings = [finding for finding in findings if finding.value is not None]
    if missed := [str(finding) for finding in findings if not finding.held]:
        reasons.append(Reason(Cause.TERM, ", ".join(missed)))
    if plan.finds_limit and limit.best(happened.steps) is None:
        reasons.append(Reason(Cause.NO_RATE, "no rate held"))
    if code_on_error and not plan.finds_limit:
        reasons += _of_failures(window, hung, costs, happened, plan)
    reasons += _of_load(ledger.window, happened, plan)
    if happened.own_exit_code:
        reasons.append(Reason(Cause.OWN_EXIT_CODE, f"it has set the exit code {happened.own_exit_code}"))
    return Verdict(
        plan, window, reasons, findings, costs, happened.steps, happened.history, happened.lost_users_s, code_on_error
    )


def _open(
    ledger: Ledger, requests: Sequence[Request], happened: Happened, plan: Plan
) -> Iterator[tuple[Row, str, Request]]:
    """Yield each open request with its row and method. One that is not merely under way has the code UNANSWERED."""
    window = ledger.window
    # An answer that waited for an event does not show how long one usually takes.
    calm = (each for each in requests if not happened.first_s <= each.began_s <= happened.whole_s)
    calm_s = max((each.took_s for each in calm), default=math.inf) if happened.whole_s < math.inf else math.inf

    @cache
    def limit_s(name: str) -> float:
        if plan.rate_per_s and name.startswith("kv:"):
            return PACED_UNANSWERED_S
        if slowest_s := window.latencies.slowest_s(name):
            return max(UNANSWERED_S, 2 * min(slowest_s, calm_s))
        return max(UNANSWERED_S, 2 * min(window.latencies.slowest_s(), calm_s), min(UNKNOWN_NAME_S, window.seconds / 2))

    for began_s, age_s, method, name, may_be_asleep in ledger.open:
        row = ledger.row(method, name)
        code = UNANSWERED if age_s > limit_s(row.name) and not may_be_asleep else ""
        yield row, method, Request(began_s, age_s, row.is_write, code, is_open=True)


def _table(ledger: Ledger, ended: list[Request], waiting: list[Request], windows: Sequence[EventWindow]) -> list[Cost]:
    """Return the table of events. Whoever still waits is a stall in each window since the wait began.

    A user that hangs sends no more late requests, which would look like a recovery.
    """
    requests, silent = ended + waiting, [wait for users in ledger.users.values() for wait in users.silent]
    waits = waiting + [Request(wait.began_s, wait.age_s, is_write(wait.method, wait.name), "") for wait in silent]

    def with_waits(row: Cost) -> Cost:
        from_s, to_s = row.window.from_s, row.window.to_s or 0
        own = sorted((each.took_s, each.is_write) for each in waits if from_s - each.took_s < each.began_s < to_s)
        recovery_ms = math.inf if row.failures[UNANSWERED] and row.recovery_ms is not None else row.recovery_ms
        return replace(row, waiting_ms={writes: age_s * 1e3 for age_s, writes in own}, recovery_ms=recovery_ms)

    counted = [each for each in requests if each.began_s + each.took_s >= ledger.reset_s]
    return event_costs.with_outside([*map(with_waits, event_costs.costs(requests, windows))], counted)


def _of_events(ledger: Ledger, costs: Sequence[Cost], happened: Happened, plan: Plan) -> Iterator[Reason]:
    numbers: dict[str, list[int]] = {}
    for number, cost in enumerate(costs[1:], 1):
        if cost.error:
            numbers.setdefault(cost.error, []).append(number)
    for error, (first, *others) in numbers.items():
        yield Reason(Cause.EVENT, error, f"event {first}{f' and {len(others)} more' if others else ''} MISSED")
    stopped_s = max((users.stopped_s for users in ledger.users.values()), default=math.inf)
    listed = enumerate(costs[1 : len(plan.events) + 1], 1)
    if unloaded := [number for number, cost in listed if stopped_s < cost.window.at_s]:
        yield Reason(Cause.USERS_STOPPED, f"all users had stopped before event {unloaded[0]}: give them more work")
    elif plan.events and costs and not numbers and not any(cost.requests for cost in costs):
        yield Reason(Cause.NO_LOAD, "no request ended in any window, so nothing was measured")
    if (history := happened.history) and history.validity is not Validity.VALID:
        yield Reason(Cause.HISTORY, history.sentence, f"recorded clients MISSED linearizability ({history.validity})")


def _of_failures(
    window: Window, hung: Sequence[Request], costs: Sequence[Cost], happened: Happened, plan: Plan
) -> Iterator[Reason]:
    """Yield the failures that neither an event nor a term allows."""
    terms = [term for term in plan.terms if term.measure == FAILURES and not term.name]
    general = [term for term in terms if not term.event]
    failed_at = {} if happened.own_exit_code == 0 and not plan.events else window.failed_at
    unanswered = sum(each.began_s + UNANSWERED_S < happened.first_s for each in hung)
    failed = unanswered + sum(count for (at_s, _), count in failed_at.items() if at_s < happened.first_s)
    before = [row for _, row in event_costs.numbered(costs[:1]) if row.command != event_costs.REST]
    if failed and plan.events:
        requests = max(failed, sum(row.requests for row in before))
        if not (
            general and all(Finding(term, 100 * failed / requests if term.unit else failed).held for term in general)
        ):
            yield Reason(Cause.FAILURES, f"{failed:,} of {requests:,} failed before the first event; {ALLOW}")
    elif failed and not general:
        when = " before the first event" if happened.first_s < math.inf else ""
        waited = f", {unanswered:,} of them without an answer" if unanswered else ""
        yield Reason(Cause.FAILURES, f"{failed:,} failed{when}{waited}; {ALLOW}")
    from_s = happened.whole_s + RECONNECT_S
    lasting = sum(each.began_s + each.took_s > from_s for each in hung)
    for writes in (False, True):
        counts = {at_s: count for (at_s, kind), count in failed_at.items() if kind == writes and at_s > from_s}
        if counts and not _have_ended(sorted(counts), window, writes):
            lasting += sum(counts.values())
    if lasting and not any(term.event in (None, EACH_EVENT, len(plan.events)) for term in terms):
        yield Reason(Cause.NO_RECOVERY, f"{lasting:,} failed on the whole cluster, up to the test's end; {ALLOW}")


def _have_ended(failed_s: Sequence[float], window: Window, writes: bool) -> bool:
    """Whether the failures of writes, or else of reads, at these times have ended.

    One later success does not show that: only one route may be broken, or one process of the application. So one of the
    names that failed must have recovered. A name without any success is left out, since it may be a URL that came once.
    """
    answered_s, last_failed_s = (
        {name: at_s for (name, *kind), at_s in window.last_s.items() if kind == [writes, has_failed]}
        for has_failed in (False, True)
    )
    names = [name for name, at_s in last_failed_s.items() if name in answered_s and round(at_s, 1) >= failed_s[0]]
    if names and not any(answered_s[name] > last_failed_s[name] for name in names):
        return False
    gaps_s = [ENDED_GAPS * (later - earlier) for earlier, later in pairwise(failed_s)]
    return max(answered_s.values(), default=0) - failed_s[-1] > max([ENDED_S_MIN, *gaps_s])


def _of_load(window: Window, happened: Happened, plan: Plan) -> Iterator[Reason]:
    """Yield why the load was not made, or not counted, in full. A search checks the load of each step by itself."""
    if (by_locust := window.counts[BY_LOCUST]) > (known := window.latencies.failure_count()):
        yield Reason(
            Cause.UNCOUNTED,
            f"Locust counted {by_locust:,} as failed and dkv only {known:,}, so they cannot be judged: report each "
            "by events.request, and give every worker the same locustfile and the same dkv",
        )
    if not plan.rate_per_s and happened.lost_users_s > max(LOST_USERS_S_MAX, window.seconds / 100):
        yield Reason(Cause.NO_LOAD, LOST_USERS.format(happened.lost_users_s))
    elif plan.rate_per_s and not plan.finds_limit and (shortfall := window.shortfall(plan.rate_per_s)):
        yield Reason(Cause.NO_LOAD, shortfall)
