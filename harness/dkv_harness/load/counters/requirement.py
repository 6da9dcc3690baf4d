"""Parses ``--dkv-require``, such as ``p99<20ms,failures<0.1%,rate>2000``, and checks a test against it. Pure.

Each comparison, such as ``p99<20ms``, is called a *term*. A term applies either to the whole test or to the test's
events, such as faults. Those events may be listed in ``--dkv-events`` or caused manually.
"""

import math
import operator
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from dkv.notation import TIMES_WITH_UNIT, UNIT_S, seconds_in
from dkv.runtime.memory import parse_size
from dkv_harness.load.counters.latency import Latencies, spellings
from dkv_harness.results import causes, fleet_rows, wording
from dkv_harness.results.event_result import COLUMNS, FAILED, RECOVERY, REST, EventResult, Unit
from dkv_harness.results.request_log import Route
from dkv_harness.runtime.masking import masked

EXAMPLE = "p99<20ms,failures<0.1%,rate>2000"
REQUESTS = ("get", "set", "delete", "scan", "txn", "rmw", "watch", "event")
RATE = "rate"
FAILURES = "failures"
STALL = "stall"
CPU = "cpu"
MEMORY = "memory"
EVENT_COLUMNS = {column.term: column for column in COLUMNS if column.term}
"""The columns of the table of events that a term can limit, by their names in a term."""
EACH_EVENT = 0

_TERM = re.compile(r"(?:(.+)\.)?([a-z-]+[\d.]*)\s*(<=|>=|<|>|=)\s*(\d{1,12}(?:\.\d+)?|\.\d+)\s*(\S*)")
_COMMA = re.compile(r',(?=[^"]*(?:"[^"]*"[^"]*)*$)')
"""Matches a comma outside of quotes."""
_PERCENTILE = re.compile(r"p[1-9]\d?(\.\d+)?")
_SIGNS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq}
_MICROS = {unit: round(unit_s * 1e6) for unit, unit_s in UNIT_S.items()}
_ONLY_OF_EVENTS = [
    name for name in EVENT_COLUMNS if name not in (RATE, FAILURES, "mean", "max") and not _PERCENTILE.fullmatch(name)
]
EVENT_TIMES = [name for name in _ONLY_OF_EVENTS if EVENT_COLUMNS[name].unit is Unit.MS]
"""The durations that are measured only for events, such as ``stall``."""
_EVENT_NUMBER = r"[1-9]\d{0,3}"
_EVENT_TIME = re.compile(rf"(events|{_EVENT_NUMBER})\.({'|'.join(EVENT_TIMES)})")


class Term(NamedTuple):
    """One comparison of ``--dkv-require``, such as ``get.p99<20ms``.

    ``name`` selects the requests (``get`` in the example), in any form that ``spellings`` returns. None selects all
    requests. ``limit`` is the number (20), and ``unit`` is its unit.
    """

    text: str
    name: str | None
    measure: str
    sign: str
    limit: float
    unit: str
    event: int | None = None
    """The number of the event to which this term applies, EACH_EVENT for all events, or None for the whole test."""
    over_per_cent: float = 100
    """The share of an event's repetitions in which the term must hold, as the 90 in ``1.stall.p90<1s``."""

    @property
    def per_cent(self) -> float:
        """The percentile of a term such as ``p99<1s`` or ``max<1s``."""
        return 100 if self.measure == "max" else float(self.measure[1:])

    @property
    def limit_ms(self) -> float | None:
        """The requirement's limit in milliseconds, or None if it is not about latency."""
        return self.limit * _MICROS[self.unit] / 1_000 if self.unit in _MICROS else None


class Finding(NamedTuple):
    """A term and its measured value, in the term's unit.

    ``value`` is None if there was nothing to measure, and the term then counts as missed.
    """

    term: Term
    value: float | None
    where: str = ""
    """Text that says where the value was measured, such as " in event 2" for a term that applies to every event."""
    row: EventResult | None = None
    """The row of the table of events that has the value."""

    @property
    def held(self) -> bool:
        return self.value is not None and bool(_SIGNS[self.term.sign](self.value, self.term.limit))

    def __str__(self) -> str:
        if self.value is None:
            return f"{self.term.text} (nothing to measure{self.where})"
        if math.isinf(self.value):
            return f"{self.term.text} (was {self._endless})"
        is_count = self.term.measure == FAILURES and not self.term.unit
        shown = f"{self.value:.0f}" if is_count else wording.number(self.value)
        return f"{self.term.text} (was {shown}{self.term.unit}{self.where})"

    @property
    def _endless(self) -> str:
        row = self.row
        if self.term.measure != RECOVERY.term or row is None or row.unrecovered_ms is None:
            return f"endless{self.where}"
        until = " so far" if row.is_unfinished else ", when the next event came"
        return f"over {wording.duration(row.unrecovered_ms)}{self.where}{until}"


