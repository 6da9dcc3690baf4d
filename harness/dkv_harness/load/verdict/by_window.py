"""Evaluates ``--dkv-require`` separately for each event of a test, to show during which events it was missed. Pure.

These results do not affect the verdict. Each limit is checked against the event's row in the table of events, if that
row has the needed value. Otherwise the value is computed from the individual requests.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from dkv_harness.load.counters import requirement
from dkv_harness.load.counters.latency import rounded, spellings
from dkv_harness.load.counters.requirement import EACH_EVENT, Finding, Term
from dkv_harness.results import percentiles, repetitions, stalls_by_name
from dkv_harness.results.event_result import EventResult, TermResult
from dkv_harness.results.request_log import Alike, Route

Histograms = Mapping[Route, Counter[int]]
"""The latencies of each route, in microseconds."""


def results(terms: Sequence[Term], costs: Sequence[EventResult], requests: Iterable[Alike]) -> list[EventResult]:
    """Return the rows of the table of events with their terms, and with each route under its title in all rows.

    A repeated event has one row, with the result that decides each term.
    """
    needs_requests = any(term.limit_ms and not _is_in_row(term) for term in terms)
    histograms = _histograms(costs, requests if needs_requests else ())
    findings = defaultdict[int, list[Finding]](list)
    for place, cost in enumerate(costs):
        number = cost.window.number_at(place)
        findings[number] += _findings(terms, number, cost, histograms[place])
    rows = repetitions.summarised(costs)
    stalls_ms = stalls_by_name.of_rows(rows)
    return [_result(row, findings[number], stalls_ms[number]) for number, row in enumerate(rows)]


def _result(cost: EventResult, findings: Iterable[Finding], stalls_ms: Mapping[str, float]) -> EventResult:
    by_term = defaultdict[Term, list[Finding]](list)
    for finding in findings:
        if finding.value is not None:
            by_term[finding.term].append(finding)
    deciding = map(requirement.over_repetitions, by_term.values())
    terms = {each.term.text: TermResult(each.held, each.value or 0) for each in deciding}
    return replace(cost, terms=terms, stalls_ms={(title, ""): ms for title, ms in stalls_ms.items()})


def _findings(terms: Iterable[Term], number: int, cost: EventResult, histograms: Histograms) -> list[Finding]:
    if cost.is_incomplete:
        return []
    own = [term for term in terms if term.event in (None, EACH_EVENT, number)]
    return [Finding(term, _value(term, cost, histograms)) for term in own]


def _is_in_row(term: Term) -> bool:
    return term.event is not None or (not term.name and term.measure in requirement.EVENT_COLUMNS)


def _value(term: Term, cost: EventResult, histograms: Histograms) -> float | None:
    if _is_in_row(term):
        return requirement.of_event(term, cost)
    if not term.limit_ms:  # No window counts the throughput or the failures of one name.
        return None
    times_us = Counter[int]()
    for route, histogram in histograms.items():
        if term.name in (None, *spellings(*route)):
            times_us.update(histogram)
    is_mean = term.measure == "mean"
    took_us = percentiles.mean(times_us, {}) if is_mean else percentiles.percentile(term.per_cent, times_us)
    return None if took_us is None else requirement.in_unit(took_us / 1e3, term)


def _histograms(costs: Sequence[EventResult], requests: Iterable[Alike]) -> Sequence[Histograms]:
    """Return the latencies of the requests that were due in each row's window."""
    found = [defaultdict[Route, Counter[int]](Counter) for _ in costs]
    numbers = [number for number, cost in enumerate(costs) if cost.requests]
    begins_s = [costs[number].window.from_s for number in numbers]
    for alike in requests:
        if place := bisect_right(begins_s, alike.began_s):
            number = numbers[place - 1]
            if alike.began_s < (costs[number].window.to_s or 0):
                found[number][alike.route][rounded(round(alike.took_s * 1e6))] += alike.number
    return found
