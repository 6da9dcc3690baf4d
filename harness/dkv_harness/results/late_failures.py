"""Moves each failure to the row of the event that caused it. Pure.

A request is counted in the window in which it was due. But a slow request may be under way for seconds before an event
makes it fail, so a failure belongs to the event during which it occurs. The exception is an outage that lasts until the
next event. The requests that were sent into it are the fault's, however late they fail.

Invariant: each failure is in exactly one row, and one that an event excuses is never in a row before the first event.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from dkv_harness.cluster.verbs import repairs
from dkv_harness.results.event_result import REST, WARM_UP, EventResult, EventWindow, KindCost
from dkv_harness.results.request_log import Request

Place = int | str
"""A row: its index in the table, or WARM_UP or REST."""
Failures = Counter[tuple[str, bool]]
"""Counts failures by their code, and by whether the request was a write."""

ROUNDING_S = 0.05
"""The verdict knows the time of a failure to the nearest tenth of a second."""
FAULTS_MAX = 10
"""How many earlier faults of one outage are kept, so that a list of thousands of events takes linear time."""


def moved(
    rows: Sequence[EventResult], failures: Mapping[Request, int], excused_from_s: float = math.inf
) -> list[EventResult]:
    """Return the table with ``failures`` in the rows that they belong to. Their latencies and stalls stay.

    ``failures`` counts failed requests, and needs only those that ended outside their own window or
    ``is_during_repair``. From ``excused_from_s`` on, the verdict blames failures on an event. That can be before the
    first event's window opens.
    """
    events = sorted((row.window.from_s, index) for index, row in enumerate(rows) if index and _is_measured(row))
    if not events:
        return [*rows]
    opened_s = [from_s for from_s, _ in events]
    outages, unrecovered = _outages(rows, [index for _, index in events])

    def place_at(at_s: float) -> Place:
        before = bisect_right(opened_s, at_s)
        index = events[before - 1][1] if before else 0
        window = rows[index].window
        if at_s < window.from_s:
            return WARM_UP
        return index if at_s < (window.to_s or 0) else REST

    leaving = defaultdict[Place, Failures](Counter)
    arriving = defaultdict[Place, Failures](Counter)
    failed_later = Counter[Place]()
    for request, count in failures.items():
        source = place_at(request.began_s)
        target = place_at(request.ended_s)
        if target in (WARM_UP, 0) and request.ended_s >= excused_from_s - ROUNDING_S:
            target = events[0][1]
        if source in outages and is_during_repair(rows[int(source)].window, request.began_s):
            target = outages[source]
        elif source in unrecovered:
            target = source
        elif target != source and target in outages:  # It was sent before the outage, and has ended in it.
            target = outages[target]
        if target not in (source, WARM_UP, 0) and (target != REST or source in (WARM_UP, 0)):
            leaving[source][request.code, request.is_write] += count
            arriving[target][request.code, request.is_write] += count
            failed_later[source] += 0 if target == outages.get(source) else count

    by_place: dict[Place, EventResult] = dict(enumerate(rows))
    by_place.update(rows[0].outside.items())
    for place, own in arriving.items():
        by_place[place] = _with(by_place.get(place, EventResult(EventWindow(REST))), own, 1)
    for place, own in leaving.items():
        if place in by_place:  # A reset of the statistics empties the rows outside the windows.
            by_place[place] = replace(_with(by_place[place], own, -1), failed_later=failed_later[place])
    outside = {place: row for place, row in by_place.items() if isinstance(place, str)}
    return [replace(by_place[0], outside=outside), *(by_place[index] for index in range(1, len(rows)))]


def is_during_repair(window: EventWindow, at_s: float) -> bool:
    """Whether a window is that of a repair, such as ``start all``, whose command was still running at this time."""
    return window.from_s <= at_s < (window.done_s or math.inf) and repairs.is_repair(window.command)


def _outages(rows: Sequence[EventResult], indexes: Sequence[int]) -> tuple[dict[Place, int], set[Place]]:
    """Return the fault of each repair that begins in an outage, and the events whose windows end in an outage.

    ``indexes`` has the events in their order. A fault is an outage until a row has recovered or ends with answers,
    even slow ones.
    """
    found: dict[Place, int] = {}
    unrecovered: set[Place] = set()
    faults: list[int] = []
    for index in indexes:
        row = rows[index]
        if faults and repairs.is_repair(row.command):
            ended = [fault for fault in faults if repairs.ends(row.command, rows[fault].command)]
            found[index] = (ended or faults)[-1]
        if row.has_answers_at_end or row.recovery_ms not in (None, math.inf):
            faults.clear()
        elif repairs.is_fault(row.command):
            faults = [*faults[-FAULTS_MAX:], index]
        if faults:
            unrecovered.add(index)
    return found, unrecovered


def _is_measured(row: EventResult) -> bool:
    window = row.window
    return window.to_s is not None and not (window.error or window.left_out)


def _with(row: EventResult, failures: Failures, sign: int) -> EventResult:
    """Add failed requests to a row, or with the sign -1 take them out of it."""
    by_code = Counter(row.failures)
    by_kind = Counter[bool]()
    for (code, is_write), count in failures.items():
        by_code[code] += sign * count
        by_kind[is_write] += sign * count

    def changed(kind: KindCost | None, count: int) -> KindCost | None:
        return kind and replace(kind, requests=kind.requests + count, failed=kind.failed + count)

    return replace(
        row,
        requests=max(0, row.requests + by_kind.total()),
        failures=+by_code,
        writes=changed(row.writes, by_kind[True]),
        reads=changed(row.reads, by_kind[False]),
    )
