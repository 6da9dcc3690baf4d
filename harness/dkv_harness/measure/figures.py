"""``Curve`` holds the results of all runs of ``dkv-harness measure``, and computes statistics from them. Pure."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dkv_harness.load.counters.bottleneck import CLUSTER, SERVICE
from dkv_harness.load.counters.requirement import Term
from dkv_harness.measure.factors import RATE_FLAG, Variant
from dkv_harness.measure.files import SEARCH
from dkv_harness.results import causes, event_result, record, repetitions, stalls_by_name, statistics
from dkv_harness.results.causes import Diagnosis
from dkv_harness.results.event_result import EventResult, Unit
from dkv_harness.results.record import Affects, Limit, Requests, Result
from dkv_harness.results.statistics import Spread

COMMON_SHARE = 0.5
"""All configurations are measured at one common rate, which is this share of the lowest throughput limit among them.

Closer to a limit, latency would mostly reflect the length of a queue.
"""
UNDER_TEST = (CLUSTER, SERVICE)
"""The bottlenecks with which a limit is a result. Any other, such as the load generator, hides the real limit."""


class Column(NamedTuple):
    """One quantity that is measured in each round.

    It has a heading, the kind of warning that affects it, and a function that reads it from a round's ``Result``.
    """

    heading: str
    kind: Affects | None
    of: Callable[[Result], float | None]


def _of_busiest_node(quantity: str, factor: float) -> Callable[[Result], float | None]:
    def of(run: Result) -> float | None:
        found = causes.highest(run.profile.nodes, quantity)
        return None if found is None else factor * found[0]

    return of


def _services_cpu_per_cent(run: Result) -> float | None:
    return 100 * sum(service.cpu for service in run.profile.services.values()) if run.profile.services else None


OVERALL = {
    "rate_per_s": Column("per s", Affects.THROUGHPUT, lambda run: run.all.rate_per_s),
    "p50_ms": Column("p50 ms", Affects.LATENCY, lambda run: run.all.percentile_ms(50)),
    "p99_ms": Column("p99 ms", Affects.LATENCY, lambda run: run.all.percentile_ms(99)),
    "stall_ms": Column("stall ms", Affects.EVENTS, lambda run: math.inf if run.is_stall_endless else run.stall_ms),
    "failed": Column("failed", None, lambda run: run.all.failed),
}
LATENCY_BY_KIND = {
    "read_p50_ms": Column("read p50 ms", Affects.LATENCY, lambda run: run.reads.percentile_ms(50)),
    "read_p99_ms": Column("read p99 ms", Affects.LATENCY, lambda run: run.reads.percentile_ms(99)),
    "write_p50_ms": Column("write p50 ms", Affects.LATENCY, lambda run: run.writes.percentile_ms(50)),
    "write_p99_ms": Column("write p99 ms", Affects.LATENCY, lambda run: run.writes.percentile_ms(99)),
}
COUNTS_BY_KIND = {
    "read_rate_per_s": Column("reads per s", Affects.THROUGHPUT, lambda run: run.reads.rate_per_s),
    "write_rate_per_s": Column("writes per s", Affects.THROUGHPUT, lambda run: run.writes.rate_per_s),
    "read_failed": Column("failed reads", None, lambda run: run.reads.failed),
    "write_failed": Column("failed writes", None, lambda run: run.writes.failed),
}
USAGE = {
    "node_cpu_per_cent": Column("node CPU %", None, _of_busiest_node("cpu", 100)),
    "node_memory_mib": Column("node MiB", None, _of_busiest_node("memory_bytes", 2**-20)),
}
"""The columns on resource usage: the highest mean CPU of any node, and the highest peak memory of any node."""
FSYNCS = {"node_fsyncs_per_s": Column("fsyncs per s", None, _of_busiest_node("fsyncs_per_s", 1))}
ELECTIONS = {"elections": Column("elections", None, lambda run: run.elections)}
"""The elections that no command caused. They are what a shorter election timeout costs."""
OF_SERVICES = {
    "service_cpu_per_cent": Column("service CPU %", None, _services_cpu_per_cent),
    "dkv_requests": Column("dkv requests", None, lambda run: run.dkv_requests),
}
"""The CPU use of all services together, and their requests to dkv for each request of the test."""
TOTALS = ("failed", *ELECTIONS)
"""The columns that a table sums over the rounds, because their median would hide a rare occurrence."""
COLUMNS = OVERALL | LATENCY_BY_KIND | COUNTS_BY_KIND | USAGE | FSYNCS | ELECTIONS | OF_SERVICES
"""The quantities by their names in the CSV file."""
OF_EVENTS = {
    column.key: f"{column.title} ms" if column.unit is Unit.MS else column.title
    for column in sorted(event_result.COLUMNS, key=lambda column: column.measure_place)
    if column.measure_place
}
"""The quantities of each event, with their headings."""
QUIET = 0
"""The window number of the baseline, which is the period before the first event."""
UNDISTURBED = "undisturbed"
"""The label of the baseline window before the first event, in tables and plots."""
LIMIT = "limit_per_s"
RATIOS = {LIMIT: "limit ratio", "rate_per_s": "per s ratio", "p50_ms": "p50 ratio", "p99_ms": "p99 ratio"}
"""The quantities whose ratio to the first row is shown, with the headings of those columns."""


@dataclass
class Row:
    """The results for one measured configuration (``Variant``).

    ``runs`` maps the name of each run, such as "round 2", to its result.
    """

    variant: Variant
    runs: dict[str, Result] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def add(self, name: str, result: Result) -> None:
        self.runs[name] = result
        if not result.held:
            self.failures.append(f"{name}: {'; '.join(result.missed)}")
        elif not result.limit and result.duration_s < 1:
            self.failures.append(f"{name}: the test ended before it had measured a whole second")

    @property
    def rounds(self) -> list[Result]:
        return [result for name, result in self.runs.items() if name != SEARCH]

    @property
    def limit(self) -> Limit | None:
        return self.runs[SEARCH].limit if SEARCH in self.runs else None

    @property
    def limit_per_s(self) -> float | None:
        return self.limit.rate_per_s if self.limit else None

    @property
    def bottleneck(self) -> str:
        """What limited the throughput, such as "the machine": the first phrase of ``Limit.limited_by``, or ""."""
        return self.limit.limited_by.partition(":")[0].partition(",")[0] if self.limit else ""

    @property
    def is_limit_affected(self) -> bool:
        return self.limit is not None and record.is_affected(Affects.LIMIT, [self.runs[SEARCH]])

    def spread(self, column: str) -> Spread | None:
        """Return a quantity of COLUMNS over the rounds, or None if no round has it."""
        values = [value for value in map(COLUMNS[column].of, self.rounds) if value is not None]
        return statistics.spread(values) if values else None

    def windows(self, number: int) -> list[EventResult]:
        """Return each round's result of the event with this number in the list, or of the QUIET window."""
        if number == QUIET:
            return [run.undisturbed for run in self.rounds if run.undisturbed]
        return [run.events[number - 1] for run in self.rounds if number <= len(run.events)]

    def event_spread(self, number: int, column: str) -> Spread | None:
        """Return the median and range over the rounds of the time ``column``, such as ``stall_ms``, in window
        ``number``.
        """
        times_ms = [event_result.BY_KEY[column].of(window) for window in self.windows(number)]
        known_ms = [time_ms for time_ms in times_ms if time_ms is not None]
        return statistics.spread(known_ms) if known_ms else None

    def repeated_stall_spread(self, number: int, name: str) -> Spread | None:
        """Return the range over the rounds of a repeated event's stall. ``name`` is one of ``repetitions.STALLS``."""
        of_rounds = [window.repeated_stalls_ms for window in self.windows(number)]
        known_ms = [repetitions.STALLS[name](stalls_ms) for stalls_ms in of_rounds if stalls_ms]
        return statistics.spread(known_ms) if known_ms else None

    def stall_spread(self, number: int, name: str) -> Spread | None:
        """Return the median and range over the rounds of one request name's stall in window ``number``."""
        by_name_ms = [window.stalls_by_name_ms for window in self.windows(number)]
        has_fleet = any(run.has_fleet for run in self.rounds)
        stalls_ms = [stalls_by_name.stall_ms(each, name, has_fleet=has_fleet) for each in by_name_ms]
        known_ms = [ms for ms in stalls_ms if ms is not None]
        return statistics.spread(known_ms) if known_ms else None

    def of_name(self, name: str) -> list[Requests]:
        """Return each round's requests of one name."""
        return [run.names[name] for run in self.rounds if name in run.names]

    def event_p99_ms(self, number: int) -> float:
        """Return the median of an event's p99 over the rounds, or 0."""
        values = self.event_spread(number, "p99_ms")
        return values.median if values else 0

    def missed_in(self, number: int) -> Counter[str]:
        """Count, for each requirement term, the rounds in which it was missed in window ``number``."""
        return Counter(term for window in self.windows(number) for term, own in window.terms.items() if not own.held)

    @property
    def stored_keys(self) -> int | None:
        """The fewest keys with which a run began, if that is known."""
        return min((run.stored_keys for run in self.runs.values() if run.stored_keys is not None), default=None)

    def value(self, column: str) -> float | None:
        """Return the row's throughput limit if ``column`` is LIMIT, and otherwise that column's median over
        the rounds.
        """
        if column == LIMIT:
            return self.limit_per_s
        values = self.spread(column)
        return values.median if values else None

    def is_affected(self, column: str) -> bool:
        kind = COLUMNS[column].kind
        return kind is not None and self.spread(column) is not None and record.is_affected(kind, self.rounds)

    @property
    def diagnosis(self) -> Diagnosis | None:
        """The cause of the latency that more than half of the rounds diagnosed, as the first such round described it.

        If no cause has a majority, the result says that the rounds disagree. It is None if there are no rounds.
        """
        found = [result.diagnosis for result in self.rounds]
        if not found:
            return None
        counts = Counter(diagnosis.cause for diagnosis in found)
        disagreement = Diagnosis(sentence=f"the rounds name {' and '.join(counts)}")
        return next((each for each in found if counts[each.cause] > len(found) / 2), disagreement)

    @property
    def warnings(self) -> list[str]:
        """The distinct warnings of this row's runs, each prefixed with the names of the runs that produced it."""
        names: dict[str, list[str]] = {}
        for name, result in self.runs.items():
            for warning in result.warnings:
                names.setdefault(warning.text, []).append(name)
        return [f"{', '.join(those)}: {text}" for text, those in names.items()]


