"""The building blocks of the plots of ``dkv-harness measure``: the x axis, the data lines and the limit lines. Pure."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from dkv_harness.load.counters.requirement import RATE, Term
from dkv_harness.measure.factors import FACTORS, Value
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results import wording
from dkv_harness.results.plots import Line, Point, Requirement
from dkv_harness.results.statistics import Spread

LOG_RANGE_MIN = 16
"""An axis is logarithmic if its maximum value is at least this many times its minimum."""
LABEL_GAP_MIN = 0.06
"""The share of a full-width axis that a tick's label needs."""

Quantity = Callable[[Row], tuple[Spread | None, bool]]
"""A function that returns a result row's values of one quantity, and whether a warning affects them."""


class Axis:
    """The x axis of a plot of ``measure``.

    Numeric values are placed to scale. Other values are spaced evenly, in the order in which ``--vary`` lists them.
    """

    def __init__(self, rows: Sequence[Row]) -> None:
        values = list(dict.fromkeys(row.variant.values[0] for row in rows))
        self.places = {value: value.number for value in values if value.number is not None}
        if len(self.places) < len(values):
            self.places = {value: place for place, value in enumerate(values)}
        least = min(self.places.values())
        self.is_logarithmic = least > 0 and max(self.places.values()) >= LOG_RANGE_MIN * least
        self.label = FACTORS[values[0].factor].axis or values[0].factor
        self._failed = {row.variant.values[0] for row in rows if row.failures}

    def ticks(self, panels: int = 1) -> tuple[tuple[float, str], ...]:
        """Return a tick for each value, as a position and a label.

        A tick that is too close to the previous label gets no label. A value whose test failed is always marked FAILED.
        """
        scaled = {value: math.log(at) if self.is_logarithmic else at for value, at in self.places.items()}
        gap = panels * LABEL_GAP_MIN * (max(scaled.values()) - min(scaled.values()))
        ticks = []
        free_from = -math.inf
        for value in sorted(scaled, key=scaled.__getitem__):
            label = ""
            if scaled[value] >= free_from:
                label = value.label
                free_from = scaled[value] + gap
            if value in self._failed:
                label += "\nFAILED"
            ticks.append((self.places[value], label))
        return tuple(ticks)


def of_rounds(column: str) -> Quantity:
    """Return a function that gets ``column`` from a result row, as measured over whole rounds."""
    return lambda row: (row.spread(column), row.is_affected(column))


def of_window(number: int, column: str) -> Quantity:
    """Return a function that gets ``column`` from a result row, for event ``number`` or the baseline window QUIET."""
    return lambda row: (row.event_spread(number, column), row.is_affected("stall_ms"))


def line(rows: Sequence[Row], axis: Axis, quantity: Quantity, style: wording.Style) -> Line:
    """Return a line with a point for each row that has the quantity."""
    points = []
    for row in rows:
        values, is_doubtful = quantity(row)
        if values:
            points.append(Point(axis.places[row.variant.values[0]], values, is_doubtful))
    return Line(style.label, tuple(sorted(points, key=lambda point: point.x)), style=style)


def lines(curve: Curve, quantity: Quantity, style: wording.Style = wording.KIND_STYLES[wording.ALL]) -> list[Line]:
    """Return the plot lines for ``quantity``.

    If two factors are varied, there is one line for each value of the second. Otherwise there is a single line, in
    ``style``.
    """
    axis = Axis(curve.rows)
    if len(curve.factors) == 1:
        return [line(curve.rows, axis, quantity, style)]
    series: dict[Value, list[Row]] = {}
    for row in curve.rows:
        series.setdefault(row.variant.values[1], []).append(row)
    styled = zip(series.items(), wording.SERIES_STYLES, strict=False)
    return [line(rows, axis, quantity, replace(own, label=value.title)) for (value, rows), own in styled]


def requirements(curve: Curve, measure: str, events: Sequence[int | None]) -> tuple[Requirement, ...]:
    """Return the horizontal lines that mark the ``--dkv-require`` limits on ``measure``, such as ``p99``, in a plot.

    A limit is included if its ``event`` is in ``events``, and it is not restricted to one request name.
    """
    terms = [term for term in curve.terms if term.measure == measure and not term.name and term.event in events]
    labels: dict[float, list[str]] = {}
    for term in terms:
        labels.setdefault(_limit(term), []).append(term.text)
    return tuple(Requirement(f"required: {', '.join(texts)}", limit) for limit, texts in labels.items())


def _limit(term: Term) -> float:
    return term.limit if term.measure == RATE else term.limit_ms or 0


def legend_of_doubts(drawn: Iterable[Line]) -> str:
    return " Hollow: in doubt." if any(point.is_doubtful for each in drawn for point in each.points) else ""
