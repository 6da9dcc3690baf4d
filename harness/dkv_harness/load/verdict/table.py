"""Builds the table of events of a finished test, with the waits that are in no request's latency. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

from dkv_harness.load.clients.replies import UNANSWERED, is_write
from dkv_harness.load.measurements.ledger import Ledger
from dkv_harness.measures import event_costs
from dkv_harness.measures.event_costs import REST, Cost, EventWindow, Request


def rows(ledger: Ledger, waiting: list[Request], windows: Sequence[EventWindow]) -> list[Cost]:
    """Return a row for each window. ``waiting`` has the open requests.

    Locust times a streamed answer only up to its headers, so the pauses of its body are added as stalls.
    """
    if not windows:
        return []
    requests = ledger.log.requests() + waiting
    silent = [wait for users in ledger.users.values() for wait in users.silent]
    waits = [Request(wait.began_s, wait.age_s, is_write(wait.method, wait.name), "", is_open=True) for wait in silent]
    pauses = [Request(at_s, age_s, writes, "") for (_, writes, at_s), age_s in ledger.window.pauses_s.items()]
    inside = [_with_waits(row, waiting + waits + pauses) for row in event_costs.costs(requests, windows)]
    counted = [each for each in requests if each.began_s + each.took_s >= ledger.reset_s]
    quiet, *others = event_costs.with_outside(inside, counted)
    if rest_ms := _longest_ms((each.took_s, each.is_write) for each in pauses if _is_in_rest(each.began_s, windows)):
        rest = replace(quiet.outside.get(REST, Cost(EventWindow(REST))), waiting_ms=rest_ms)
        quiet = replace(quiet, outside={**quiet.outside, REST: rest})
    return [quiet, *others]


def _with_waits(row: Cost, waits: Sequence[Request]) -> Cost:
    """Add the waits that reach into a row's window. One that has ended counts from the window's opening at most.

    A user that hangs sends no more late requests, which would look like a recovery.
    """
    from_s, to_s = row.window.from_s, row.window.to_s or 0

    def stall_s(wait: Request) -> float:
        return wait.took_s if wait.is_open else wait.took_s - max(0, from_s - wait.began_s)

    own = [(stall_s(each), each.is_write) for each in waits if from_s - each.took_s < each.began_s < to_s]
    recovery_ms = math.inf if row.failures[UNANSWERED] and row.recovery_ms is not None else row.recovery_ms
    return replace(row, waiting_ms=_longest_ms(own), recovery_ms=recovery_ms)


def _longest_ms(stalls: Iterable[tuple[float, bool]]) -> dict[bool, float]:
    return {writes: stall_s * 1e3 for stall_s, writes in sorted(stalls)}


def _is_in_rest(at_s: float, windows: Sequence[EventWindow]) -> bool:
    return at_s >= windows[0].from_s and not any(each.from_s <= at_s < (each.to_s or 0) for each in windows)
