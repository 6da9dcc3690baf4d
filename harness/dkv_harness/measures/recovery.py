"""The definition of a disturbance, whose end is an event's recovery. Pure.

A request is *late* if it failed or took longer than a limit. Some requests are late without any event, so latency is
normal while at most a given share of them is.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from dkv_harness.measures.request_log import Request, Route

SLICE_S = 0.25
"""The share of late requests is judged in slices of this length, which are counted back from the last request."""
END_S = 1.0
"""Latency never recovered if a window's last slice is disturbed, and so are its last END_S seconds as a whole."""


class Disturbance(NamedTuple):
    """From when its first late request was due, until the last one had ended, which may be never."""

    from_s: float
    to_s: float


def disturbance(own: Sequence[Request], window_end_s: float, limit_s: float, share: float) -> Disturbance | None:
    """Return the disturbance among a window's requests, which are in order and not empty; None if all was normal.

    One late request in a slice is chance, with two exceptions. A sparse route has its second late request in another
    slice, and a user that hangs sends no second one.
    """
    begins_s = [each.began_s for each in own]
    is_late = [bool(each.code) or each.took_s > limit_s for each in own]
    late_before = [0, *accumulate(is_late)]
    in_a_row = {place for pair in _neighbours(own) if is_late[pair[0]] and is_late[pair[1]] for place in pair}

    def late(first: int, end: int) -> int:
        return late_before[end] - late_before[first]

    def are_many(first: int, end: int) -> bool:
        return late(first, end) > share * (end - first)

    def hangs(place: int) -> bool:
        """Whether a request was late for a whole slice, with too few normal ones during its wait."""
        return own[place].took_s > limit_s + SLICE_S and are_many(place, bisect_left(begins_s, own[place].ended_s))

    found: list[int] = []
    first = end = 0
    for _, those in groupby(begins_s, lambda began_s: int((begins_s[-1] - began_s) / SLICE_S)):
        first = end
        end += len([*those])
        is_disturbed = are_many(first, end) and (late(first, end) > 1 or not in_a_row.isdisjoint(range(first, end)))
        found += (place for place in range(first, end) if is_late[place] and (is_disturbed or hangs(place)))
    if not found:
        return None
    tail = max(0, min(bisect_right(begins_s, begins_s[-1] - END_S), end - 2))
    ends_disturbed = found[-1] >= first and are_many(tail, end) and late(tail, end) > 1
    ends_hanging = hangs(end - 1) and own[-1].ended_s > window_end_s
    to_s = math.inf if ends_disturbed or ends_hanging else max(own[place].ended_s for place in found)
    return Disturbance(begins_s[found[0]], to_s)


def _neighbours(own: Sequence[Request]) -> Iterator[tuple[int, int]]:
    """Yield the places of each two requests that follow each other, among all or within one route."""
    yield from pairwise(range(len(own)))
    latest: dict[Route, int] = {}
    for place, request in enumerate(own):
        if request.route in latest:
            yield latest[request.route], place
        latest[request.route] = place
