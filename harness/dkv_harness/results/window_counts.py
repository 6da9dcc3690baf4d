"""``WindowCounts`` aggregates the requests of one row of the table of events, in bounded memory. Pure.

A row normally excludes the delays that the load generator itself caused. That is not done if the generator delayed too
many requests, which is known only at the end of the window. So latencies and stalls are counted twice: *gross* with
those delays, and *net* without them.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dkv_harness.results import recovery
from dkv_harness.results.fleet_rows import NO_WAIT
from dkv_harness.results.percentiles import percentile
from dkv_harness.results.recovery import Disturbance, Recovery
from dkv_harness.results.request_log import Request, Route

SLOW_S = 0.05
"""A request that takes longer than this is slow: ten times a usual latency, and below any election timeout."""
HELD_SHARE_MAX = 0.5
"""The maximum share of a window's requests for which delays caused by the load generator are excluded.

If the generator delayed more, too few requests would be left to show a stall, so all latencies count in full.
"""
LATEST_REQUESTS = 5_000
"""How many of a window's latest requests are kept, to compute the latency at the window's end.

That is enough for a p99 in each of the seven parts (``recovery.PARTS``) into which they are divided.
"""
UNJUDGED_REQUESTS = 2_000
"""The recovery time is updated whenever this many new requests have accumulated, which takes a few milliseconds."""

Kind = bool | None
"""Chooses the writes (True), the reads (False), or all requests (None)."""


@dataclass(slots=True)
class Times:
    """The latencies of a group of requests.

    ``answers`` counts the successful requests by latency. ``waits`` counts the failed and unanswered requests by how
    long they waited.
    """

    requests: int = 0
    slow: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    answers: Counter[float] = field(default_factory=Counter)
    waits: Counter[float] = field(default_factory=Counter)
    hung_s: float = 0.0
    """The longest wait among the requests that count as failed because they were never answered."""

    @classmethod
    def of(cls, requests: Sequence[Request], rounded_s: Callable[[float], float] = float) -> Times:
        succeeded_s = [each.took_s for each in requests if not (each.code or each.is_open)]
        others = [each for each in requests if each.code or each.is_open]
        return cls(
            requests=len(requests),
            slow=sum(1 for each in requests if each.code or each.took_s > SLOW_S),
            failures=Counter(each.code for each in others if each.code),
            answers=Counter(map(rounded_s, filter(None, succeeded_s))),
            waits=Counter(rounded_s(each.took_s) for each in others),
            hung_s=max((each.took_s for each in others if each.is_open and each.code), default=0.0),
        )

    def add(self, other: Times) -> None:
        self.requests += other.requests
        self.slow += other.slow
        self.failures.update(other.failures)
        self.answers.update(other.answers)
        self.waits.update(other.waits)
        self.hung_s = max(self.hung_s, other.hung_s)

    @property
    def slow_per_cent(self) -> float | None:
        return 100 * self.slow / self.requests if self.requests else None

    def percentile_ms(self, per_cent: float) -> float | None:
        """Return a percentile. If no request was answered, return ``hung_s`` in its place."""
        took_s = percentile(per_cent, self.answers, self.waits) or self.hung_s
        return took_s * 1e3 if took_s else None


class LongestStalls:
    """The longest stall of each route (a request's name and method), keyed by the route and whether it is a write."""

    def __init__(self) -> None:
        self.gross_s: dict[tuple[Route, bool], float] = {}
        self.net_s: dict[tuple[Route, bool], float] = {}

    def note(self, request: Request, stall_s: float) -> None:
        key = request.route, request.is_write
        if stall_s > self.net_s.get(key, -math.inf) and request.route not in NO_WAIT:
            self.gross_s[key] = max(stall_s, self.gross_s.get(key, 0.0))
            self.net_s[key] = max(stall_s - request.held_s, self.net_s.get(key, 0.0))


class WindowCounts:
    """Aggregates the requests of one event window, which it receives in order, all at once or in parts.

    ``rounded_s`` rounds the latencies, which limits the number of distinct values that are stored.
    """

    def __init__(self, recoveries: Mapping[Kind, Recovery], rounded_s: Callable[[float], float] = float) -> None:
        self._recoveries = recoveries
        self._rounded_s = rounded_s
        self._gross: defaultdict[bool, Times] = defaultdict(Times)
        self._net: defaultdict[bool, Times] = defaultdict(Times)
        self._latest: list[Request] = []
        self._unjudged: list[Request] = []
        self.requests = 0
        self.held = 0
        """The number of requests that the load generator delayed."""

    def add(self, part: Sequence[Request]) -> None:
        self._drop_earlier_parts()
        self._latest += part
        if self._recoveries:
            self._unjudged += part
        held = sum(1 for each in part if each.held_s > 0)
        self.held += held
        self.requests += len(part)
        for is_write in (False, True):
            own = _of_kind(part, is_write)
            gross = Times.of(own, self._rounded_s)
            self._gross[is_write].add(gross)
            self._net[is_write].add(Times.of(_net(own), self._rounded_s) if held else gross)

    def times(self, kind: Kind) -> Times:
        together = Times()
        for is_write, times in (self._net if self._is_net else self._gross).items():
            if kind in (None, is_write):
                together.add(times)
        return together

    def latest(self, kind: Kind) -> list[Request]:
        """Return the most recent requests of ``kind``.

        They are taken from the batch that was added last, and from up to LATEST_REQUESTS requests before it.
        """
        return self._as_counted(self._latest, kind)

    def finish(self, command_end_s: float, window_end_s: float) -> dict[Kind, Disturbance | None]:
        """Return the period of abnormal latency for each kind of request (writes, reads, all) that has a
        ``Recovery``.
        """
        return {
            kind: its_recovery.finish(self._as_counted(self._unjudged, kind), command_end_s, window_end_s)
            for kind, its_recovery in self._recoveries.items()
        }

    @property
    def _is_net(self) -> bool:
        return self.held <= HELD_SHARE_MAX * self.requests

    def _as_counted(self, requests: Iterable[Request], kind: Kind) -> list[Request]:
        own = _of_kind(requests, kind)
        return _net(own) if self._is_net else own

    def _drop_earlier_parts(self) -> None:
        """Free memory by dropping old requests, after passing them to the ``Recovery`` objects that compute recovery
        times.

        The requests of the last END_S seconds are not passed on yet. If the window ends now, they are needed to decide
        whether latency has recovered.
        """
        del self._latest[:-LATEST_REQUESTS]
        unjudged = self._unjudged
        if len(unjudged) < UNJUDGED_REQUESTS:
            return
        until_s = math.floor(unjudged[-1].began_s - recovery.END_S)
        if until_s < unjudged[0].began_s:
            return
        for kind, its_recovery in self._recoveries.items():
            its_recovery.add(self._as_counted(unjudged, kind), until_s)
        self._unjudged = [each for each in unjudged if each.began_s > until_s]


def _of_kind(requests: Iterable[Request], kind: Kind) -> list[Request]:
    return [each for each in requests if kind is None or each.is_write == kind]


def _net(requests: Iterable[Request]) -> list[Request]:
    return [each._replace(took_s=each.took_s - each.held_s) if each.held_s else each for each in requests]
