"""Defines how long latency was abnormal after a test event (the *disturbance*), and so the recovery time. Pure.

A request is *late* if it failed, or took more than twice the normal time. A few requests are late even without an
event, so latency counts as normal while at most a given fraction of them is late. If the baseline (quiet) window had no
failed request, any failure is abnormal. An *episode* is a continuous period of abnormal latency.

Any program on a shared machine pauses now and then. So a short episode is ignored as a *pause* if the event's command
has ended and latency has since been normal for SETTLED_S. For example, suppose that a command runs from 0 to 4 s:

- An episode from 3.0 to 3.4 s counts, because the command was still running.
- An episode from 5.0 to 5.2 s counts, because latency was normal for only 1 s after the command.
- An episode from 7.5 to 7.8 s is ignored, so the recovery time is 5.2 s. It would count if it had failures, or if it
  lasted until 8.6 s.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, groupby, pairwise
from statistics import median_high
from typing import NamedTuple

from dkv_harness.results.percentiles import percentile
from dkv_harness.results.request_log import Request, Route

LATE_FACTOR = 2.0
PARTS = 7
"""The number of parts into which the quiet (baseline) window is divided to find its normal latency.

A pause that lasts a quarter of the window affects fewer than half of the parts, and so does not move their median.
"""
SLICE_S = 0.25
"""The length of the time slices in which the fraction of slow or failed requests is evaluated.

The slices are aligned so that the last one ends at the last request.
"""
END_S = 1.0
"""The length of the final period of an event's window that decides whether latency has recovered.

The event counts as never recovered if latency is abnormal both over this period and in the window's last time slice.
"""
SETTLED_S = 2.0
"""How long latency must be normal after an event's command before short slow periods are no longer blamed on the event.

