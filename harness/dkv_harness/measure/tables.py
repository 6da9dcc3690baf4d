"""Formats the results of ``measure`` as text tables with notes, and as the records of the CSV file. Pure."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from dkv_harness.measure import answers, merging, tolerance
from dkv_harness.measure.figures import (
    COLUMNS,
    COUNTS_BY_KIND,
    ELECTIONS,
    FSYNCS,
    LATENCY_BY_KIND,
    LIMIT,
    OF_EVENTS,
    OF_SERVICES,
    OVERALL,
    QUIET,
    RATIOS,
    TOTALS,
    UNDER_TEST,
    UNDISTURBED,
    USAGE,
    Curve,
    Row,
)
from dkv_harness.measure.files import SEARCH
from dkv_harness.results import event_table, repetitions, wording
from dkv_harness.results.causes import Limiter
from dkv_harness.results.record import MARK, MARK_LEGEND, PERCENTILES
from dkv_harness.results.statistics import Spread, spread
from dkv_harness.runtime.terminal import table

SHORT_OF_CPU = ("the machine", "the load generator")
"""The bottlenecks that can be avoided by giving the nodes less CPU with ``--cpu``."""
NAME_PERCENTILES = ("p50", "p99", "max")


def overall(curve: Curve) -> list[list[str]]:
    """Return the headings and the rows of the table of limits and of all requests together."""
    has_failures = any(row.failures for row in curve.rows)
    rows = []
    for row in curve.rows:
        cells = {"limit per s": "", "limited by": row.bottleneck} | _cells(curve, row, OVERALL)
        if row.limit:
            cells["limit per s"] = f"{row.limit.rate_per_s:,.0f}{MARK if row.is_limit_affected else ''}"
        if has_failures:
            cells["verdict"] = "FAILED" if row.failures else "passed"
        rows.append(cells | _ratio_cells(curve, row))
    return _grid(curve, rows)


def _ratio_cells(curve: Curve, row: Row) -> dict[str, str]:
    """Return the table cells with this row's ratios to the first row.

    Throughput gets no ratio if all rows were offered the same rate.
    """
    cells = {}
    for column, heading in RATIOS.items():
        ratio = curve.ratio(row, column)
        if ratio is None or len(curve.rows) == 1 or (column == "rate_per_s" and curve.offered_per_s(row)):
            cells[heading] = ""
        else:
            is_affected = column in _affected(row) or column in _affected(curve.rows[0])
            cells[heading] = wording.number(ratio) + (MARK if is_affected else "")
    return cells


def by_kind(curve: Curve) -> list[list[str]]:
    """Return the table of reads and writes, with the cause of their latency. It is empty without rounds."""
    if not any(row.rounds for row in curve.rows):
        return []
    return _grid(curve, [_cells(curve, row, LATENCY_BY_KIND) | {"cause": _cause(row)} for row in curve.rows])


def usage(curve: Curve) -> list[list[str]]:
    """Return the table of what the busiest node used, and of elections. It is empty if no node was seen."""
    columns = USAGE | FSYNCS | ELECTIONS | OF_SERVICES
    if not any(row.spread(column) for row in curve.rows for column in columns):
        return []
    return _grid(curve, [_cells(curve, row, columns) for row in curve.rows])


def by_name(curve: Curve) -> list[list[str]]:
    """Return the table of each request name's latency. It is empty for dkv's key-value users."""
    lines = []
    for name in curve.names:
        for row in curve.rows:
            labels = [value.label for value in row.variant.values]
            latencies = [_time_cell(row, _percentile(row, name, each), "p99_ms") for each in NAME_PERCENTILES]
            lines.append([name, *labels, *latencies, f"{sum(each.failed for each in row.of_name(name)):,}"])
    return [["name", *curve.factors, *(f"{each} ms" for each in NAME_PERCENTILES), "failed"], *lines] if lines else []


def _percentile(row: Row, name: str, percentile: str) -> Spread | None:
    times_ms = [requests.percentile_ms(PERCENTILES[percentile]) for requests in row.of_name(name)]
    known_ms = [time_ms for time_ms in times_ms if time_ms is not None]
    return spread(known_ms) if known_ms else None


def by_event(curve: Curve) -> list[list[str]]:
    """Return the table of each event's impact on the requests, starting with the baseline before the events.

    It is empty if there were no events.
    """
    if not curve.is_repeated:
        return _event_grid(curve, "event", OF_EVENTS, Row.event_spread)

    def values_of(row: Row, number: int, column: str) -> Spread | None:
        if column in repetitions.STALLS:
            return row.repeated_stall_spread(number, column) if number != QUIET or column == "max" else None
        return row.event_spread(number, column)

    stalls = {name: f"stall {name} ms" for name in repetitions.STALLS}
    others = {column: heading for column, heading in OF_EVENTS.items() if column != "stall_ms"}
    return _event_grid(curve, "event", stalls | others, values_of)


def stalls_by_name(curve: Curve) -> list[list[str]]:
    """Return the table of each event's stall by request name. It is empty for dkv's key-value users."""
    headings = {name: f"{name} ms" for name in curve.stalled_names}
    return _event_grid(curve, "stall by name", headings, Row.stall_spread) if headings else []


def _event_grid(
    curve: Curve, corner: str, headings: Mapping[str, str], values_of: Callable[[Row, int, str], Spread | None]
) -> list[list[str]]:
    titles = {number: f"{number} {command}" for number, command in curve.events.items()}
    if any(row.windows(QUIET) for row in curve.rows):
        titles = {QUIET: UNDISTURBED} | titles
    lines = []
    for number, title in titles.items():
        for row in curve.rows:
            labels = [value.label for value in row.variant.values]
            cells = [_time_cell(row, values_of(row, number, column), "stall_ms") for column in headings]
            lines.append([title, *labels, *cells])
    return [[corner, *curve.factors, *headings.values()], *lines] if lines else []


def _time_cell(row: Row, values: Spread | None, marked_like: str) -> str:
    """Format a time as its median and range over the rounds.

    MARK is appended if a warning affects the column ``marked_like``.
    """
    if values is None:
        return wording.NOTHING
    text = wording.number(values.median) if values.count == 1 else wording.spread(values)
    return text + (MARK if row.is_affected(marked_like) else "")


def _cause(row: Row) -> str:
    return row.diagnosis.label if row.diagnosis else ""


def _grid(curve: Curve, rows: Sequence[dict[str, str]]) -> list[list[str]]:
    """Build a table from ``rows``, which has one dict from heading to cell text for each configuration.

    The first columns are the values of the varied factors. A column without any text is left out.
    """
    headings = [heading for heading in rows[0] if any(cells[heading] for cells in rows)]
    lines = [[*curve.factors, *headings]]
    for row, cells in zip(curve.rows, rows, strict=True):
        labels = [value.label for value in row.variant.values]
        lines.append(labels + [cells[heading] or wording.NOTHING for heading in headings])
    return lines


def _cells(curve: Curve, row: Row, columns: Iterable[str]) -> dict[str, str]:
    cells = {}
    for column in columns:
        values = row.spread(column)
        if values is None:
            text = ""
        elif column in TOTALS:
            text = f"{sum(values.values):,.0f}"
        elif values.count == 1 or (column == "rate_per_s" and curve.offered_per_s(row)):
            text = wording.number(values.median)
        else:
            text = wording.spread(values)
        cells[COLUMNS[column].heading] = text + (MARK if row.is_affected(column) else "")
    return cells


def text(curve: Curve) -> str:
    """Return the tables with aligned columns, followed by their notes and the results of the requirement."""
    lines = []
    for cells in filter(None, (overall(curve), by_kind(curve), usage(curve))):
        lines += [*table(cells, 0), ""]
    for cells in filter(None, (by_name(curve), by_event(curve), stalls_by_name(curve))):
        lines += [*table(cells, 1), ""]
    lines += remarks(curve)
    lines += [f"WARNING: {warning}" for warning in warnings(curve)]
    lines += [f"FAILED: {failure}" for failure in failures(curve)]
    if curve.is_of_services and (limits := answers.limits(curve)):
        lines += ["", f"{limit_question(curve)}:", *limits]
    if answer := answers.lines(curve):
        lines += ["", f"{question(curve)}:", *answer]
    if judged := tolerance.cells(curve):
        lines += ["", *table(judged, 2)]
    if curve.tolerance is not None:
        lines += ["", ": ".join(tolerance.conclusion(curve))]
    return "\n".join(lines)


def remarks(curve: Curve) -> Iterator[str]:
    for value in dict.fromkeys(value for row in curve.rows for value in row.variant.values):
        if value.label != value.text:
            yield f"{value.label} is {value.text}"
    if any(row.rounds for row in curve.rows):
        yield f"{pace(curve)}: results are medians of the rounds, with any range in brackets; failed is a total."
    if curve.events:
        yield "The first two tables' latencies include the events. Undisturbed is between the warm-up and event 1."
    for row in curve.rows:
        if numbers := [number for number in curve.events if any(each.is_interrupted for each in row.windows(number))]:
            yield f"With {row.variant.title}, {event_table.interruption(numbers)}, which counts as ∞."
    if usage(curve):
        yield "Node CPU is the highest mean of any node, in % of a core, and node MiB is the highest peak of memory."
    if curve.is_of_services:
        yield "The column dkv requests counts those that one request caused, without redirects and pings."
    if any(row.spread(column) for row in curve.rows for column in ELECTIONS):
        yield "Elections are those that no command caused, in all rounds together. They are not judged."
    if any(_ratio_cells(curve, curve.rows[0]).values()):
        yield "Ratios are to the first row."
    if required := requirement(curve):
        yield f"The limit is the highest throughput that met {required}."
    yield from _other_limits(curve)
    for row in curve.rows:
        if row.diagnosis and row.diagnosis.cause not in (Limiter.UNCLEAR, Limiter.OTHER_PROGRAMS):  # That one warns.
            yield f"With {row.variant.title}, {row.diagnosis.sentence.rstrip('.')}."
    if any(map(_affected, curve.rows)):
        yield MARK_LEGEND
    if not curve.is_complete:
        yield "The curve is not complete: it has the runs that had ended."


def _other_limits(curve: Curve) -> Iterator[str]:
    """Yield notes on the rows whose throughput was limited by something other than the cluster, with advice."""
    subject = "the service or the cluster" if curve.is_of_services else "the cluster"
    groups: dict[str, list[Row]] = {}
    for row in curve.rows:
        if row.bottleneck not in ("", *UNDER_TEST):
            groups.setdefault(row.bottleneck, []).append(row)
    for bottleneck, rows in groups.items():
        labels = ", ".join("/".join(value.label for value in row.variant.values) for row in rows)
        yield f"The limit was {bottleneck}, and not {subject}, with {'/'.join(curve.factors)} {labels}."
        for row in rows:
            if row.limit and bottleneck not in SHORT_OF_CPU:
                yield f"With {row.variant.title}, {row.limit.limited_by.partition(': ')[2]}"
    if groups.keys() & SHORT_OF_CPU and curve.is_of_services:
        yield "To find the service's own limit, use a machine with more cores, and give Locust some (-- --processes N)."
    elif groups.keys() & SHORT_OF_CPU:
        less = f"give the nodes less CPU (--cpu {curve.cpu_to_try:g}), or " if curve.cpu_to_try else ""
        yield f"To find the cluster's own limit, {less}give Locust free cores (-- --processes N)."


def requirement(curve: Curve) -> str:
    """Return the requirement that was used in the searches for the throughput limit, or "" if no search ran."""
    return next((row.limit.requirement for row in curve.rows if row.limit), "")


def pace(curve: Curve) -> str:
    if "rate" in curve.factors:
        return "At each offered rate"
    if rate_per_s := curve.offered_per_s(curve.rows[0]):
        return f"At {rate_per_s:,g} requests per second"
    return "At the users' own pace"


def limit_question(curve: Curve) -> str:
    """Return the heading for the lines with each configuration's limit (``answers.limits``)."""
    return f"Highest throughput with {requirement(curve)}"