def parse_requirement(text: str) -> tuple[Term, ...]:
    """Parse comma-separated terms. Raises ValueError."""
    return tuple(_term(part.strip()) for part in _COMMA.split(text))


def _term(text: str) -> Term:
    match = _TERM.fullmatch(text)
    if match is None:
        raise ValueError(f"--dkv-require: {text!r} is not a comparison; a requirement looks like '{EXAMPLE}'")
    name, measure, sign, limit, unit = match.groups()
    term = Term(text, None, measure, sign, float(limit), unit)
    if (of_event := _EVENT_TIME.fullmatch(name or "")) and _PERCENTILE.fullmatch(measure):
        name = of_event[1]
        term = term._replace(measure=of_event[2], over_per_cent=float(measure[1:]))
    if unit not in _MICROS and not math.isnan(limit_s := seconds_in(limit + unit, needs_unit=True)):
        term = term._replace(limit=limit_s, unit="s")  # It has several units, as 1m30s.
    if name == "events" or (not name and measure in _ONLY_OF_EVENTS):
        term = term._replace(event=EACH_EVENT)
    elif name and re.fullmatch(_EVENT_NUMBER, name):
        term = term._replace(event=int(name))
    elif name:
        term = term._replace(text=masked(name) + text[len(name) :], name=masked(re.sub(r'^"(.+)"$', r"\1", name)))
        if measure == STALL:
            term = term._replace(event=EACH_EVENT)
    if flaw := _flaw(term):
        raise ValueError(f"--dkv-require: {text!r} {flaw}")
    return term


def check_names(terms: Iterable[Term], names: Sequence[str] = REQUESTS) -> None:
    """Raise ValueError if a term is about a request that is not among the ``names`` of dkv's own users."""
    for term in terms:
        name = (term.name or "").rpartition("kv:")[2].removeprefix(f"{fleet_rows.METHOD} ")
        if term.name and name not in names:
            raise ValueError(f"--dkv-require: {term.text!r} names no kind of request: there are {', '.join(names)}")
        if (name, fleet_rows.METHOD) in fleet_rows.NO_WAIT and term.measure == STALL:
            raise ValueError(f"--dkv-require: {term.text!r}: {name} is no stall; use {name}.max in its place")


def _flaw(term: Term) -> str:
    if term.measure == RATE:
        is_right = term.sign in (">", ">=") and term.unit in ("", "/s")
        return "" if is_right else "must give the minimum requests per second, as in rate>2000"
    if term.measure == FAILURES:
        is_right = term.unit in ("", "%") and term.sign in (("<", "<=") if term.limit else ("<=", "="))
        return "" if is_right else "must give the most that may fail, as in failures<0.1%, failures<10 or failures=0"
    if term.measure in (CPU, MEMORY):
        return _flaw_of_usage(term)
    of_event = term.event is not None
    if of_event and term.measure not in EVENT_COLUMNS:
        *names, last = dict.fromkeys([*EVENT_TIMES, *EVENT_COLUMNS])
        return f"is not measured for events: there are {', '.join(names)} and {last}"
    if of_event and (unit := EVENT_COLUMNS[term.measure].unit) is not Unit.MS:
        is_right = term.unit == unit and term.sign in (("<", "<=") if term.limit else ("<=", "="))
        what = "share of" if unit is Unit.PER_CENT else "number of"
        return (
            "" if is_right else f"must give the greatest {what} {term.measure} requests, as in {term.measure}<1{unit}"
        )
    if of_event or term.measure in ("mean", "max") or _PERCENTILE.fullmatch(term.measure):
        is_right = term.sign in ("<", "<=") and term.unit in _MICROS and term.limit > 0
        return (
            "" if is_right else f"must give the longest time, as in {term.measure}<20ms, written as {TIMES_WITH_UNIT}"
        )
    if term.measure in _ONLY_OF_EVENTS:
        return "is not measured for one name: of an event's results only the stall is, as in buy.stall<1s"
    others = f"mean, max, failures, rate, cpu and memory, and for events {', '.join(_ONLY_OF_EVENTS)}"
    return f"names an unknown metric: there are percentiles such as p50 and p99.9, {others}"


