"""Draws charts as SVG. This is the only module that imports matplotlib, and it does so only when it draws.

Text is kept as text, so it is sharp, searchable and shown in the viewer's own font. The layout is computed with DejaVu
Sans, which is wider than those fonts. Each image has its own background and both a light and a dark colour scheme, so
it is legible even in a viewer that does not report the page's scheme. The output is reproducible: the hash salt is
fixed, and there is no date.
"""

from __future__ import annotations

import io
import math
import re
import textwrap
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dkv_harness.results import wording
from dkv_harness.results.statistics import Interval, Spread

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


# The chart classes are plain data: ``bench.charts`` builds them from a run, and ``svg`` draws them. In each, ``stem``
# is the file name without its suffix, ``title`` names what is shown, and ``finding`` is the subtitle.


@dataclass(frozen=True, slots=True)
class Point:
    """An x value, and the y values that the rounds of a benchmark measured for it."""

    x: float
    y: Spread
    is_doubtful: bool = False
    """Whether a warning makes this point unreliable. Such a point is drawn with a hollow marker."""


@dataclass(frozen=True, slots=True)
class Line:
    """One system's points. If there is a ``curve``, it is drawn instead of straight lines between them."""

    system: str
    points: tuple[Point, ...]
    curve: tuple[tuple[float, float], ...] = ()
    style: wording.Style | None = None
    """Replaces the system's own style."""
    is_joined: bool = True
    """Whether a line connects the markers."""


@dataclass(frozen=True, slots=True)
class Requirement:
    """A horizontal line at a value that was required. ``label`` is its entry in the legend."""

    label: str
    y: float


@dataclass(frozen=True, slots=True)
class Curves:
    """A line chart with one line per system. ``ticks`` has the position and the label of each tick on the x axis."""

    stem: str
    title: str
    finding: str
    x_label: str
    y_label: str
    ticks: tuple[tuple[float, str], ...]
    lines: tuple[Line, ...]
    log_x: bool = True
    log_y: bool = False
    requirements: tuple[Requirement, ...] = ()
    height_in: float = 3.3
    """The height of the axes, if the chart stands alone."""


@dataclass(frozen=True, slots=True)
class Panels:
    """Several line charts side by side, with one shared legend.

    Each chart's ``y_label`` is its heading. ``notes`` are printed below the charts.
    """

    stem: str
    title: str
    finding: str
    x_label: str
    panels: tuple[Curves, ...]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RatioRow:
    """One row of a ``Forest``: the ratio of two systems under one workload, with its confidence interval."""

    label: str
    ratio: Spread
    interval: Interval


@dataclass(frozen=True, slots=True)
class Forest:
    """A forest plot of dkv's ratios to one other system, with one row per workload."""

    stem: str
    title: str
    finding: str
    x_label: str
    rows: tuple[RatioRow, ...]


@dataclass(frozen=True, slots=True)
class Strip:
    """A box plot of one kind of measurement, with one row per system."""

    stem: str
    title: str
    finding: str
    x_label: str
    rows: tuple[tuple[str, Spread], ...]
    shows_values: bool = False
    """Whether each value is drawn too, as a dot."""


@dataclass(frozen=True, slots=True)
class Dots:
    """A dot plot with one row per label and a marker per system. Each system has a value, or None, for each label."""

    stem: str
    title: str
    finding: str
    x_label: str
    labels: tuple[str, ...]
    systems: tuple[tuple[str, tuple[float | None, ...]], ...]
    log_x: bool


Chart = Curves | Panels | Forest | Strip | Dots


WIDTH_IN = 8.6
HEAD_IN = 0.95
"""The height of the title, subtitle and legend, in inches."""
FOOT_IN = 0.62
LEGEND_COLUMNS = 5
LEGEND_CHARACTERS_MAX = 100
"""The width of one row of the legend, in characters. Each entry's marker counts as MARKER_CHARACTERS characters."""
MARKER_CHARACTERS = 6
LINE_IN = 0.24
"""The height of a row of the legend."""
NOTE_LINE_IN = 0.19
NOTE_CHARACTERS_MAX = 114
PANEL_GAP = 0.09
"""The gap between two panels, as a fraction of the width. It leaves space for the tick labels of a y axis."""
HEADROOM = 1.05
"""The factor by which an axis that starts at 0 extends beyond its highest value.

Matplotlib's own margin is a share of the values' range, which leaves too little space for the highest marker.
"""
FONT_STACK = "Roboto, Helvetica, Arial, sans-serif"
FINDING_CHARACTERS_MAX = 112