@dataclass
class Curve:
    """The results of ``dkv-harness measure``, with one row for each measured configuration.

    ``rate_per_s`` is the request rate of all rounds, or None if ``measure`` sets no common rate.
    """

    rows: list[Row]
    rate_per_s: float | None = None
    warnings: list[str] = field(default_factory=list)
    """The warnings that apply to the whole measurement and not to a single run."""
    cpu_to_try: float | None = None
    """A ``--cpu`` that would leave enough of this machine to Locust."""
    is_complete: bool = False
    terms: Sequence[Term] = ()
    """The requirement that the user has given."""
    is_of_fleet: bool = False
    tolerance: float | None = None
    """The share by which a row may be slower than the first, if the rows are judged."""

    def offered_per_s(self, row: Row) -> float | None:
        """Return the rate of a row's rounds, or None if its users keep their own pace."""
        if self.is_of_fleet:  # Its rate is that of the writer, and each change makes a request for each instance.
            return None
        return self.rate_per_s or row.variant.load_flags.get(RATE_FLAG)

    def ratio(self, row: Row, column: str) -> float | None:
        """Return a row's value of ``column`` divided by that of the first row, or None if either row has no
        such value.
        """
        first = self.rows[0].value(column)
        value = row.value(column)
        if not first or value is None or math.isinf(first):
            return None
        return value / first

    @property
    def is_of_services(self) -> bool:
        """Whether all the load went to the services of a set-up file."""
        return any(run.dkv_requests is not None for row in self.rows for run in row.runs.values())

    @property
    def lacks_preload(self) -> bool:
        """Whether any run started without preloaded keys. That is the default for a locustfile's own user classes."""
        loads = (run.load for row in self.rows for run in row.runs.values())
        return any(load and not load.observed.is_preloaded for load in loads)

    @property
    def events(self) -> dict[int, str]:
        """The commands of the listed events, by their numbers."""
        listed = max((run.events for row in self.rows for run in row.rounds), key=len, default=())
        return {number: event.command for number, event in enumerate(listed, 1)}

    @property
    def is_repeated(self) -> bool:
        """Whether the tests repeat their list of events."""
        return any(event.repetitions for row in self.rows for run in row.rounds for event in run.events)

    @property
    def names(self) -> list[str]:
        """The most frequent request names, or an empty list if there is only one name or all belong to dkv's key-value
        users.
        """
        counts = Counter[str]()
        for run in (run for row in self.rows for run in row.rounds):
            counts.update({name: requests.succeeded + requests.failed for name, requests in run.names.items()})
        if not stalls_by_name.are_worth_showing(counts):
            return []
        return sorted(name for name, _ in counts.most_common(stalls_by_name.NAMES_MAX))

    @property
    def stalled_names(self) -> list[str]:
        """The request names whose stalls are shown for each event."""
        windows = (window for row in self.rows for number in (QUIET, *self.events) for window in row.windows(number))
        return stalls_by_name.shown_names(window.stalls_by_name_ms for window in windows)

    def worst_event(self, row: Row) -> int:
        """Return the number of the event with the highest p99 in a row. The curve must have events."""
        return max(self.events, key=lambda number: row.event_p99_ms(number))

    @property
    def factors(self) -> list[str]:
        """The names of the varied factors. The first is on the x axis. A second, if any, gets one plot line for each of
        its values.
        """
        return [value.factor for value in self.rows[0].variant.values]


def common_rate(rows: Iterable[Row]) -> float | None:
    """Return a rounded request rate that all configurations can easily sustain, or None if no limit was found
    for any.
    """
    limits = [row.limit_per_s for row in rows if row.limit_per_s]
    if not limits:
        return None
    return float(f"{COMMON_SHARE * min(limits):.2g}")