def _flaw_of_usage(term: Term) -> str:
    if term.name or term.event is not None:
        return "is measured only for the whole test, as in cpu<20% or memory<200MiB"
    is_limit = term.sign in ("<", "<=") and term.limit > 0
    if term.measure == CPU:
        return "" if is_limit and term.unit == "%" else "must give the greatest share of a core, as in cpu<20%"
    is_size = term.unit[:1].isalpha() and parse_size(f"1{term.unit}")
    return "" if is_limit and is_size else "must give the greatest size, as in memory<200MiB"


def judge(
    terms: Iterable[Term],
    latencies: Latencies,
    seconds: float,
    costs: Sequence[EventResult] = (),
    nodes: causes.Nodes | None = None,
    *,
    has_fleet: bool = False,
) -> list[Finding]:
    """Evaluate each requirement term. ``seconds`` is the length of the measured interval.

    ``costs`` is the table of events, whose first row is the quiet (baseline) window. ``nodes`` is the resource usage of
    the nodes.
    """
    findings = []
    for term in terms:
        if_silent = 0 if has_fleet and is_about_losses(term) else None
        if term.measure in (CPU, MEMORY):
            findings.append(_of_nodes(term, nodes or {}))
        elif term.event is None:
            value = _value(term, latencies, seconds)
            findings.append(Finding(term, if_silent if value is None else value))
        else:
            findings.append(_of_events(term, costs, if_silent))
    return findings


def is_about_losses(term: Term) -> bool:
    """Whether a term limits a fleet's lost registrations or locks. Without any request of that name, none was lost."""
    names = {spelling for name in fleet_rows.OF_LOSSES for spelling in spellings(name, fleet_rows.METHOD)}
    return term.measure in (FAILURES, STALL) and term.name in names


def _of_nodes(term: Term, nodes: causes.Nodes) -> Finding:
    """Evaluate a term on the node with the highest mean CPU, or with the highest peak of memory."""
    found = causes.highest(nodes, "cpu" if term.measure == CPU else "memory_bytes")
    if found is None:
        return Finding(term, None, ", since no node was seen")
    value, node = found
    unit = 0.01 if term.measure == CPU else parse_size(f"1{term.unit}") or 1
    return Finding(term, round(value / unit, 6), f" at {node}")


def missed_so_far(terms: Iterable[Term], costs: Sequence[EventResult]) -> list[Finding]:
    """Return the ``--dkv-require`` limits (``terms``) that were already violated during an event of a running test.

    ``costs`` has the measurements of each event. Events that have no measurements yet are skipped.
    """
    found = (
        Finding(term, of_event(term, cost), f" in {name}", cost)
        for term in terms
        if term.over_per_cent == 100  # Later repetitions can still lower a percentile.
        for name, cost in covered(term, costs)
    )
    return [finding for finding in found if finding.value is not None and not finding.held]


def covered(term: Term, costs: Sequence[EventResult]) -> list[tuple[str, EventResult]]:
    """Return the name and the row of each event to which ``term`` applies, with all its repetitions."""
    return [
        (cost.window.name_at(place), cost)
        for place, cost in enumerate(costs)
        if place and term.event in (EACH_EVENT, cost.window.number_at(place))
    ]


def worst(findings: Sequence[Finding]) -> Finding:
    """Return the finding that is furthest from holding, of some that have the same term."""
    return max(findings, key=_badness)


def over_repetitions(findings: Sequence[Finding]) -> Finding:
    """Return the finding that decides a term, of those for one event's repetitions."""
    rank = math.ceil(len(findings) * findings[0].term.over_per_cent / 100)
    return sorted(findings, key=_badness)[rank - 1] if rank < len(findings) else worst(findings)


def _badness(finding: Finding) -> float:
    if finding.value is None:
        return math.inf
    return -finding.value if finding.term.measure == RATE else finding.value


