"""What the parts of a load test's charts share: the time axis, the colours, bars and texts in SVG. Pure."""

import math
from dataclasses import dataclass
from html import escape

from dkv_harness.load.counters.timeline import Span

WIDTH = 1150
LEFT = 64
RIGHT = 1120
SMALL = 11
"""The font size in lanes and marks."""
CHARACTER = 7
"""An upper estimate of a character's mean width at font size SMALL, in pixels. Only the browser knows the
real width.
"""
BAR_MIN = 4
"""The minimum width of a bar in pixels, so that it is visible and the mouse can hover over it."""
STEPS_MAX = 600
"""The maximum number of data points in a line of the chart. In a longer test, each point covers several seconds."""
GREEN = "var(--good)"
RED = "var(--bad)"
AMBER = "var(--warn)"
PURPLE = "var(--fault)"
BLUE = "var(--p50)"
BROWN = "var(--p99)"
GREY = "var(--ink-3)"
FAINT = "var(--gone)"
GRID = "var(--line)"
ON_COLOUR = "var(--on-colour)"


@dataclass(frozen=True, slots=True)
class Axis:
    """The time axis. ``seconds`` has every second in which the test ran. It is drawn from ``left`` to RIGHT."""

    seconds: range
    left: int = LEFT

    @property
    def steps(self) -> list[range]:
        """The seconds that each step of a line covers.

        The first and last second are left out: they are partial, and would look like a drop in the rate.
        """
        whole = self.seconds[1:-1]
        size = self.step_s
        return [whole[first : first + size] for first in range(0, len(whole), size)]

    @property
    def step_s(self) -> int:
        return math.ceil(len(self.seconds) / STEPS_MAX)

    def x(self, time_s: float) -> float:
        """Return the horizontal position of a time, in pixels."""
        return round(self.left + (RIGHT - self.left) * (time_s - self.seconds.start) / len(self.seconds), 1)

    def extent(self, span: Span) -> tuple[float, float]:
        """Return the left and the right end of a span's bar."""
        left = self.x(span.from_s)
        return left, max(self.x(span.to_s), left + BAR_MIN)

    def told(self, span: Span) -> str:
        """Return a span's label and its time, for a tooltip."""
        return f"{span.condition.label}: {span.when(self.seconds.start)}"


def bar(axis: Axis, span: Span, top: float, height: float, colour: str) -> str:
    """Draw a span as a rectangle with a tooltip."""
    left, right = axis.extent(span)
    return (
        f'<rect x="{left}" y="{top}" width="{right - left:.1f}" height="{height}" fill="{colour}">'
        f"<title>{escape(axis.told(span))}</title></rect>"
    )


def text(x: float, y: float, words: str, anchor: str = "end") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(words)}</text>'
