"""Judges each row of a curve against the first, for ``measure --tolerance``. Pure.

The rounds are interleaved, so each gives one ratio, and these are judged by the rule of ``bench --build``. Failures and
stalls have the thresholds of ``compare``.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import median

from dkv.errors import MeasureExit
from dkv.notation import counted
from dkv_harness.bench import build_comparison
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results import changes, disturbances, statistics, whole_runs, wording
from dkv_harness.results.changes import FAILED_UNIT, RATE_UNIT, Change, Thresholds
from dkv_harness.results.event_result import STALL_MARGIN_MS
from dkv_harness.results.record import Requests, Result
from dkv_harness.results.statistics import NO_INTERVAL, ROUNDS_MIN, Interval

PASSED = "PASSED"
CANNOT_TELL = "CANNOT TELL"
HEAD = ("row", "what", "first row", "this row", "ratio [95 %]", "verdict")
OPEN = (Change.MAYBE_WORSE, Change.FEW, Change.DISTURBED)
"""The verdicts that neither show a loss beyond the tolerance nor rule it out."""

Pairs = Sequence[tuple[Result, Result]]
"""The records of the first row and of another row, for each round that both have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Judged:
    """One result of a row beside that of the first row. ``first`` and ``value`` are medians of the rounds."""

    row: str = ""
    what: str
    unit: str
    first: float
    value: float
    ratio: float
    interval: Interval = NO_INTERVAL
    verdict: Change
    disturbance: str = ""
    """What disturbed the slower of the two rows, if their difference therefore proves nothing."""

    @property
    def is_open(self) -> bool:
        return self.verdict in OPEN or bool(self.disturbance)


def judge(curve: Curve) -> list[Judged]:
    """Return the results of all rows but the first. A curve without a tolerance has none."""
    if curve.tolerance is None:
        return []
    thresholds = Thresholds(curve.tolerance)
    first, *others = curve.rows
    found = []
    for row in others:
        pairs = [(first.runs[name], result) for name, result in row.runs.items() if name in first.runs]
        if not pairs:
            continue
        times = [_with_disturbance(each, first, row, thresholds) for each in _times(curve, row, pairs, thresholds)]
        found += [replace(each, row=row.variant.title) for each in (*times, *_failures(pairs))]
    return found


def _times(curve: Curve, row: Row, pairs: Pairs, thresholds: Thresholds) -> Iterator[Judged]:
    """Yield the throughput, the latencies and the stalls. A fixed rate is no result."""
    if not curve.offered_per_s(row):
        rates = [(first.all.rate_per_s, other.all.rate_per_s) for first, other in pairs]
        yield _by_ratios("all requests", RATE_UNIT, rates, thresholds)
    yield from _latency("all requests", lambda result: result.all, 50, pairs, thresholds)
    yield from _latency("all requests", lambda result: result.all, 99, pairs, thresholds)
    parts: dict[str, Callable[[Result], Requests]] = {name: partial(_of_name, name) for name in curve.names}
    parts = parts or {wording.READS: lambda result: result.reads, wording.WRITES: lambda result: result.writes}
    for what, part in parts.items():
        if all(part(result).succeeded >= whole_runs.NAME_REQUESTS_MIN for pair in pairs for result in pair):
            yield from _latency(what, part, 50, pairs, thresholds)
    for number, command in curve.events.items():
        yield from _stall(f"event {number}, {command}", curve.rows[0], row, number)


def _of_name(name: str, result: Result) -> Requests:
    return result.names.get(name, Requests())


def _latency(
    what: str, part: Callable[[Result], Requests], per_cent: int, pairs: Pairs, thresholds: Thresholds
) -> Iterator[Judged]:
    both_ms = [(part(first).percentile_ms(per_cent), part(other).percentile_ms(per_cent)) for first, other in pairs]
    known_ms = [(first, other) for first, other in both_ms if first is not None and other is not None]
    if not known_ms:
        return
    found = _by_ratios(what, f"ms p{per_cent}", known_ms, thresholds)
    is_within_margin = abs(found.value - found.first) < thresholds.margin_ms(per_cent)
    yield replace(found, verdict=Change.SAME) if is_within_margin and found.verdict is not Change.FEW else found


def _by_ratios(what: str, unit: str, values: Sequence[tuple[float, float]], thresholds: Thresholds) -> Judged:
    ratio, interval = statistics.mean_ratio([statistics.ratio(other, first) for first, other in values])
    verdict = build_comparison.verdict(ratio, interval, unit == RATE_UNIT, thresholds.share)
    first, value = map(median, zip(*values, strict=True))
    return Judged(what=what, unit=unit, first=first, value=value, ratio=ratio, interval=interval, verdict=verdict)