def _of_events(term: Term, costs: Sequence[EventResult], if_silent: float | None) -> Finding:
    """Evaluate a term about events. Return the finding of its worst event or repetition, or of the row REST.

    ``if_silent`` is the value of a window in which the term has nothing to measure.
    """

    def finding_in(cost: EventResult, where: str = "") -> Finding:
        value = of_event(term, cost)
        is_silent = value is None and not cost.window.left_out
        return Finding(term, if_silent if is_silent else value, where, cost)

    if incomplete := _incomplete_row(term, costs):
        return Finding(term, None, f", since requests of {incomplete} were discarded")
    rows = covered(term, costs)
    if term.event != EACH_EVENT and len(rows) == 1:
        return finding_in(rows[0][1])
    by_event = defaultdict[int | str, list[Finding]](list)
    for name, cost in rows:
        if not cost.window.left_out:
            by_event[cost.window.number or name].append(finding_in(cost, f" in {name}"))
    each = [*chain(*by_event.values())] if term.over_per_cent == 100 else [*map(over_repetitions, by_event.values())]
    if term.name:  # A rare name need not come in each window.
        each = [found for found in each if found.value is not None] or each
    rest = costs[0].outside.get(REST) if each and term.event == EACH_EVENT else None
    if rest and (value := of_event(term, rest)) is not None:
        each.append(Finding(term, value, f" in the {REST}"))
    return worst(each) if each else Finding(term, None, ", since no event came")


def _incomplete_row(term: Term, costs: Sequence[EventResult]) -> str:
    """Return the name of an event that ``term`` cannot be checked for, because some of its requests were discarded.

    ``costs`` is the table of events. The name may also be that of its row REST. Return "" if no relevant row lacks
    requests.
    """
    for name, cost in covered(term, costs):
        if cost.is_incomplete:
            return name
    rest = costs[0].outside.get(REST) if costs and term.event == EACH_EVENT else None
    return f"the {REST}" if rest and rest.is_incomplete else ""


def of_event(term: Term, cost: EventResult) -> float | None:
    """Return a term's value in one row of the table of events, or None if there is nothing to measure."""
    if term.name:
        stalls_ms = (ms for route, ms in cost.stalls_ms.items() if term.name in spellings(*route))
        return in_unit(max(stalls_ms, default=None), term)
    requests = cost.requests or cost.failed_later
    if cost.is_unfinished and term.measure == FAILURES:  # Its requests are not counted yet, so it has no share.
        return None if term.unit else cost.failed
    if not requests and term.measure not in EVENT_TIMES:
        return None
    column = EVENT_COLUMNS[term.measure]
    if column is FAILED:
        return cost.failed * (100 / requests if term.unit else 1)
    return in_unit(column.of(cost), term) if column.unit is Unit.MS else column.of(cost)


def in_unit(ms: float | None, term: Term) -> float | None:
    """Convert a time to the unit of a term."""
    return None if ms is None else round(ms * 1_000, 3) / _MICROS[term.unit]


def _value(term: Term, latencies: Latencies, seconds: float) -> float | None:
    if term.measure == RATE:
        return latencies.rate_per_s(seconds, term.name)
    if term.measure == FAILURES:
        per_cent = latencies.failed_per_cent(term.name)
        return per_cent if term.unit or per_cent is None else latencies.failure_count(term.name)
    if term.measure == "mean":
        return in_unit(latencies.mean_ms(term.name), term)
    return in_unit(latencies.percentile_ms(term.per_cent, term.name), term)


def is_about(term: Term, route: Route, is_write: bool) -> bool:
    """Whether ``term``, a required limit on stall or recovery time, applies to the requests of ``route``."""
    if term.name:
        return term.name in spellings(*route)
    return term.measure != ("read-stall" if is_write else "write-stall")


def counts_failures(terms: Iterable[Term], route: Route) -> bool:
    """Whether a whole-test limit on failures, such as ``failures<1%``, applies to the requests of ``route``.

    If so, that limit alone decides whether their failures fail the test, regardless of when they occur.
    """
    names = (None, *spellings(*route))
    return any(term.measure == FAILURES and term.event is None and term.name in names for term in terms)


def verdict_lines(findings: Sequence[Finding]) -> list[str]:
    """Format a line for the terms that held, then one for those that were missed."""
    by_outcome = {held: ", ".join(str(each) for each in findings if each.held is held) for held in (True, False)}
    return [f"requirement {'held' if held else 'MISSED'}: {what}" for held, what in by_outcome.items() if what]
