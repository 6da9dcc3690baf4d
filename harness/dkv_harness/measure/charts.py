"""Builds the plots of ``dkv-harness measure`` that cover whole rounds, and the overview image. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from dkv_harness.load.counters.requirement import EACH_EVENT, RATE, STALL
from dkv_harness.measure import answers, chart_parts, event_charts, tables
from dkv_harness.measure.chart_parts import Axis, legend_of_doubts, lines, of_rounds, of_window
from dkv_harness.measure.figures import QUIET, UNDER_TEST, UNDISTURBED, Curve, Row
from dkv_harness.results import statistics, wording
from dkv_harness.results.plots import Curves, Line, Panels, Requirement
from dkv_harness.results.record import MARK, MARK_LEGEND
from dkv_harness.results.statistics import Spread

KINDS = {wording.READS: "read_", wording.WRITES: "write_", wording.ALL: ""}
"""The prefix of the column names for reads, for writes and for all requests."""
PERCENTILES = {"p50": "Median latency", "p99": "p99 latency"}
PER_S = "requests per second"
HELD_SHARE_MIN = 0.98
"""A configuration has sustained its offered rate if its throughput is at least this share of that rate.

The start and the end of a short round change the throughput by about one per cent.
"""
PANELS_MAX = 3
NOTES_MAX = 6
"""The maximum number of configurations whose results are listed as text below the overview plot.

More lines would take more space than the plot.
"""


def charts(curve: Curve) -> list[Curves]:
    """Return the plots that have a point."""
    return [chart for chart in _charts(curve) if chart.lines]


def _charts(curve: Curve) -> Iterator[Curves]:
    if curve.rate_per_s is None:
        yield _chart(curve, "rate", "Throughput", PER_S, lines(curve, of_rounds("rate_per_s")), RATE)
    yield _chart(curve, "limit", "Maximum throughput", PER_S, lines(curve, _limit), RATE, _searches(curve))
    for percentile, title in PERCENTILES.items():
        yield from _latencies(curve, percentile, title)
    stalls = _chart(curve, "stall", "Longest stall", "ms", lines(curve, of_rounds("stall_ms")), STALL)
    if curve.events:
        stalls = replace(stalls, finding=f"{stalls.finding} {event_charts.listed(curve)}")
    yield stalls


def _latencies(curve: Curve, percentile: str, title: str) -> Iterator[Curves]:
    column = f"{percentile}_ms"
    by_kind = {kind: lines(curve, of_rounds(KINDS[kind] + column), wording.style(kind)) for kind in KINDS}
    undisturbed = lines(curve, of_window(QUIET, column), replace(wording.SERIES_STYLES[3], label=UNDISTURBED))
    finding = _of_rounds(curve, "whole rounds, events included" if curve.events else "the rounds")
    if len(curve.factors) == 1:
        drawn = [*(line for (line,) in by_kind.values()), *undisturbed]
        yield _chart(curve, percentile, title, "ms", drawn, percentile, finding)
        return
    for kind, prefix in KINDS.items():
        stem = prefix.replace("_", "-") + percentile
        yield _chart(curve, stem, f"{title} of {kind}", "ms", by_kind[kind], "" if prefix else percentile, finding)
    yield _chart(curve, f"{UNDISTURBED}-{percentile}", f"{title}, {UNDISTURBED},", "ms", undisturbed, percentile)


def _chart(
    curve: Curve, stem: str, title: str, unit: str, every_line: Sequence[Line], measure: str, finding: str = ""
) -> Curves:
    """Build one plot from those of ``every_line`` that have points.

    The requirement terms on ``measure``, such as ``p99``, are drawn as limit lines.
    """
    axis = Axis(curve.rows)
    drawn = tuple(line for line in every_line if line.points)
    return Curves(
        stem,
        f"{title} by {curve.factors[0]}",
        (finding or _of_rounds(curve)) + legend_of_doubts(drawn),
        axis.label,
        unit,
        axis.ticks(),
        drawn,
        axis.is_logarithmic,
        requirements=_requirements(curve, measure),
    )


def _requirements(curve: Curve, measure: str) -> tuple[Requirement, ...]:
    return chart_parts.requirements(curve, measure, [EACH_EVENT if measure == STALL else None])


def _of_rounds(curve: Curve, rounds: str = "the rounds") -> str:
    return f"{tables.pace(curve)}. Medians and ranges of {rounds}."


def _limit(row: Row) -> tuple[Spread | None, bool]:
    values = statistics.spread([row.limit_per_s]) if row.limit_per_s else None
    return values, row.is_limit_affected or row.bottleneck not in UNDER_TEST


def _searches(curve: Curve) -> str:
    causes = " and ".join(dict.fromkeys(row.bottleneck for row in curve.rows if row.bottleneck))
    return f"With {tables.requirement(curve)}; limited by {causes or 'an unknown cause'}."


def overview(curve: Curve, title: str) -> Panels:
    """Return one image with panels for throughput, latency and the impact of events.

    Notes below the panels say for each configuration whether it met the requirement.
    """
    headings = {"limit": f"limit, {PER_S}"}
    if not _has_one_rate(curve):
        headings["rate"] = PER_S
    if not curve.events:
        headings |= _latency_headings(curve)
    chosen = [replace(chart, y_label=headings[chart.stem]) for chart in charts(curve) if chart.stem in headings]
    notes = _answers(curve)
    if curve.events:
        of_events, remarks = event_charts.for_overview(curve)
        chosen += of_events[: PANELS_MAX - len(chosen)]
        notes += remarks
        title = f"Latency and the cost of events by {' and '.join(curve.factors)}"
    ticks = Axis(curve.rows).ticks(len(chosen))
    panels = tuple(replace(chart, ticks=ticks) for chart in chosen)
    finding = _of_rounds(curve)
    if any(row.limit_per_s for row in curve.rows):
        finding = f"{_searches(curve)} Latency {tables.pace(curve).lower()}."
    finding += legend_of_doubts(line for panel in panels for line in panel.lines)
    return Panels("overview", title, finding, curve.factors[0], panels, tuple(notes))


def _answers(curve: Curve) -> list[str]:
    if len(curve.rows) > NOTES_MAX or not answers.requirement(curve):
        return []
    notes = [f"{tables.question(curve)}:", *answers.lines(curve)]
    return [*notes, MARK_LEGEND] if any(MARK in note for note in notes) else notes


def _latency_headings(curve: Curve) -> dict[str, str]:
    if len(curve.factors) == 1:
        return {"p50": "p50, ms", "p99": "p99, ms"}
    if required := [percentile for percentile in PERCENTILES if _requirements(curve, percentile)]:
        return {percentile: f"{percentile}, ms" for percentile in required}
    return {"read-p50": "p50 of reads, ms", "write-p50": "p50 of writes, ms"}


def _has_one_rate(curve: Curve) -> bool:
    """Whether all rows were offered the same rate, and held it."""
    offered_per_s, *others = {curve.offered_per_s(row) for row in curve.rows}
    if others or offered_per_s is None:
        return False
    return all((row.value("rate_per_s") or 0) >= HELD_SHARE_MIN * offered_per_s for row in curve.rows if row.rounds)
