"""Measures how each event of a test affected the requests. Pure.

A request belongs to the window in which it was scheduled to start. ``late_failures`` makes the one exception.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any

from dkv_harness.results import recovery, stalls
from dkv_harness.results.event_result import REST, STORED_COLUMNS, WARM_UP, Counted, EventResult, EventWindow, KindCost
from dkv_harness.results.request_log import Request
from dkv_harness.results.window_counts import HELD_SHARE_MAX, Kind, LongestStalls, Times, WindowCounts

DISTURBED_SHARE = 0.1
"""Latency is normal while at most this share of the requests fail or are late."""


def costs(
    requests: Sequence[Request], windows: Sequence[EventWindow], quiet: EventResult | None = None
) -> list[EventResult]:
    """Compute a table row for each window. The baseline is the row ``quiet``, or by default the first window's row."""
    ordered = sorted(requests)
    stalls_s = stalls.stalls_s(ordered)
    rows: list[EventResult] = []
    ended_s = sorted(each.ended_s for each in ordered if each.has_succeeded)
    for window in windows:
        if window.left_out:
            rows.append(EventResult(window))
        elif window.error or window.to_s is None:
            rows.append(EventResult(window, error=window.error or "the test ended before its window did"))
        else:
            times_s = (window.from_s, window.to_s)
            own = slice(*(bisect_left(ordered, at_s, key=attrgetter("began_s")) for at_s in times_s))
            succeeded = bisect_left(ended_s, window.to_s) - bisect_left(ended_s, window.from_s)
            rate_per_s = succeeded / max(window.to_s - window.from_s, 1e-9)
            rows.append(_cost(window, ordered[own], stalls_s[own], rate_per_s, quiet))
        quiet = quiet or rows[0]
    return rows


def with_outside(rows: Sequence[EventResult], requests: Sequence[Request]) -> list[EventResult]:
    """Return the table of events with the extra rows WARM_UP and REST, for the requests outside all windows.

    A stall normally lasts until the next success. In these rows it ends with the test at the latest. Otherwise a
    failure just before the test's end would count as an endless stall.
    """
    if not rows or not (ordered := sorted(requests)):
        return [*rows]
    begins_s = [each.began_s for each in ordered]
    names = [REST] * len(ordered)
    spans = [("", row.window.from_s, row.window.to_s or 0) for row in rows if row.requests]
    for name, from_s, to_s in ((WARM_UP, -math.inf, rows[0].window.from_s), *spans):
        first = bisect_left(begins_s, from_s)
        end = bisect_left(begins_s, to_s)
        names[first:end] = [name] * (end - first)
    stalls_s = stalls.stalls_s(ordered)
    ended_s = max(each.ended_s for each in ordered)
    outside = {}
    for name in (WARM_UP, REST):
        if own := [index for index, each in enumerate(names) if each == name]:
            own_s = [min(stalls_s[index], ended_s - begins_s[index]) for index in own]
            outside[name] = _cost(EventWindow(name), [ordered[index] for index in own], own_s, None, None)
    return [replace(rows[0], outside=outside), *rows[1:]]


def _cost(
    window: EventWindow,
    own: Sequence[Request],
    stalls_s: Sequence[float],
    rate_per_s: float | None,
    quiet: EventResult | None,
) -> EventResult:
    counts = WindowCounts(recoveries(quiet))
    counts.add(own)
    longest = LongestStalls()
    for request, stall_s in zip(own, stalls_s, strict=True):
        longest.note(request, stall_s)
    return with_stalls(row_of(window, counts, rate_per_s, is_quiet=quiet is None), longest)


def recoveries(quiet: EventResult | None) -> dict[Kind, recovery.Recovery]:
    """Create the ``Recovery`` objects that detect when latency is normal again after one event.

    ``quiet`` is the baseline row that defines normal. The result's key None is for all requests, True for the median
    latency of writes, and False for that of reads. A key is omitted if the baseline has no values for it.
    """
    found: dict[Kind, recovery.Recovery] = {}
    if quiet is None:
        return found
    if quiet.normal:
        found[None] = recovery.Recovery(quiet.normal, DISTURBED_SHARE)
    for is_write, usual in ((True, quiet.writes), (False, quiet.reads)):
        if usual and usual.p50_ms:
            found[is_write] = recovery.Recovery(recovery.Normal(usual.p50_ms / 1e3, {}), 0.5)
    return found


def row_of(window: EventWindow, counts: WindowCounts, rate_per_s: float | None, *, is_quiet: bool) -> EventResult:
    """Return the table row for a window that has ended, without its stalls.

    ``with_stalls`` adds those later, because a stall can last beyond the end of its window.
    """
    command_end_s = max(window.at_s, window.done_s)
    disturbances = counts.finish(command_end_s, window.to_s or math.inf) if counts.requests else {}
    recoveries_ms = {
        kind: max(0.0, found.to_s - window.at_s) * 1e3 if found else 0.0 for kind, found in disturbances.items()
    }
    disturbance = disturbances.get(None)
    times = counts.times(None)
    counted = Counted(window, times, counts.times(True), counts.times(False), rate_per_s, recoveries_ms.get(None))
    values: dict[str, Any] = {column.key: column.calculate(counted) for column in STORED_COLUMNS if column.calculate}
    return EventResult(
        window,
        **values,
        requests=times.requests,
        writes=_kind_cost(counts, True, recoveries_ms.get(True)),
        reads=_kind_cost(counts, False, recoveries_ms.get(False)),
        disturbed_from_s=disturbance.from_s if disturbance else None,
        failures=times.failures,
        has_answers_at_end=_has_answers_at_end(counts.latest(None), window.to_s or math.inf),
        error=window.flood_trouble,
        held=counts.held,
        normal=recovery.normal_of(counts.latest(None), had_failures=bool(times.failures)) if is_quiet else None,
    )


def _has_answers_at_end(latest: Sequence[Request], end_s: float) -> bool:
    """Whether no request failed just before a window's end, and none had then waited far longer than an answer took.

    A slow request that fails only later says nothing about this window, because the next event may have failed it.
    """
    if not latest:
        return False
    slowest_s = max((each.took_s for each in latest if each.has_succeeded and each.ended_s <= end_s), default=0)
    from_s = latest[-1].began_s - recovery.END_S
    for request in latest:
        if request.has_succeeded or request.ended_s < from_s:
            continue
        if request.ended_s <= end_s or end_s - request.began_s > recovery.LATE_FACTOR * slowest_s:
            return False
    return True


def _kind_cost(counts: WindowCounts, is_write: bool, median_recovery_ms: float | None) -> KindCost | None:
    times = counts.times(is_write)
    if not times.requests:
        return None
    last_third = counts.latest(is_write)[-math.ceil(times.requests / 3) :]
    return KindCost(
        requests=times.requests,
        failed=times.failures.total(),
        stall_ms=0.0,
        slow_per_cent=100 * times.slow / times.requests,
        p50_ms=times.percentile_ms(50),
        p99_ms=times.percentile_ms(99),
        end_p50_ms=Times.of(last_third).percentile_ms(50),
        median_recovery_ms=median_recovery_ms,
    )


def with_stalls(row: EventResult, longest: LongestStalls) -> EventResult:
    """Return a row with the stalls of its routes, its writes and its reads."""
    row = row.with_stalls(longest.gross_s if row.held > HELD_SHARE_MAX * row.requests else longest.net_s)
    writes = row.writes and replace(row.writes, stall_ms=row.write_stall_ms or 0.0)
    reads = row.reads and replace(row.reads, stall_ms=row.read_stall_ms or 0.0)
    return replace(row, writes=writes, reads=reads)