def question(curve: Curve) -> str:
    """Return the heading for the lines that say whether each configuration met the requirement (``answers.lines``)."""
    required = answers.requirement(curve)
    return f"Requirement {required}, {pace(curve).lower()}" if required else pace(curve)


def warnings(curve: Curve) -> list[str]:
    return curve.warnings + merging.warnings(curve.rows)


def failures(curve: Curve) -> list[str]:
    return [f"{row.variant.title}, {failure}" for row in curve.rows for failure in row.failures]


def _affected(row: Row) -> list[str]:
    columns = [column for column in COLUMNS if row.is_affected(column)]
    return [LIMIT, *columns] if row.is_limit_affected else columns


def records(curve: Curve) -> Iterator[dict[str, Any]]:
    """Yield each row as the CSV file and ``-o json`` have it. What is unknown is None, and new columns go last."""
    for row in curve.rows:
        yield {
            **{value.factor: value.text for value in row.variant.values},
            "limit_per_s": row.limit_per_s,
            "limited_by": row.bottleneck,
            "offered_per_s": curve.offered_per_s(row),
            "rounds": len(row.rounds),
            **_ranges(row, OVERALL),
            "error": "; ".join(row.failures),
            **_ranges(row, LATENCY_BY_KIND | COUNTS_BY_KIND),
            "cause": row.diagnosis.cause.value if row.diagnosis else "",
            "limit_cause": row.runs[SEARCH].diagnosis.cause.value if row.limit else "",
            "requirement": row.limit.requirement if row.limit else "",
            "warnings": "; ".join([*curve.warnings, *row.warnings]),
            "affected": " ".join(_affected(row)),
            **{f"{column}_ratio": _rounded(curve.ratio(row, column)) for column in (*RATIOS, *LATENCY_BY_KIND)},
            "cause_node": row.diagnosis.node if row.diagnosis else "",
            "cause_event": row.diagnosis.event if row.diagnosis else "",
            "stored_keys": row.stored_keys,
            **_event_ranges(curve, row),
            **_window_latencies(curve, row),
            **_ranges(row, USAGE),
            **_ranges_by_name(curve, row),
            **_all_event_ranges(curve, row),
            **_ranges(row, ELECTIONS),
            **_repeated_stall_ranges(curve, row),
            **_ranges(row, FSYNCS),
            **_ranges(row, OF_SERVICES if row.variant.setup.services else ()),
        }


