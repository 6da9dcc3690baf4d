"""Compares this build of dkv with other builds in one run, for ``bench --build`` and ``--tolerance``. No I/O.

Each round of the benchmark gives one ratio between the builds. A result counts as slower if two conditions hold: the
mean loss exceeds the tolerance, and the whole confidence interval of the loss exceeds half of the tolerance.

Half is a compromise. If the whole interval had to exceed the full tolerance, a noisy machine would hide even a loss of
twice the tolerance. If it only had to exceed zero, equal builds would fail too often.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from dkv.errors import BenchExit
from dkv.notation import counted
from dkv_harness.bench.summary import figure_label
from dkv_harness.results import changes, statistics, wording
from dkv_harness.results.changes import MATTERS, Change, quantity_of, verdict_text
from dkv_harness.results.measurements import Cell
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import Interval, Pair, spread
from dkv_harness.results.wording import OURS
from dkv_harness.runtime.terminal import table

EQUAL_BUILDS_SHARE = 0.02
"""A difference between two builds is significant only if its whole confidence interval exceeds this fraction.

Excluding zero is not enough. Two copies of the same build have differed by 3 %, with intervals that just excluded zero.
"""


@dataclass(frozen=True, slots=True)
class BuildRow:
    """One result of this build of dkv, compared with the same result of the other build ``build``.

    ``ratio`` is ``ours`` divided by ``theirs``. ``cell`` is the workload configuration, or None for a single
    measurement such as a failover time.
    """

    what: str
    build: str
    unit: str
    ours: float
    theirs: float
    rounds: int
    ratio: float
    interval: Interval
    verdict: Change
    cell: Cell | None = None

    @property
    def is_open(self) -> bool:
        """Whether more rounds could still show a regression."""
        return self.verdict in (Change.FEW, *changes.TOO_NOISY)


def rows(run: Recording, tolerance: float | None) -> list[BuildRow]:
    """Return a row for each workload and single measurement that both this build of dkv and another build have."""
    found = []
    for what, build, unit, more_is_better, pairs, cell in _shared(run):
        if not pairs:
            continue
        ratio, interval = statistics.mean_ratio([statistics.ratio(*pair) for pair in pairs])
        change = verdict(ratio, interval, more_is_better, MATTERS if tolerance is None else tolerance)
        ours = spread(pair[0] for pair in pairs).median
        theirs = spread(pair[1] for pair in pairs).median
        found.append(BuildRow(what, build, unit, ours, theirs, len(pairs), ratio, interval, change, cell))
    return found


def _shared(run: Recording) -> Iterator[tuple[str, str, str, bool, Sequence[Pair], Cell | None]]:
    for cell, samples in statistics.by_cell(run.samples).items():
        of, unit, more_is_better = quantity_of(cell)
        for build in filter(wording.is_other_build, samples):
            pairs = statistics.pairs(samples.get(OURS, ()), samples[build], of)
            yield wording.place(cell), build, unit, more_is_better, pairs, cell
    for key, figures in statistics.by_figure(run.figures).items():
        more_is_better = wording.figure_name(key.name).more_is_better
        for build in filter(wording.is_other_build, figures):
            pairs = statistics.figure_pairs(figures.get(OURS, ()), figures[build])
            yield figure_label(key), build, key.unit, more_is_better, pairs, None


def verdict(ratio: float, interval: Interval, more_is_better: bool, tolerance: float) -> Change:
    if not interval.says_something:
        return Change.FEW
    loss = changes.loss(ratio, more_is_better)
    least_loss, greatest_loss = sorted(changes.loss(end, more_is_better) for end in (interval.low, interval.high))
    if loss > tolerance:
        return Change.SLOWER if least_loss > tolerance / 2 else Change.MAYBE_WORSE
    if greatest_loss > tolerance:
        return Change.NOISY
    if -loss > tolerance:
        return Change.FASTER if -greatest_loss > tolerance / 2 else Change.MAYBE_BETTER
    is_clear = least_loss > EQUAL_BUILDS_SHARE or -greatest_loss > EQUAL_BUILDS_SHARE
    return changes.slight(ratio, more_is_better) if is_clear else Change.SAME


def exit_code(found: Sequence[BuildRow]) -> BenchExit:
    """Return the exit code of a run with ``--tolerance``."""
    verdicts = {row.verdict for row in found}
    if Change.SLOWER in verdicts:
        return BenchExit.SLOWER
    if not found or verdicts & {Change.MAYBE_WORSE, Change.FEW}:
        return BenchExit.UNDECIDED
    return BenchExit.DONE


def text(found: Sequence[BuildRow], tolerance: float | None) -> str:
    """Format a table for each build and, with a tolerance, the conclusion."""
    lines = []
    for build in dict.fromkeys(row.build for row in found):
        head = ("what", "this dkv", build, "ratio [95 %]", "rounds", "verdict")
        lines += ["", *table([head, *(_texts(row) for row in found if row.build == build)])]
    if tolerance is not None:
        lines += ["", _conclusion(found, tolerance)]
    return "\n".join(lines)


def _texts(row: BuildRow) -> tuple[str, ...]:
    ours, theirs = (f"{wording.number(value)} {row.unit}".strip() for value in (row.ours, row.theirs))
    ratio = wording.ratio(row.ratio, row.interval)
    return row.what, ours, theirs, ratio, str(row.rounds), verdict_text(row.verdict, row.unit)


def _conclusion(found: Sequence[BuildRow], tolerance: float) -> str:
    limit = f"the tolerance of {100 * tolerance:g}%"
    code = exit_code(found)
    if code is BenchExit.SLOWER:
        slower = sum(row.verdict is Change.SLOWER for row in found)
        return f"FAILED: this dkv is slower beyond {limit} in {slower} of {counted(len(found), 'result')}"
    if code is BenchExit.UNDECIDED:
        return f"UNDECIDED: a loss beyond {limit} is neither shown nor ruled out; add --rounds, or use an idle machine"
    if noisy := sum(row.is_open for row in found):
        return f"PASSED: no ratio is beyond {limit}, but noise could hide such a loss in {counted(noisy, 'result')}"
    return f"PASSED: nothing is slower beyond {limit}"
