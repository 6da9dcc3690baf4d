"""Builds the table of events of a finished test. Pure.

It adds the waits that no request's latency includes, such as the pauses in a streamed response.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace

from dkv_harness.load.clients.replies import UNANSWERED
from dkv_harness.load.counters.folding import as_requests
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.verdict.failures import UNANSWERED_S
from dkv_harness.results import event_costs, late_failures
from dkv_harness.results.event_result import REST, EventResult, EventWindow
from dkv_harness.results.request_log import Request, Route


def rows(
    ledger: Ledger, waiting: list[Request], windows: Sequence[EventWindow], excused_from_s: float
) -> list[EventResult]:
    """Return a row for each window. ``waiting`` has the open requests.

    From ``excused_from_s`` on, the verdict blames failures on an event, so they must be in an event's row.

    Locust times a streamed answer only up to its headers, so the pauses of its body are added as stalls.
    """
    costs = _of_requests(ledger, waiting, windows)
    if not costs:
        return []
    costs = late_failures.moved(costs, _failures(ledger, waiting, windows), excused_from_s)
    paused = as_requests(ledger.window.pauses_s)
    waits = [*waiting, *silences(ledger), *paused]
    quiet, *others = (_with_waits(row, waits) for row in costs)
    if in_rest := [(each.took_s, each) for each in paused if _is_in_rest(each.began_s, windows)]:
        rest = _with_stalls(quiet.outside.get(REST, EventResult(EventWindow(REST))), in_rest)
        quiet = replace(quiet, outside={**quiet.outside, REST: rest})
    return with_unrecovered([quiet, *others])


def with_unrecovered(rows: Sequence[EventResult], *, is_running: bool = False) -> list[EventResult]:
    """Note how long each endless disturbance had lasted, unless it was the test's end that cut it short."""
    last_s = max(row.window.from_s for row in rows)

    def noted(row: EventResult) -> EventResult:
        if row.recovery_ms != math.inf:
            return row
        if row.window.from_s < last_s:
            return replace(row, unrecovered_ms=row.lasted_ms)
        return replace(row, unrecovered_ms=row.lasted_ms, is_unfinished=True) if is_running else row

    return [*map(noted, rows)]


def _of_requests(ledger: Ledger, waiting: list[Request], windows: Sequence[EventWindow]) -> list[EventResult]:
    if ledger.folded.is_used:
        return ledger.folded.finish(ledger.log, waiting, windows)
    if not windows:
        return []
    requests = ledger.log.requests() + waiting
    counted = [each for each in requests if each.ended_s >= ledger.reset_s]
    return event_costs.with_outside(event_costs.costs(requests, windows), counted)


def _failures(ledger: Ledger, waiting: list[Request], windows: Sequence[EventWindow]) -> Counter[Request]:
    """Return the failed requests. An unanswered one from before the events fails when the verdict says that it does."""
    first_s = min((window.from_s for window in windows[1:] if window.to_s), default=math.inf)
    unanswered = [each._replace(took_s=UNANSWERED_S) for each in waiting if each.code and each.began_s < first_s]
    return ledger.folded.table.late_failures + Counter([*ledger.log.failures(), *unanswered])


def silences(ledger: Ledger) -> list[Request]:
    """Return a stand-in ``Request`` for each user that is inside a task and uses a client that dkv cannot track.

    It is marked as unanswered, and covers the time since the user last reported a request.
    """
    return [ledger.as_open_request(wait) for wait in ledger.silent]


def _with_waits(row: EventResult, waits: Sequence[Request]) -> EventResult:
    """Return ``row`` of the table of events, with each of ``waits`` that overlaps its window counted as a stall.

    A finished wait counts only from the start of the window.

    If a request of the row was never answered, the recovery time is set to infinity. A user that hangs sends no further
    slow requests, so the latencies alone would wrongly suggest a recovery.
    """
    from_s = row.window.from_s
    to_s = row.window.to_s or 0

    def stall_s(wait: Request) -> float:
        return wait.took_s if wait.is_open else wait.took_s - max(0, from_s - wait.began_s)

    own = [(stall_s(each), each) for each in waits if from_s - each.took_s < each.began_s < to_s]
    recovery_ms = math.inf if row.failures[UNANSWERED] and row.recovery_ms is not None else row.recovery_ms
    return replace(_with_stalls(row, own), recovery_ms=recovery_ms)


def _with_stalls(row: EventResult, stalls_s: Iterable[tuple[float, Request]]) -> EventResult:
    longest_s: dict[tuple[Route, bool], float] = {}
    for stall_s, wait in stalls_s:
        key = wait.route, wait.is_write
        longest_s[key] = max(stall_s, longest_s.get(key, 0))
    return row.with_stalls(longest_s)


def _is_in_rest(at_s: float, windows: Sequence[EventWindow]) -> bool:
    return at_s >= windows[0].from_s and not any(each.from_s <= at_s < (each.to_s or 0) for each in windows)