PAPER = "#ffffff"
INK = "#1f2328"
MUTED = "#59636e"
GRID = "#e4e7eb"
DARK = {PAPER: "#0d1117", INK: "#f0f6fc", MUTED: "#9198a1", GRID: "#2a313c"}

SETTINGS: Any = {
    "svg.hashsalt": "dkv", "svg.fonttype": "none", "font.family": ["DejaVu Sans"], "font.size": 10.5,
    "text.color": INK, "axes.labelcolor": MUTED, "axes.edgecolor": GRID, "axes.facecolor": PAPER,
    "xtick.color": MUTED, "ytick.color": MUTED, "grid.color": GRID, "figure.facecolor": PAPER,
    "axes.spines.top": False, "axes.spines.right": False, "axes.spines.left": False, "axes.grid": True,
    "axes.axisbelow": True, "ytick.left": False, "legend.frameon": False, "path.simplify": False,
    "text.parse_math": False,
}  # fmt: skip


def svg(chart: Chart) -> str:
    """Render a chart as an SVG document. Raises ImportError if matplotlib is not installed."""
    import matplotlib
    from matplotlib.backends.backend_svg import FigureCanvasSVG

    with matplotlib.rc_context(SETTINGS), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing", UserWarning)  # The viewer's own fonts draw the text.
        figure = _draw(chart)
        out = io.StringIO()
        canvas: Any = FigureCanvasSVG(figure)
        canvas.print_svg(out, metadata={"Date": None, "Creator": None, "Title": chart.title})
    return themed(out.getvalue())


def themed(image: str) -> str:
    """Return the SVG with the viewer's system fonts in place of DejaVu Sans, and with CSS rules for dark mode."""
    image = re.sub(r"'DejaVu Sans'(, [^;\"]*)?", FONT_STACK, image)
    colours = DARK | {style.light: style.dark for style in (*wording.SYSTEMS.values(), *wording.OTHER_STYLES)}
    rules = "".join(
        f'[style*="{what}: {light}"]{{{what}:{dark}!important}}'
        for light, dark in colours.items()
        if light in image
        for what in ("fill", "stroke")
    )
    head, tag, rest = image.partition(" <defs>")
    return f"{head} <style>@media (prefers-color-scheme:dark){{{rules}}}</style>\n{tag}{rest}"


def _draw(chart: Chart) -> Figure:
    match chart:
        case Curves():
            return _curves(chart)
        case Panels():
            return _panels(chart)
        case Forest():
            return _forest(chart)
        case Strip():
            return _strip(chart)
        case Dots():
            return _dots(chart)


def _page(
    chart: Chart, body_in: float, left_in: float, head_in: float = HEAD_IN, foot_in: float = FOOT_IN
) -> tuple[Figure, Axes]:
    """Create a figure with the chart's title and subtitle, and one set of axes that is ``body_in`` inches high."""
    from matplotlib.figure import Figure

    height_in = head_in + body_in + foot_in
    figure = Figure(figsize=(WIDTH_IN, height_in))
    place = (left_in / WIDTH_IN, foot_in / height_in, (WIDTH_IN - left_in - 0.3) / WIDTH_IN, body_in / height_in)
    axes: Axes = figure.add_axes(place)
    finding = chart.finding
    if len(finding) > FINDING_CHARACTERS_MAX:
        head = finding[:FINDING_CHARACTERS_MAX]
        finding = (head.rpartition(",")[0] or head.rpartition(" ")[0]) + ", …"
    figure.text(0.2 / WIDTH_IN, 1 - 0.3 / height_in, chart.title, fontsize=13, fontweight="bold")
    figure.text(0.2 / WIDTH_IN, 1 - 0.54 / height_in, finding, fontsize=10.5, color=MUTED)
    axes.set_xlabel(chart.x_label, labelpad=6)
    axes.tick_params(length=0, which="both")
    return figure, axes


