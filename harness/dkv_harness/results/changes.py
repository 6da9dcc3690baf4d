"""Decides whether a ratio with a confidence interval is a change, for ``compare``, ``bench`` and ``measure``. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from dkv_harness.results import statistics
from dkv_harness.results.measurements import LIMIT_GAP, Cell, Loop
from dkv_harness.results.statistics import Interval
from dkv_harness.results.whole_runs import LATENCY_FACTOR, PERCENTILES, Failures

MATTERS = 0.05
"""The smallest relative difference that is a change, however certain: two runs of one program differ by this much."""
LARGE = 0.2
"""An interval that admits both no difference and one of this size is too noisy to say that two runs are equal."""
RATE_UNIT = "/s"
FAILED_UNIT = "% failed"
EVENT_FACTOR = 2.0
"""The factor by which a result of an event must change. It is 2 because election timeouts are drawn from T to 2T."""
STALL_MARGIN_MS = 250.0
"""The least difference between two stalls that counts. A busy machine adds 0.1 s to a stall."""


class Change(StrEnum):
    """The verdict on B relative to A. For a size, FASTER means smaller."""

    FASTER = "faster"
    SLOWER = "slower"
    SLIGHTLY_FASTER = "faster, within tolerance"
    SLIGHTLY_SLOWER = "slower, within tolerance"
    SAME = "no difference seen"
    NOISY = "too noisy to tell"
    MAYBE_WORSE = "too noisy, but may be worse"
    MAYBE_BETTER = "too noisy, but may be better"
    FEW = "too few rounds"
    DISTURBED = "slower, but disturbed"
    """Other programs or the load generator may have caused the difference."""
    SEEN_BEFORE = "within the baseline's range"
    """Worse than the median of a history, but no worse than one of its tests."""
    LENGTHENED = "longer row, not judged"
    """Of an event whose row lasts longer in one run only because that run's version ends rows later."""
    RARE = "too few requests"
    REDEFINED = "not judged"
    SHOWN = "for information"
    """Of a quantity that is never judged, so that it leaves no comparison undecided."""


TOO_NOISY = (Change.NOISY, Change.MAYBE_WORSE)


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The differences that count as changes. ``tolerance`` is that of ``--tolerance``, which replaces the defaults."""

    tolerance: float | None = None

    @property
    def share(self) -> float:
        """The threshold of throughput and of single measurements."""
        return MATTERS if self.tolerance is None else self.tolerance

    @property
    def large_share(self) -> float:
        return LARGE if self.tolerance is None else self.tolerance

    @property
    def latency_factor(self) -> float:
        return LATENCY_FACTOR if self.tolerance is None else 1 + self.tolerance

    @property
    def throughput_factor(self) -> float:
        return 1 + MATTERS if self.tolerance is None else 1 / (1 - self.tolerance)

    @property
    def limit_factor(self) -> float:
        """A search is exact only to LIMIT_GAP, whatever the tolerance."""
        return max(LIMIT_GAP, self.throughput_factor)

    def margin_ms(self, per_cent: float) -> float:
        """Return the least difference in a percentile that counts. A median has none beside a tolerance."""
        return 0 if per_cent == 50 and self.tolerance is not None else PERCENTILES[per_cent]


DEFAULTS = Thresholds()


def verdict(estimate: float, interval: Interval, more_is_better: bool, thresholds: Thresholds = DEFAULTS) -> Change:
    """Judge B/A. A change needs the whole interval beyond the threshold, and equality needs a narrow interval."""
    if interval.low > 1 + thresholds.share:
        return Change.FASTER if more_is_better else Change.SLOWER
    if interval.high < 1 - thresholds.share:
        return Change.SLOWER if more_is_better else Change.FASTER
    large = thresholds.large_share
    if estimate != 1 and loss(estimate, more_is_better) >= large:
        return Change.MAYBE_WORSE
    if not interval.holds(1):
        return slight(estimate, more_is_better) if abs(estimate - 1) <= thresholds.share else Change.NOISY
    if interval.low < 1 - large or interval.high > 1 + large:
        return Change.NOISY
    return Change.SAME


def of_failures(a: Failures, b: Failures) -> Change:
    """Judge B's share of failures against A's."""
    if b.exceed(a):
        return Change.SLOWER
    return Change.FASTER if a.exceed(b) else Change.SAME


def loss(ratio: float, more_is_better: bool) -> float:
    """Return by which share a result has become worse. It is negative for a gain."""
    return round(1 - ratio if more_is_better else ratio - 1, 9)


def slight(ratio: float, more_is_better: bool) -> Change:
    """Return the verdict on a clear difference that is below the threshold."""
    return Change.SLIGHTLY_SLOWER if loss(ratio, more_is_better) > 0 else Change.SLIGHTLY_FASTER


def quantity_of(cell: Cell) -> tuple[statistics.Quantity, str, bool]:
    """Return what a cell is judged by, its unit, and whether more is better."""
    if cell.loop is Loop.OPEN:
        return statistics.p99, "ms p99", False
    return statistics.rate, "/s", True


def verdict_text(verdict: Change, unit: str) -> str:
    """Word a verdict. Anything but a time or a rate is "better" or "worse", not "faster" or "slower"."""
    is_time = unit.partition(" ")[0] in ("/s", "s", "ms", "µs")
    return verdict if is_time else verdict.replace("faster", "better").replace("slower", "worse")