def _ranges_by_name(curve: Curve, row: Row) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name in curve.names:
        for percentile in NAME_PERCENTILES:
            fields |= _range(f"{percentile}_ms_of_{name}", _percentile(row, name, percentile))
    for name in curve.stalled_names:
        for number in curve.events:
            fields |= _range(f"event_{number}_stall_ms_of_{name}", row.stall_spread(number, name))
    return fields


def _rounded(ratio: float | None) -> float | None:
    return None if ratio is None else round(ratio, 3)


def _ranges(row: Row, columns: Iterable[str]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for column in columns:
        fields |= _range(column, row.spread(column))
    return fields


def _event_ranges(curve: Curve, row: Row) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for number, command in curve.events.items():
        fields[f"event_{number}"] = command
        for column in ("stall_ms", "recovery_ms", "command_ms"):
            fields |= _range(f"event_{number}_{column}", row.event_spread(number, column))
    return fields


def _repeated_stall_ranges(curve: Curve, row: Row) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for number in curve.events if curve.is_repeated else ():
        for name in ("p90", "max"):
            fields |= _range(f"event_{number}_stall_{name}_ms", row.repeated_stall_spread(number, name))
    return fields


def _all_event_ranges(curve: Curve, row: Row) -> dict[str, Any]:
    """Return the fields of all columns of events. Those that a record already has keep their places in it."""
    fields: dict[str, Any] = {}
    for number in curve.events:
        for column in OF_EVENTS:
            fields |= _range(f"event_{number}_{column}", row.event_spread(number, column))
    return fields


def _window_latencies(curve: Curve, row: Row) -> dict[str, Any]:
    """Return the CSV fields for one configuration's latency before the first event and during each event.

    For each of those periods, a further field lists the ``--dkv-require`` limits that were missed in any round.
    """
    if not curve.events:
        return {}
    fields: dict[str, Any] = {}
    for column in ("p50_ms", "p99_ms", "stall_ms"):
        fields |= _range(f"{UNDISTURBED}_{column}", row.event_spread(QUIET, column))
    fields[f"{UNDISTURBED}_missed"] = "; ".join(row.missed_in(QUIET))
    for number in curve.events:
        fields |= _range(f"event_{number}_p99_ms", row.event_spread(number, "p99_ms"))
        fields[f"event_{number}_missed"] = "; ".join(row.missed_in(number))
    return fields


def _range(column: str, values: Spread | None) -> dict[str, Any]:
    return {
        column: values and round(values.median, 3),
        f"least_{column}": values and round(values.low, 3),
        f"greatest_{column}": values and round(values.high, 3),
    }