def _curves(chart: Curves) -> Figure:
    figure, axes = _page(chart, chart.height_in, 0.85, _head_in(_labels([chart])), _foot_in([chart]))
    axes.set_ylabel(_lines(axes, chart))
    _legend(figure, [axes])
    return figure


def _panels(chart: Panels) -> Figure:
    notes = [
        line for note in chart.notes for line in textwrap.wrap(note, NOTE_CHARACTERS_MAX, subsequent_indent="    ")
    ]
    foot_in = _foot_in(chart.panels) + len(notes) * NOTE_LINE_IN + (0.1 if notes else 0)
    head_in = _head_in(_labels(chart.panels)) + 0.3
    figure, whole = _page(chart, 2.2, 0.75, head_in, foot_in)
    whole.set_axis_off()
    step = (1 + PANEL_GAP) / len(chart.panels)
    every_axes = [whole.inset_axes((place * step, 0, step - PANEL_GAP, 1)) for place in range(len(chart.panels))]
    for axes, panel in zip(every_axes, chart.panels, strict=True):
        axes.margins(x=0.12, y=0.08)
        axes.set_title(_lines(axes, panel), loc="left", fontsize=10.5)
        axes.set_xlabel(chart.x_label)
        axes.tick_params(length=0)
    _legend(figure, every_axes)
    for place, note in enumerate(reversed(notes)):
        figure.text(0.2, 0.15 + place * NOTE_LINE_IN, note, fontsize=9.5, transform=figure.dpi_scale_trans)
    return figure


def _lines(axes: Axes, chart: Curves) -> str:
    """Draw a chart's lines, and return the label of its y axis."""
    for line in chart.lines:
        _line(axes, line)
    for requirement in chart.requirements:
        axes.axhline(requirement.y, color=INK, linewidth=1.1, linestyle="--", label=requirement.label, zorder=2)
    axes.autoscale_view()
    if chart.log_x:
        axes.set_xscale("log")
    if chart.log_y:
        axes.set_yscale("log")
    else:
        axes.set_ylim(0, HEADROOM * axes.get_ylim()[1])
    axes.set_xticks([place for place, _ in chart.ticks], [name for _, name in chart.ticks])
    axes.set_xticks([], minor=True)
    axes.grid(axis="x", visible=chart.log_y)
    return _numbers(axes.yaxis, chart.log_y, chart.y_label)


def _line(axes: Axes, line: Line) -> None:
    """Draw medians, with whiskers over their range. dkv's line is the thickest, and lies above the others."""
    style = line.style or wording.style(line.system)
    ours = line.system in (wording.OURS, wording.PER_NODE)
    finite = [point for point in line.points if math.isfinite(point.y.high)]
    xs = [point.x for point in finite]
    ys = [point.y.median for point in finite]
    whiskers = [
        [y - point.y.low for y, point in zip(ys, finite, strict=True)],
        [point.y.high - point.y.median for point in finite],
    ]
    common: dict[str, Any] = {"color": style.light, "zorder": 4 if ours else 3}
    path = line.curve or tuple(zip(xs, ys, strict=True))
    if line.is_joined:
        axes.plot([x for x, _ in path], [y for _, y in path], linewidth=2.4 if ours else 1.5, **common)
    axes.errorbar(
        xs, ys, yerr=whiskers, fmt=style.marker, markersize=8 if ours else 7.5, markeredgecolor=PAPER,
        markeredgewidth=0.7, elinewidth=1.2, capsize=2.5, label=style.label, **common,
    )  # fmt: skip
    for point in finite:
        if point.is_doubtful:
            axes.plot(point.x, point.y.median, style.marker, color=PAPER, markersize=3.5, zorder=5)


def _labels(charts: Sequence[Curves]) -> list[str]:
    """Return the entries of the charts' common legend."""
    labels = [(line.style or wording.style(line.system)).label for chart in charts for line in chart.lines]
    labels += [requirement.label for chart in charts for requirement in chart.requirements]
    return [*dict.fromkeys(labels)]


def _foot_in(charts: Sequence[Curves]) -> float:
    has_two_line_ticks = any("\n" in label for chart in charts for _, label in chart.ticks)
    return FOOT_IN + (NOTE_LINE_IN if has_two_line_ticks else 0)


