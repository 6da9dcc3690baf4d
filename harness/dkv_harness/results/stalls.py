"""The definition of a stall: how long users went without a success. Pure.

A request's stall is at least its own wait. After a failure it goes on until a later request succeeds, so that a system
which refuses quickly looks no better than one which hangs. For example, these are the requests of one route:

    due     ended    result     stall
    5.0 s   5.01 s   success    0.01 s   its own wait
    5.1 s   5.11 s   failure    0.40 s   until the next success has ended
    5.2 s   5.21 s   failure    0.30 s
    5.3 s   5.50 s   success    0.20 s

The two failures are an *outage*. Outages are found among the requests of each route, and again among all reads and
among all writes. The longer stall counts.

Idle time is no stall. If this route were *rare*, and next used at 9 s, its outage would end with the last failure,
at 5.21 s.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from dkv_harness.results.request_log import Request

RARE_S = 0.5
"""Requests are rare if on average they came further apart than this, which is half of a usual limit on stalls. The time
until the next one then tells more about the users than about the system.
"""


class Outage(NamedTuple):
    """Failures with no success between them, among the requests of one route or kind."""

    failed: Sequence[int]
    """The failures' places in the record."""
    success: Request | None
    """Of the later successes, the first to end."""
    is_rare: bool
    """Whether such requests had been rare until then."""


def stalls_s(ordered: Sequence[Request]) -> list[float]:
    """Return each request's stall. ``ordered`` is the whole record, by the times at which the requests were due."""
    found_s = [each.took_s for each in ordered]
    record_end_s = max((each.ended_s for each in ordered), default=0.0)

    def prolong(outage: Outage, until_s: float) -> None:
        for place in outage.failed:
            if not ordered[place].is_open:
                found_s[place] = max(found_s[place], until_s - ordered[place].began_s)

    for outage in _outages(ordered, attrgetter("is_write")):
        if len(outage.failed) > 1 or not outage.is_rare:
            prolong(outage, _served_s(outage))
    for outage in _outages(ordered, attrgetter("route", "is_write")):
        if not outage.is_rare:
            prolong(outage, _served_s(outage))
        elif len(outage.failed) > 1:
            prolong(outage, _end_of_rare_s(outage, ordered, record_end_s))
    return found_s


def _served_s(outage: Outage) -> float:
    return outage.success.ended_s if outage.success else math.inf


def _end_of_rare_s(outage: Outage, ordered: Sequence[Request], record_end_s: float) -> float:
    """Return when a rare route's outage ended. Disuse that is longer than the failures is no part of it."""
    failed_until_s = max(ordered[place].ended_s for place in outage.failed)
    failed_s = failed_until_s - ordered[outage.failed[0]].began_s
    next_use_s = outage.success.began_s if outage.success else record_end_s
    if next_use_s - failed_until_s > failed_s:
        return failed_until_s
    return _served_s(outage)


def _outages(ordered: Sequence[Request], group_of: Callable[[Request], object]) -> Iterator[Outage]:
    """Yield the outages within each group of requests. A request that is merely under way shows nothing."""
    groups = defaultdict[object, list[int]](list)
    for place, request in enumerate(ordered):
        if request.code or not request.is_open:
            groups[group_of(request)].append(place)
    for places in groups.values():
        group = [ordered[place] for place in places]
        next_successes = _next_successes(group)
        first = 0
        for has_succeeded, run in groupby(group, attrgetter("has_succeeded")):
            end = first + len([*run])
            if not has_succeeded:
                is_rare = _is_rare(group, first, end, ordered[0].began_s)
                yield Outage(places[first:end], next_successes[first], is_rare)
            first = end


def _next_successes(group: Sequence[Request]) -> list[Request | None]:
    """Return for each request the success that ends first, among itself and the later ones."""
    found = []
    success = None
    for request in reversed(group):
        if request.has_succeeded and (success is None or request.ended_s < success.ended_s):
            success = request
        found.append(success)
    return found[::-1]


def _is_rare(group: Sequence[Request], first: int, end: int, record_began_s: float) -> bool:
    """Whether the group's requests had been rare before the failures ``group[first:end]``."""
    failed_s = group[first].began_s
    earlier_gaps = first - 1
    if failed_s - record_began_s > earlier_gaps * RARE_S:
        return True
    # The average misleads after a burst, as of logins at the start. So a single failure after a pause is rare too.
    is_single = end - first == 1
    return is_single and failed_s - group[first - 1].ended_s > RARE_S


def unobserved_s(ordered: Iterable[Request], from_s: float, to_s: float) -> float:
    """Return the longest time between two moments in which no request was under way, to meet a stall."""
    longest_s = 0.0
    seen_until_s = from_s
    for request in ordered:
        if request.began_s >= to_s:
            break
        longest_s = max(longest_s, request.began_s - seen_until_s)
        seen_until_s = max(seen_until_s, request.ended_s)
    return max(longest_s, to_s - seen_until_s)
