"""Selects the slow requests that a diagnosis must explain, and finds a node or event where they are concentrated. Pure.

If latency requirements were missed, the requests come from the one that was missed by the largest factor. Otherwise
they are either the reads or the writes, whichever have the greater sum of latencies.

In the second case, the latency to explain is a weighted median: slower requests account for half of that sum. So a
single long stall can outweigh thousands of fast requests, as it does for the users.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from dkv_harness.load.counters.latency import Latencies
from dkv_harness.load.counters.requirement import Finding, Term, judge
from dkv_harness.load.counters.window import Window
from dkv_harness.results import percentiles, wording
from dkv_harness.results.causes import Concentration, Limiter, SlowRequests
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.request_log import Alike, Route

SLOW_SHARE = 0.5
"""A request counts as slow if it took at least this fraction of the latency that is being diagnosed.

The fraction is below 1 so that the diagnosis of a p99 rests on more than a few requests.
"""
SLOW_COUNT_MIN = 5
OTHERS_COUNT_MIN = 20
CONCENTRATION_MIN = 3
"""Thresholds for deciding that slow requests are concentrated at one node or in one event.

That node or event must have at least SLOW_COUNT_MIN slow requests. Its fraction of slow requests must be
CONCENTRATION_MIN times the fraction elsewhere. There must also be at least OTHERS_COUNT_MIN requests elsewhere to
compare with.
"""
NODE_SHARE_MIN = 2 / 3
EVENT_SHARE_MIN = 0.4
"""The minimum fraction of all slow requests that a node or an event must have for the diagnosis to name it.

For events the fraction is below a half, because a test often has two events that cause similar stalls.
"""
ANSWERING_SHARE_MIN = 0.2
"""A node that answered this share of the slow requests may be their cause."""

_BOTH = frozenset({Limiter.DISK, Limiter.NETWORK})
_WRITES = ("kv:set", "kv:incr", "kv:delete", "kv:txn", "kv:rmw")
_READS = ("kv:get", "kv:scan")
_WAITS_OF_READS = {"linearizable": frozenset({Limiter.NETWORK}), "strong": _BOTH}
"""What a read waits for at each consistency level.