def _legend_columns(labels: Sequence[str]) -> int:
    """Return the maximum number of legend columns with which even the longest labels fit in one row."""
    widths = sorted((len(label) + MARKER_CHARACTERS for label in labels), reverse=True)
    fitting = [count for count in range(1, LEGEND_COLUMNS + 1) if sum(widths[:count]) <= LEGEND_CHARACTERS_MAX]
    return max(fitting, default=1)


def _head_in(labels: Sequence[str]) -> float:
    """Return the height in inches of a chart's header (title, subtitle and legend), given the legend's labels."""
    rows = math.ceil(len(labels) / _legend_columns(labels))
    return HEAD_IN + (rows - 1) * LINE_IN


def _legend(figure: Figure, every_axes: Sequence[Axes]) -> None:
    markers: dict[str, Any] = {}
    for axes in every_axes:
        for handle, label in zip(*axes.get_legend_handles_labels(), strict=True):
            markers[label] = handle[0] if isinstance(handle, tuple) else handle  # without whiskers
    markers = dict(sorted(markers.items(), key=lambda entry: entry[1].get_linestyle() == "--"))  # requirements last
    height_in = float(figure.get_size_inches()[1])
    figure.legend(
        [*markers.values()], [*markers], loc="upper left", bbox_to_anchor=(0.1 / WIDTH_IN, 1 - 0.58 / height_in),
        ncols=_legend_columns([*markers]), handletextpad=0.4, columnspacing=1.4, borderpad=0.4,
    )  # fmt: skip


def _forest(chart: Forest) -> Figure:
    """Draw a forest plot, with the first row at the top."""
    figure, axes = _page(chart, 0.25 * len(chart.rows) + 0.25, 3.7)
    style = wording.style(wording.OURS)
    rows = chart.rows
    for place, row in enumerate(rows):
        clear = row.interval.is_above_one or row.interval.is_below_one
        axes.plot([row.interval.low, row.interval.high], [place, place], color=style.light, linewidth=2.2, zorder=3)
        fill = style.light if clear else PAPER
        axes.plot(
            [row.ratio.median], [place], style.marker, color=fill, markeredgecolor=style.light, markersize=7, zorder=4,
            markeredgewidth=1.4,
        )  # fmt: skip
    axes.axvline(1, color=MUTED, linewidth=1.2, zorder=2)
    axes.set_yticks(range(len(rows)), [row.label for row in rows], fontsize=9.5)
    axes.set_ylim(len(rows) - 0.4, -0.6)
    _ratio_axis(axes, [1.0, *(end for row in rows for end in (row.interval.low, row.interval.high))])
    note = "● the interval excludes 1   ○ it does not"
    height_in = float(figure.get_size_inches()[1])
    figure.text(0.2 / WIDTH_IN, 1 - 0.78 / height_in, note, fontsize=9.5, color=MUTED)
    axes.grid(axis="y", visible=False)
    return figure


RATIO_TICKS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 1, 1.5, 2, 3, 5, 7, 10, 20, 50, 100, 200, 500)


TICKS_WIDE = 20
"""If a logarithmic axis's maximum is more than this many times its minimum, only 1, 2, 5, 10, … get tick labels."""


def _ratio_axis(axes: Axes, ends: Sequence[float]) -> None:
    """Make the x axis logarithmic, so that twice as fast and half as fast are equally far from 1."""
    finite = [end for end in ends if 0 < end < math.inf]
    low, high = min(finite) / 1.15, max(finite) * 1.15
    ticks = [tick for tick in RATIO_TICKS if low <= tick <= high]
    if high > TICKS_WIDE * low:
        ticks = [tick for tick in ticks if f"{tick:g}".strip("0.") in ("1", "2", "5")]
    axes.set_xscale("log")
    axes.set_xlim(low, high)
    axes.set_xticks(ticks, [f"{tick:g}×" for tick in ticks])
    axes.set_xticks([], minor=True)


