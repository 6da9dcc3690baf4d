"""Decides whether a ratio with a confidence interval is a change, for ``compare``, ``bench`` and ``measure``. Pure."""

from dataclasses import dataclass
from enum import StrEnum

from dkv_harness.results import statistics
from dkv_harness.results.measurements import LIMIT_GAP, Cell, Loop
from dkv_harness.results.statistics import Interval
from dkv_harness.results.whole_runs import LATENCY_FACTOR, PERCENTILES, Failures

MATTERS = 0.05
"""The smallest relative difference that counts as a change, however statistically certain it is.

Two runs of the same program differ by this much.
"""
LARGE = 0.2
"""Two runs count as equal only if the confidence interval rules out a relative difference of this size.

If the interval includes both zero and this difference, the result is too noisy for a verdict.
"""
RATE_UNIT = "/s"
FAILED_UNIT = "% failed"
EVENT_FACTOR = 2.0
"""The factor by which a result of an event must change. It is 2 because election timeouts are drawn from T to 2T."""


class Change(StrEnum):
    """The verdict on a result of run B relative to run A. For a size, FASTER means smaller."""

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
    """Worse than the median of a history, but no worse than one of its latest tests."""
    RARE = "too few requests"
    REDEFINED = "not judged"
    SHOWN = "for information"
    """The verdict for a quantity that is only displayed and never judged. It cannot make a comparison undecided."""


TOO_NOISY = (Change.NOISY, Change.MAYBE_WORSE)


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The minimum differences that count as changes.

    ``tolerance`` is the value of ``--tolerance``. If it is given, it replaces the defaults.
    """

    tolerance: float | None = None

    @property
    def share(self) -> float:
        """The minimum relative difference that counts as a change, for throughput and for single measurements."""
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
        """The factor by which two runs' maximum throughputs must differ to count as a change.

        Each maximum is found by a search that is only accurate to a factor of LIMIT_GAP. So this factor is at least
        LIMIT_GAP, whatever the tolerance.
        """
        return max(LIMIT_GAP, self.throughput_factor)

    def margin_ms(self, per_cent: float) -> float:
        """Return the minimum difference in this latency percentile that counts as a change.

        For the median it is 0 if a tolerance was given.
        """
        return 0 if per_cent == 50 and self.tolerance is not None else PERCENTILES[per_cent]


DEFAULTS = Thresholds()


def verdict(estimate: float, interval: Interval, more_is_better: bool, thresholds: Thresholds = DEFAULTS) -> Change:
    """Return the verdict on the ratio B/A of two runs' results, given its estimate and confidence interval.

    A change requires the whole interval to be beyond the threshold. Equality requires a narrow interval.
    """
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
    """Return the fraction by which a result has become worse, given its ratio B/A. It is negative for a gain."""
    return round(1 - ratio if more_is_better else ratio - 1, 9)


def slight(ratio: float, more_is_better: bool) -> Change:
    """Return "slightly slower" or "slightly faster", for a difference that is significant but below the threshold."""
    return Change.SLIGHTLY_SLOWER if loss(ratio, more_is_better) > 0 else Change.SLIGHTLY_FASTER


def quantity_of(cell: Cell) -> tuple[statistics.Quantity, str, bool]:
    """Return the quantity by which a workload is judged, its unit, and whether more is better."""
    if cell.loop is Loop.OPEN:
        return statistics.p99, "ms p99", False
    return statistics.rate, "/s", True


def verdict_text(verdict: Change, unit: str) -> str:
    """Return a verdict's text. Only times and throughputs are "faster" or "slower"; others are "better" or "worse"."""
    is_time = unit.partition(" ")[0] in ("/s", "s", "ms", "µs")
    return verdict if is_time else verdict.replace("faster", "better").replace("slower", "worse")