A linearizable read waits for a majority's answer, and a strong read goes through the log. Reads at other levels are
served locally.
"""


@dataclass(frozen=True, slots=True)
class Focus:
    """The slow requests that a diagnosis must explain: those of ``routes`` that took at least ``from_us``.

    ``latency_us`` is their typical latency.
    """

    title: str
    routes: Collection[Route]
    latency_us: float
    from_us: float
    measure: str = ""


def focus_of(window: Window, terms: Iterable[Term]) -> Focus | None:
    """Choose the slow requests whose cause is to be diagnosed. Return None if no request has a latency."""
    latencies = window.latencies
    missed = _most_missed(window, terms)
    routes = latencies.routes(missed.term.name if missed else None)
    kinds = {wording.READS: routes & latencies.reads, wording.WRITES: routes & latencies.writes}
    if missed and missed.term.name:
        kinds = {f"{missed.term.name} requests": routes}
    times = {title: _times(latencies, those) for title, those in kinds.items()}
    times = {title: counts for title, counts in times.items() if counts}
    if not times:
        return None
    if missed is None or missed.term.measure == "mean":
        title = max(times, key=lambda title: _waiting_us(times[title]).total())
        latency_us: float = percentiles.percentile(50, _waiting_us(times[title])) or 0
        return Focus(title, kinds[title], latency_us, SLOW_SHARE * latency_us, missed.term.measure if missed else "")
    limit_us = 1e3 * (missed.term.limit_ms or 0)
    latency_us = limit_us * _excess(missed)
    from_us = max(min(limit_us, latency_us), SLOW_SHARE * latency_us)
    title = max(times, key=lambda title: _count_from(times[title], from_us))
    own_ms = latencies.percentile_ms(missed.term.per_cent, kinds[title])  # The term may be on both kinds together.
    if own_ms is None:  # None of them was answered.
        return Focus(title, kinds[title], max(times[title]), from_us, "max")
    return Focus(title, kinds[title], 1e3 * own_ms, from_us, missed.term.measure)


def _most_missed(window: Window, terms: Iterable[Term]) -> Finding | None:
    of_latency = [term for term in terms if term.event is None and term.limit_ms]
    findings = judge(of_latency, window.latencies, window.seconds)
    return max((each for each in findings if each.value and not each.held), key=_excess, default=None)


def _excess(finding: Finding) -> float:
    return (finding.value or 0) / finding.term.limit


def _times(latencies: Latencies, routes: Collection[Route]) -> Counter[int]:
    requests = latencies.requests(1, routes)
    return Counter(requests.answers_us) + Counter(requests.waits_us)


def _waiting_us(times: Mapping[int, int]) -> Counter[int]:
    return Counter({micros: micros * count for micros, count in times.items()})


def _count_from(times: Mapping[int, int], from_us: float) -> int:
    return sum(count for micros, count in times.items() if micros >= from_us)


def describe(focus: Focus, window: Window, level: str, names: Mapping[str, str]) -> SlowRequests:
    """Return the statistics of the slow requests that ``focus`` selects.

    The result does not yet say in which event they occurred. ``names`` maps addresses to node names.
    """
    latencies = window.latencies
    slow_by_route = {route: _count_from(_times(latencies, [route]), focus.from_us) for route in focus.routes}
    slow = sum(slow_by_route.values())
    waiting = Counter[Limiter]()
    for (name, _), count in slow_by_route.items():
        waiting.update(dict.fromkeys(waits_of(name, level), count))
    by_node = window.by_node.times(focus.routes, names)
    slow_by_node = Counter({node: _count_from(times, focus.from_us) for node, times in by_node.items()})
    many = max(1, ANSWERING_SHARE_MIN * slow)
    return SlowRequests(
        requests=focus.title,
        measure=focus.measure,
        latency_ms=focus.latency_us / 1e3,
        from_ms=focus.from_us / 1e3,
        share=slow / _times(latencies, focus.routes).total(),
        waits_for=frozenset(cause for cause, count in waiting.items() if count > slow / 2),
        answered_by=frozenset(node for node, count in slow_by_node.items() if count >= many),
        node=_node_of(slow, slow_by_node, Counter({node: times.total() for node, times in by_node.items()})),
    )


def waits_of(name: str, level: str) -> frozenset[Limiter]:
    """Return which of disk and network a request with this name is known to wait for.

    The result is empty for a locustfile's own requests, because they may do anything.
    """
    if name in _WRITES:
        return _BOTH
    return _WAITS_OF_READS.get(level, frozenset()) if name in _READS else frozenset()


def _node_of(slow: int, slow_by_node: Counter[str], all_by_node: Counter[str]) -> Concentration | None:
    for node, count in slow_by_node.most_common(1):
        elsewhere = slow_by_node.total() - count, all_by_node.total() - all_by_node[node]
        if count >= NODE_SHARE_MIN * slow and _stands_out(count, all_by_node[node], *elsewhere):
            return Concentration(node, count / slow)
    return None


class ByEvent(NamedTuple):
    """Each event's share of the slow requests, and the index of the event in which they are concentrated, if any."""

    shares: Sequence[float] = ()
    concentrated: int | None = None


def by_event(focus: Focus, requests: Iterable[Alike], events: Sequence[EventWindow]) -> ByEvent:
    """Divide the slow requests among the events in whose windows they were due."""
    if not events:
        return ByEvent()
    slow = Counter[int | None]()
    every = Counter[int | None]()
    window_at = lru_cache(1)(lambda at_s: _window_at(at_s, events))
    for alike in requests:
        if alike.route in focus.routes:
            number = window_at(alike.began_s)
            every[number] += alike.number
            if alike.took_s * 1e6 >= focus.from_us:
                slow[number] += alike.number
    shares = [slow[number] / max(1, slow.total()) for number in range(len(events))]
    most = shares.index(max(shares))
    is_concentrated = shares[most] >= EVENT_SHARE_MIN and _stands_out(slow[most], every[most], slow[None], every[None])
    return ByEvent(shares, most if is_concentrated else None)


def _window_at(at_s: float, events: Sequence[EventWindow]) -> int | None:
    return next((number for number, each in enumerate(events) if each.from_s <= at_s < (each.to_s or 0)), None)


def _stands_out(slow: int, count: int, other_slow: int, other_count: int) -> bool:
    if slow < SLOW_COUNT_MIN or other_count < OTHERS_COUNT_MIN:
        return False
    return slow / count >= CONCENTRATION_MIN * other_slow / other_count