def _strip(chart: Strip) -> Figure:
    """Draw a box plot: boxes span the quartiles, whiskers the whole range, and a bar marks the median."""
    figure, axes = _page(chart, 0.62 * len(chart.rows) + 0.3, 1.9)
    finite = [[value for value in values.values if 0 < value < math.inf] for _, values in chart.rows]
    everything = [value for values in finite for value in values]
    log = bool(everything) and max(everything) > 5 * min(everything)
    styles = [wording.style(system) for system, _ in chart.rows]
    boxes = axes.boxplot(
        finite, orientation="horizontal", whis=(0, 100), widths=0.5, tick_labels=[style.label for style in styles],
        patch_artist=True, whiskerprops={"color": MUTED}, capprops={"color": MUTED}, medianprops={"color": INK},
    )  # fmt: skip
    for box, style in zip(boxes["boxes"], styles, strict=True):
        box.set(facecolor=style.light, edgecolor=style.light, alpha=0.35 if chart.shows_values else None)
    for row, (values, style) in enumerate(zip(finite, styles, strict=True) if chart.shows_values else (), 1):
        heights = [
            row + 0.08 * (place % 5 - 2) for place in range(len(values))
        ]  # Equal values must not hide each other.
        axes.plot(values, heights, "o", color=style.light, markersize=4.5, zorder=3)
    axes.invert_yaxis()
    if log:
        axes.set_xscale("log")
    else:
        axes.set_xlim(0, 1.05 * max(everything) or 1.0)
    axes.grid(axis="y", visible=False)
    axes.set_xlabel(_numbers(axes.xaxis, log, chart.x_label))
    return figure


def _dots(chart: Dots) -> Figure:
    """Draw a dot plot. Infinite values are drawn as arrows.

    Within a row each system has its own vertical offset, so that equal values do not hide each other.
    """
    head_in = _head_in([wording.style(system).label for system, _ in chart.systems])
    figure, axes = _page(chart, 0.3 * len(chart.labels) + 0.1, 2.3, head_in)
    for place, (system, values) in enumerate(chart.systems):
        style = wording.style(system)
        offset = 0.7 * ((place + 0.5) / len(chart.systems) - 0.5)
        points = [(value, row + offset) for row, value in enumerate(values) if value is not None]
        finite = [(x, y) for x, y in points if math.isfinite(x)]
        axes.plot(
            [x for x, _ in finite], [y for _, y in finite], style.marker, color=style.light, markersize=6.5,
            markeredgecolor=PAPER, markeredgewidth=0.5, label=style.label, zorder=3, clip_on=False,
        )  # fmt: skip
        for y in (y for x, y in points if math.isinf(x)):
            axes.text(1, y, "→", color=style.light, va="center", transform=axes.get_yaxis_transform())
    if chart.log_x:
        axes.set_xscale("log")
    else:
        axes.set_xlim(left=0)
    axes.set_xlabel(_numbers(axes.xaxis, chart.log_x, chart.x_label))
    axes.set_yticks(range(len(chart.labels)), chart.labels, fontsize=9.5)
    axes.set_yticks([row + 0.5 for row in range(len(chart.labels) - 1)], minor=True)
    axes.set_ylim(len(chart.labels) - 0.5, -0.5)
    axes.tick_params(axis="y", pad=8)
    axes.grid(axis="y", which="major", visible=False)
    axes.grid(axis="y", which="minor", visible=True)
    _legend(figure, [axes])
    return figure


def _numbers(axis: Any, log: bool, label: str) -> str:
    """Set an axis's ticks and give them compact labels, such as 12k for 12000. Return the text for the axis's title.

    With ``log``, the ticks are 1, 2, 5, 10 and so on, and small values are written like 0.05, not 5·10⁻².

    The returned title is normally ``label``. If ``label`` has the unit ms and the axis reaches one second, the unit is
    removed from the title, and each tick shows its own unit.
    """
    from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter

    axis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)) if log else MaxNLocator(6, steps=[1, 2, 5, 10]))
    axis.set_minor_formatter(NullFormatter())
    parts = label.split(", ")
    has_seconds = "ms" in parts and max(axis.get_view_interval()) >= 1e3
    as_text = wording.short_duration if has_seconds else wording.short
    axis.set_major_formatter(FuncFormatter(lambda value, _: as_text(value)))
    return ", ".join(part for part in parts if part != "ms") if has_seconds else label