def _stall(what: str, first: Row, row: Row, number: int) -> Iterator[Judged]:
    """A stall has changed if its medians differ by the threshold, and the ranges of its rounds do not overlap."""
    before = first.event_spread(number, "stall_ms")
    after = row.event_spread(number, "stall_ms")
    if before is None or after is None:
        return
    if min(before.count, after.count) < ROUNDS_MIN:
        verdict = Change.FEW
    elif not whole_runs.differ(before.median, after.median, STALL_MARGIN_MS, changes.EVENT_FACTOR):
        verdict = Change.SAME
    elif after.median > before.median:
        verdict = Change.SLOWER if after.low > before.high else Change.MAYBE_WORSE
    else:
        verdict = Change.FASTER if after.high < before.low else Change.MAYBE_BETTER
    ratio = statistics.ratio(after.median, before.median)
    yield Judged(what=what, unit="ms stall", first=before.median, value=after.median, ratio=ratio, verdict=verdict)


def _failures(pairs: Pairs) -> Iterator[Judged]:
    before = whole_runs.recorded_failures([first.all for first, _ in pairs])
    after = whole_runs.recorded_failures([other.all for _, other in pairs])
    if before.failed or after.failed:
        yield Judged(
            what="all requests",
            unit=FAILED_UNIT,
            first=100 * before.share,
            value=100 * after.share,
            ratio=statistics.ratio(after.share, before.share),
            verdict=changes.of_failures(before, after),
        )


def _with_disturbance(found: Judged, first: Row, row: Row, thresholds: Thresholds) -> Judged:
    loss = changes.loss(found.ratio, more_is_better=found.unit == RATE_UNIT)
    slower = row if loss > 0 else first
    disturbance = disturbances.of_rounds(slower.rounds)
    if not disturbance or abs(loss) <= thresholds.share:
        return found
    verdict = Change.DISTURBED if found.verdict is Change.SLOWER else found.verdict
    return replace(found, verdict=verdict, disturbance=f"{slower.variant.title} was disturbed: {disturbance}")


def exit_code(curve: Curve) -> MeasureExit:
    """Return the exit code of a complete curve that has a tolerance."""
    found = judge(curve)
    if any(row.failures for row in curve.rows):
        return MeasureExit.TROUBLE
    if any(each.verdict is Change.SLOWER for each in found):
        return MeasureExit.FAILED
    if not found or any(each.is_open for each in found):
        return MeasureExit.UNDECIDED
    return MeasureExit.DONE


def cells(curve: Curve) -> list[Sequence[str]]:
    """Return the headings and the rows of the table. It is empty if nothing was judged."""
    rows: list[Sequence[str]] = []
    for each in judge(curve):
        values = (f"{wording.number(value)} {each.unit}" for value in (each.first, each.value))
        ratio = wording.ratio(each.ratio, each.interval)
        rows.append((each.row, each.what, *values, ratio, changes.verdict_text(each.verdict, each.unit)))
    return [HEAD, *rows] if rows else []


def conclusion(curve: Curve) -> tuple[str, str]:
    """Return the verdict in a word or two, and the sentence that explains it."""
    assert curve.tolerance is not None, "only a curve with a tolerance has a conclusion"
    found = judge(curve)
    code = exit_code(curve)
    beyond = f"than {curve.rows[0].variant.title} beyond the tolerance of {100 * curve.tolerance:g}%"
    if not curve.is_complete:
        return CANNOT_TELL, "the measurement was interrupted"
    if code is MeasureExit.TROUBLE:
        return "FAILED", "a cluster did not start or a load test failed, so there is no verdict on the speed"
    if code is MeasureExit.FAILED:
        slower = dict.fromkeys(each.row for each in found if each.verdict is Change.SLOWER)
        return "SLOWER", f"worse {beyond}: {'; '.join(slower)}"
    if disturbance := next((each.disturbance for each in found if each.disturbance), ""):
        return CANNOT_TELL, disturbance
    if code is MeasureExit.UNDECIDED:
        return CANNOT_TELL, f"a row may be slower {beyond}; add --rounds, or use an idle machine"
    if noisy := sum(each.verdict is Change.NOISY for each in found):
        return PASSED, f"no ratio is worse {beyond}, but noise could hide such a loss in {counted(noisy, 'result')}"
    return PASSED, f"no row is slower {beyond}"
