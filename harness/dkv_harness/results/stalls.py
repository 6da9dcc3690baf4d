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

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from dkv_harness.results.fleet_rows import NO_WAIT
from dkv_harness.results.request_log import Request, Route

RARE_S = 0.5
"""A kind of request counts as rare if the mean interval between two such requests is longer than this.

The value is half of a typical required limit on stalls. For rare requests, the time until the next success mostly
reflects when users send, and not how long the system was down.
"""


def stalls_s(ordered: Sequence[Request]) -> list[float]:
    """Return the stall of each request, in seconds. ``ordered`` has all requests, sorted by their scheduled start."""
    found_s = [each.took_s for each in ordered]

    def prolong(place: int, failure: Request, until_s: float) -> None:
        found_s[place] = max(found_s[place], until_s - failure.began_s)

    outages = Outages(prolong)
    for place, request in enumerate(ordered):
        outages.add(place, request)
    outages.finish()
    return found_s


@dataclass(slots=True)
class _Outage[Owner]:
    """A series of failed requests with no success between them, within one route or among all reads or all writes."""

    began_s: float
    was_rare_on_average: bool
    follows_pause: bool
    count: int = 0
    failed_until_s: float = -math.inf
    first_failures: dict[tuple[Owner, Route], Request] = field(default_factory=dict)
    """The first failed request of this outage for each (owner, route). An owner is, for example, a row of the table of
    events.

    Later failures need not be stored. Their stalls end at the same time as that of the first, and so are shorter.
    """
    success: Request | None = None
    """The success that ends this outage: of the successful requests that began after the failures, the one that ended
    first.
    """

    @property
    def is_rare(self) -> bool:
        """Whether the failed requests are of a kind that is rarely sent.

        That is so if their mean interval is long, or if a single request failed after a long time without any. The
        second rule is needed because an earlier burst, such as the logins at the start, makes the mean interval
        misleadingly short.
        """
        return self.was_rare_on_average or (self.count == 1 and self.follows_pause)

    @property
    def served_s(self) -> float:
        return self.success.ended_s if self.success else math.inf


@dataclass(slots=True)
class _Group[Owner]:
    """The requests of one route, or all reads, or all writes."""

    is_route: bool
    count: int = 0
    last_ended_s: float = -math.inf
    outages: deque[_Outage[Owner]] = field(default_factory=deque)
    """The outages whose end is not final yet, in ascending order of their current end (``served_s``).

    A request that is added later may turn out to have succeeded sooner, which would shorten them.
    """


class Outages[Owner]:
    """Finds the outages (series of failures with no success between them) among requests, without storing the requests.

    Requests must be added in the order of their scheduled start, each with an *owner* such as a row of the table of
    events. For each outage, the callback ``prolong`` gets the owner, the failed request, and the time at which that
    request's stall ended.
    """

    def __init__(self, prolong: Callable[[Owner, Request, float], None]) -> None:
        self._prolong = prolong
        self._kinds: defaultdict[bool, _Group[Owner]] = defaultdict(lambda: _Group(is_route=False))
        self._routes: defaultdict[tuple[Route, bool], _Group[Owner]] = defaultdict(lambda: _Group(is_route=True))
        self._began_s = math.inf
        self.ended_s = -math.inf
        """When the last request ended."""

    def add(self, owner: Owner, request: Request) -> None:
        if request.route in NO_WAIT:
            return
        ended_s = request.ended_s
        self._began_s = min(self._began_s, request.began_s)
        self.ended_s = max(self.ended_s, ended_s)
        if request.is_open and not request.code:  # A request that is merely under way shows nothing.
            return
        for group in (self._kinds[request.is_write], self._routes[request.route, request.is_write]):
            if request.code:
                self._add_failure(group, owner, request)
            elif group.outages:
                self._add_success(group, request)
            group.count += 1
            group.last_ended_s = ended_s

    def finish(self) -> None:
        """Report the remaining outages, after the last request."""
        for group in (*self._kinds.values(), *self._routes.values()):
            while group.outages:
                self._report_oldest(group)

    def _add_failure(self, group: _Group[Owner], owner: Owner, failure: Request) -> None:
        if not group.outages or group.outages[-1].success:
            earlier_gaps = group.count - 1
            was_rare = failure.began_s - self._began_s > earlier_gaps * RARE_S
            follows_pause = failure.began_s - group.last_ended_s > RARE_S
            group.outages.append(_Outage(failure.began_s, was_rare, follows_pause))
        outage = group.outages[-1]
        outage.count += 1
        outage.failed_until_s = max(outage.failed_until_s, failure.ended_s)
        if not failure.is_open:
            outage.first_failures.setdefault((owner, failure.route), failure)

    def _add_success(self, group: _Group[Owner], success: Request) -> None:
        for outage in reversed(group.outages):
            if outage.served_s < success.ended_s:
                break
            outage.success = success
        while group.outages and group.outages[0].served_s < success.began_s:
            self._report_oldest(group)

    def _report_oldest(self, group: _Group[Owner]) -> None:
        outage = group.outages.popleft()
        if outage.is_rare and outage.count == 1:
            return
        until_s = self._end_of_rare_s(outage) if outage.is_rare and group.is_route else outage.served_s
        for (owner, _), failure in outage.first_failures.items():
            self._prolong(owner, failure, until_s)

    def _end_of_rare_s(self, outage: _Outage[Owner]) -> float:
        """Return the end time of an outage of a rarely used route.

        An outage normally ends with the next success. But if the idle time after the last failure was longer than the
        failures had lasted, it ends with the last failure.
        """
        failed_s = outage.failed_until_s - outage.began_s
        next_use_s = outage.success.began_s if outage.success else self.ended_s
        if next_use_s - outage.failed_until_s > failed_s:
            return outage.failed_until_s
        return outage.served_s


def unobserved_s(ordered: Iterable[Request], from_s: float, to_s: float) -> float:
    """Return the longest period between ``from_s`` and ``to_s`` in which no request was in flight.

    A stall within such a period would not have been noticed.
    """
    longest_s = 0.0
    seen_until_s = from_s
    for request in ordered:
        if request.began_s >= to_s:
            break
        longest_s = max(longest_s, request.began_s - seen_until_s)
        seen_until_s = max(seen_until_s, request.ended_s)
    return max(longest_s, to_s - seen_until_s)