It is longer than an election timeout, so that a delayed effect of the event still counts.
"""
PAUSE_S_MAX = 1.0


class Normal(NamedTuple):
    """The normal latency of all requests, and of each route.

    Each route has its own value, so that the requests of a route that is always slow do not all count as late.
    """

    all_s: float
    by_route_s: Mapping[Route, float]
    allows_a_failure: bool = True
    """Whether a single failed request may be ignored as chance. It is true if the baseline (quiet) window had failures
    too.
    """

    def limit_s(self, request: Request) -> float:
        """Return the latency beyond which this request is late."""
        return LATE_FACTOR * max(self.all_s, self.by_route_s.get(request.route, 0))


class Disturbance(NamedTuple):
    """A period of abnormal latency: from the scheduled start of its first late request to the end of its last one.

    ``to_s`` is infinite if latency never recovered.
    """

    from_s: float
    to_s: float
    failures: int


def normal_of(quiet: Sequence[Request], *, had_failures: bool) -> Normal | None:
    """Compute the normal latency from ``quiet``, or return None if none of those requests succeeded.

    ``quiet`` has the last requests of the baseline window before the events, in order.
    """
    times_s = []
    by_route = defaultdict[Route, list[float]](list)
    for request in quiet:
        if request.has_succeeded and request.took_s:
            times_s.append(request.took_s)
            by_route[request.route].append(request.took_s)
    if not times_s:
        return None
    by_route_s = {route: typical_p99_s(own_s) for route, own_s in by_route.items()}
    return Normal(typical_p99_s(times_s), by_route_s, allows_a_failure=had_failures)


def typical_p99_s(times_s: Sequence[float]) -> float:
    """Divide the latencies into PARTS consecutive parts, and return the median of the parts' p99 values.

    The p99 of all latencies together would just reflect the longest pause.
    """
    parts = min(PARTS, len(times_s))
    bounds = [len(times_s) * number // parts for number in range(parts + 1)]
    return median_high(percentile(99, Counter(times_s[first:end])) or 0.0 for first, end in pairwise(bounds))


class Recovery:
    """Finds the period of abnormal latency that follows an event's command.

    It receives the requests of the event's window in order, either all at once or in parts.
    """

    def __init__(self, normal: Normal, share: float) -> None:
        self._normal = normal
        self._share = share
        self._episodes: list[Disturbance] = []
        """The periods of abnormal latency found so far.

        The last period may still grow. It is closed by the first time slice with normal latency that comes after all of
        the period's requests have ended.
        """
        self._was_disturbed = False

    def add(self, own: Sequence[Request], until_s: float) -> None:
        """Evaluate the requests in ``own`` that began up to ``until_s``.

        Later requests in ``own`` are used only to judge the earlier ones. The caller must pass them again in the next
        call.
        """
        lateness = _Lateness(own, self._normal, self._share, until_s)
        for places in lateness.slices:
            if own[places.start].began_s <= until_s:
                self._add_slice(lateness.disturbed(places))

    def finish(self, own: Sequence[Request], command_end_s: float, window_end_s: float) -> Disturbance | None:
        """Judge the last requests, and return the disturbance; None if all was normal."""
        lateness = _Lateness(own, self._normal, self._share, own[-1].began_s if own else 0)
        for places in lateness.slices:
            self._add_slice(lateness.disturbed(places))
        counted = [*self._without_pauses(command_end_s)]
        if not counted:
            return None
        if counted[-1] is self._episodes[-1] and own and lateness.outlasts(window_end_s):
            return _joined(counted)._replace(to_s=math.inf)
        return _joined(counted)

    def _add_slice(self, disturbed: Sequence[Request]) -> None:
        if waits := [Disturbance(each.began_s, each.ended_s, 1 if each.code else 0) for each in disturbed]:
            if self._episodes and (self._was_disturbed or waits[0].from_s <= self._episodes[-1].to_s):
                waits.insert(0, self._episodes.pop())
            self._episodes.append(_joined(waits))
        self._was_disturbed = bool(waits)

    def _without_pauses(self, command_end_s: float) -> Iterator[Disturbance]:
        """Yield the periods of abnormal latency that are attributed to the event.

        A short period is skipped as unrelated if latency had been normal for SETTLED_S before it, counted from the end
        of the event's command.
        """
        failures_max = 1 if self._normal.allows_a_failure else 0
        normal_from_s = command_end_s
        for episode in self._episodes:
            has_settled = episode.from_s - normal_from_s >= SETTLED_S
            is_short = episode.to_s - episode.from_s <= PAUSE_S_MAX
            is_pause = has_settled and is_short and episode.failures <= failures_max
            if not is_pause:
                normal_from_s = max(normal_from_s, episode.to_s)
                yield episode


def is_disturbed_at_end(own: Sequence[Request], normal: Normal, share: float, window_end_s: float) -> bool:
    """Whether latency is not normal at the end of a window, given its latest requests in order. It needs a request."""
    return _Lateness(own, normal, share, own[-1].began_s).outlasts(window_end_s)


def _joined(parts: Sequence[Disturbance]) -> Disturbance:
    return Disturbance(parts[0].from_s, max(part.to_s for part in parts), sum(part.failures for part in parts))


class _Lateness:
    """Which of a window's requests are late. A *place* is a request's index in that window."""

    def __init__(self, own: Sequence[Request], normal: Normal, share: float, slice_end_s: float) -> None:
        self._own = own
        self._normal = normal
        self._share = share
        self._begins_s = [each.began_s for each in own]
        self._is_late = [bool(each.code) or each.took_s > normal.limit_s(each) for each in own]
        self._late_before = [0, *accumulate(self._is_late)]
        self._in_a_row: set[int] = set()
        for earlier, later in _neighbours(own):
            if self._is_late[earlier] and self._is_late[later]:
                self._in_a_row |= {earlier, later}
        self.slices = [*_slices(self._begins_s, slice_end_s)]

    def outlasts(self, window_end_s: float) -> bool:
        """Whether latency is not normal when the window ends."""
        end = len(self._own)
        if self._hangs(end - 1) and self._own[-1].ended_s > window_end_s:
            return True
        first = bisect_right(self._begins_s, self._begins_s[-1] - END_S)
        tail = range(max(0, min(first, end - 2)), end)
        is_tail_late = self._are_many(tail) and self._count(tail) > 1
        do_failures_last = sum(map(self._is_unusual_failure, tail)) > 1
        return bool(self.disturbed(self.slices[-1])) and (is_tail_late or do_failures_last)

    def disturbed(self, places: range) -> list[Request]:
        """Return the requests of one time slice that were slow or failed ("late"), unless that may be chance.

        ``places`` has the indexes of the slice's requests. A single late request is ignored as chance, except in these
        cases:

        - The previous or next request of the same route is late too. For a rare route, that request is in another
          slice.
        - The request hangs. Its user then cannot send a second late request.
        - The request failed, and the baseline (quiet) window had no failures.
        """
        late = [place for place in places if self._is_late[place]]
        is_disturbed = self._are_many(places) and (len(late) > 1 or late[0] in self._in_a_row)
        return [
            self._own[place] for place in late if is_disturbed or self._is_unusual_failure(place) or self._hangs(place)
        ]

    def _is_unusual_failure(self, place: int) -> bool:
        return bool(self._own[place].code) and not self._normal.allows_a_failure

    def _hangs(self, place: int) -> bool:
        """Whether the request at index ``place`` hangs.

        Two conditions must hold. Its latency exceeds the limit for normal requests by more than SLICE_S. And too many
        of the requests that began while it waited were slow or failed too.
        """
        request = self._own[place]
        meanwhile = range(place, bisect_left(self._begins_s, request.ended_s))
        return request.took_s > self._normal.limit_s(request) + SLICE_S and self._are_many(meanwhile)

    def _count(self, places: range) -> int:
        return self._late_before[places.stop] - self._late_before[places.start]

    def _are_many(self, places: range) -> bool:
        return self._count(places) > self._share * len(places)


def _slices(begins_s: Sequence[float], slice_end_s: float) -> Iterator[range]:
    """Yield the range of request indexes of each time slice that has requests. One slice ends at ``slice_end_s``."""
    first = 0
    for _, those in groupby(begins_s, lambda began_s: (slice_end_s - began_s) // SLICE_S):
        end = first + len([*those])
        yield range(first, end)
        first = end


def _neighbours(own: Sequence[Request]) -> Iterator[tuple[int, int]]:
    """Yield the indexes of each pair of consecutive requests, both among all requests and within each route."""
    yield from pairwise(range(len(own)))
    latest: dict[Route, int] = {}
    for place, request in enumerate(own):
        if request.route in latest:
            yield latest[request.route], place
        latest[request.route] = place
