"""The definition of a stall: how long users went without a success. Pure.

A request's own wait always counts. After a failure the wait goes on until a later request succeeds, so that a system
which refuses quickly looks no better than one which hangs. That is computed among the requests of each route, and among
all reads and all writes, and the longer time counts.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from dkv_harness.measures.request_log import Request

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

    for outage in _outages(ordered, (each.is_write for each in ordered)):
        if len(outage.failed) > 1 or not outage.is_rare:
            prolong(outage, _served_s(outage))
    for outage in _outages(ordered, ((each.route, each.is_write) for each in ordered)):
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
    unused_s = (outage.success.began_s if outage.success else record_end_s) - failed_until_s
    return failed_until_s if unused_s > failed_s else _served_s(outage)


def _outages(ordered: Sequence[Request], keys: Iterable[object]) -> Iterator[Outage]:
    """Yield the outages among the requests of each key. A request that is merely under way shows nothing."""
    groups = defaultdict[object, list[int]](list)
    for place, key in enumerate(keys):
        if ordered[place].code or not ordered[place].is_open:
            groups[key].append(place)
    for places in groups.values():
        success: Request | None = None
        end = len(places)
        for earlier in reversed(range(len(places))):
            request = ordered[places[earlier]]
            if not request.code:
                end = earlier
                if success is None or request.ended_s < success.ended_s:
                    success = request
            elif not earlier or not ordered[places[earlier - 1]].code:
                is_rare = (earlier - 1) * RARE_S < request.began_s - ordered[0].began_s
                if earlier and end - earlier == 1:  # The average misleads after a burst, as of logins at the start.
                    is_rare |= request.began_s - ordered[places[earlier - 1]].ended_s > RARE_S
                yield Outage(places[earlier:end], success, is_rare)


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
