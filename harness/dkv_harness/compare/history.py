"""Judges the last of a series of load tests against the earlier ones that have the same settings. Pure.

The earlier tests that count are the *baseline*. The last test is compared with their median by the rules for two
tests, and a result has regressed only if it is also worse than in each of the latest RECENT_TESTS of them.

Each earlier test is judged in the same way against those before it, and counts only if it passed, was undisturbed, and
was no regression. So a slowdown stays a regression until it is repaired, or until a user accepts a slow test.
Once a test with the same load generator counts, those with another one no longer do.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random
from typing import NamedTuple

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.compare import comparison, load_rows, pooling, settings, titles
from dkv_harness.compare.rows import ComparedRow, Comparison, RowKind
from dkv_harness.results import changes, disturbances, spontaneous, statistics
from dkv_harness.results.changes import DEFAULTS, RATE_UNIT, Change, Thresholds
from dkv_harness.results.record import Result
from dkv_harness.results.recording import Recording

STRETCHES_MAX = 20
"""The stretches from which the baseline's noise is estimated. The time for an interval grows with their number."""

RECENT_TESTS = 5
"""How many of the baseline's latest tests a regression must be worse than.

They show the noise of the machine. With all of them, one slow test would hide every regression up to its level.
"""

Values = dict[tuple[tuple[str, str], tuple[int, ...]], float]
"""A test's results, by the ``key`` and the ``definition`` of their rows."""

NOT_BETTER = (Change.SLOWER, Change.DISTURBED, Change.MAYBE_WORSE, Change.NOISY, Change.FEW, Change.RARE)
"""The verdicts on a result that do not show that its regression has ended."""


class Kept(NamedTuple):
    """One directory of a history. ``run`` is None if it holds no result, as after a test that could not start."""

    name: str
    run: Recording | None
    is_accepted: bool = False
    """Whether a user has made this test the new level, so that the tests before it no longer count."""


class Status(StrEnum):
    """The verdict on one test of a history."""

    FIRST = "first baseline"
    ACCEPTED = "accepted"
    FINE = "no regression"
    UNJUDGED = "not fully judged"
    """A result has too few rounds or nothing could be judged, and no result has regressed."""
    REGRESSION = "REGRESSION"
    SUSPECT = "may be a regression"
    FAILED = "FAILED"
    DISTURBED = "disturbed"
    OTHER_SETTINGS = "other settings"
    NO_RESULT = "no result"

    @property
    def counts(self) -> bool:
        """Whether a test with this status joins the baseline of the later ones."""
        return self in (Status.FIRST, Status.ACCEPTED, Status.FINE, Status.UNJUDGED)


@dataclass(frozen=True, slots=True)
class Entry:
    """A test and its verdict. ``reason`` explains the status, and ``comparison`` is None if it had no baseline."""

    name: str
    run: Recording | None
    status: Status
    reason: str = ""
    comparison: Comparison | None = None
    own_rows: tuple[ComparedRow, ...] = ()
    """The test's values, as ``comparison.own_rows`` yields them. A test with other settings has none."""

    @property
    def regressions(self) -> list[ComparedRow]:
        """The results that regressed, the worst first. A broken guarantee is one even without a baseline."""
        broken = [replace(row, a=0) for row in self.own_rows if row.kind is RowKind.GUARANTEES]
        rows = self.comparison.rows if self.comparison else ()
        others = (row for row in rows if row.is_regression and row.kind is not RowKind.GUARANTEES)
        return broken + titles.worst_first(others)

    @property
    def suspects(self) -> list[ComparedRow]:
        """The results that are worse, but too noisy or disturbed to be regressions. The worst is first."""
        rows = self.comparison.rows if self.comparison else ()
        return titles.worst_first(row for row in rows if row.verdict in (Change.MAYBE_WORSE, Change.DISTURBED))

    @property
    def result(self) -> Result | None:
        return self.run.results[0] if self.run else None


@dataclass(frozen=True, slots=True)
class History:
    """An entry for each test, in order. ``baseline`` has the places of those against which the last was judged."""

    entries: tuple[Entry, ...]
    baseline: tuple[int, ...]
    is_reordered: bool = False
    """Whether the tests are in the order of the numbers in their names, and not in the order given."""

    @property
    def last(self) -> Entry:
        return self.entries[-1]

    @property
    def since(self) -> Entry | None:
        """The test since which the last test's worst regression has lasted; None if the last is no regression.

        A test in between that says nothing about that result, such as a disturbed one, does not interrupt it.
        """
        if not self.last.regressions:
            return None
        key = self.last.regressions[0].key
        first = self.last
        for entry in reversed(self.entries):
            rows = entry.comparison.rows if entry.comparison else ()
            has_ended = any(row.key == key and row.verdict not in NOT_BETTER for row in rows)
            if any(row.key == key for row in entry.regressions):
                first = entry
            elif has_ended or entry.status.counts or entry.status is Status.REGRESSION:
                break
        return first

    @property
    def is_slower_but_disturbed(self) -> bool:
        """Whether the last test's disturbance is why its longer times cannot be judged."""
        last = self.last
        return last.status is Status.DISTURBED and last.comparison is not None and last.reason in self.undecided

    @property
    def exit_code(self) -> CompareExit:
        if self.last.status is Status.REGRESSION:
            return CompareExit.SLOWER
        return CompareExit.UNDECIDED if self.undecided else CompareExit.FINE

    @property
    def undecided(self) -> str:
        """Why it cannot be told whether the last test is a regression; "" if it can."""
        last = self.last
        if last.status in (Status.REGRESSION, Status.ACCEPTED):
            return ""
        if last.status is Status.FAILED:
            return f"the last test failed: {last.reason}"
        if last.comparison:
            return last.comparison.undecided
        if last.status is Status.DISTURBED:
            return f"the last test has no baseline, and was disturbed: {last.reason}"
        return "no earlier test with the same settings counts, so this one is the first baseline"


def judge(tests: Sequence[Kept], thresholds: Thresholds = DEFAULTS) -> History:
    """Judge each test that has the settings of the last one, which must have a result."""
    last = tests[-1].run
    assert last is not None, "the last test has a result"
    last = _as_judged(last)
    entries: list[Entry] = []
    counting: dict[int, tuple[Recording, Values]] = {}
    baseline: tuple[int, ...] = ()
    for place, (name, run, is_accepted) in enumerate(tests):
        if run is None:
            entries.append(Entry(name, None, Status.NO_RESULT, "the directory holds no result of a load test"))
            continue
        judged = _as_judged(run)
        if differences := settings.different_settings(judged, last):
            entries.append(Entry(name, run, Status.OTHER_SETTINGS, differences))
            continue
        if is_accepted:
            counting.clear()
        alike = (each for each in counting if settings.generators_of(counting[each][0]) == settings.generators_of(run))
        baseline = tuple(alike) or tuple(counting)
        found = _against([counting[each] for each in baseline], judged, thresholds) if baseline else None
        status, reason = _status(run, found, is_accepted=is_accepted)
        own_rows = tuple(comparison.own_rows(judged))
        entries.append(Entry(name, run, status, reason, found, own_rows))
        if status.counts:
            counting[place] = judged, {(row.key, row.definition): row.a for row in own_rows}
    return History(tuple(entries), baseline)


def _as_judged(run: Recording) -> Recording:
    """Return a test without the rows of spontaneous events, which the other tests do not have.

    What such an event has cost still counts in the test's latencies and failures.
    """
    return replace(run, events=tuple(spontaneous.removed_from(run.events)))


def _against(baseline: Sequence[tuple[Recording, Values]], run: Recording, thresholds: Thresholds) -> Comparison:
    if run.results[0].limit:  # A search has only this one result.
        definition = load_rows.limit_definition(run)
        baseline = [each for each in baseline if load_rows.limit_definition(each[0]) == definition] or baseline
    latest_first = [earlier for earlier, _ in reversed(baseline)]  # The notes on versions are about the first.
    median = pooling.thinned(pooling.joined(latest_first), STRETCHES_MAX)
    name = f"the median of {counted(len(baseline), 'earlier test')}"
    median = replace(median, name=name, manifest={**median.manifest, "warnings": ()})
    if run.results[0].limit:
        found = comparison.of_limits(median, run, thresholds)
    else:
        found = comparison.compare(median, run, Random(0), thresholds)
    rows = [_within_history(row, [values for _, values in baseline[-RECENT_TESTS:]], thresholds) for row in found.rows]
    return comparison.with_rows(found, rows, thresholds)


def _within_history(row: ComparedRow, recent: Sequence[Values], thresholds: Thresholds) -> ComparedRow:
    """Withdraw a row's regression unless its value is worse than in each of the ``recent`` tests."""
    if row.verdict not in (Change.SLOWER, Change.MAYBE_WORSE):
        return row
    earlier = [values[row.key, row.definition] for values in recent if (row.key, row.definition) in values]
    if row.unit != RATE_UNIT:
        is_worst = all(row.b > value for value in earlier)
        return row if is_worst else replace(row, verdict=Change.SEEN_BEFORE)
    if any(row.b >= value for value in earlier):
        return replace(row, verdict=Change.SEEN_BEFORE)
    # The interval of a throughput is that of the mean, which one fast test lifts above the median.
    loss = changes.loss(statistics.ratio(row.b, row.a), more_is_better=True)
    return row if loss > thresholds.share else replace(row, verdict=Change.SLIGHTLY_SLOWER)


def _status(run: Recording, found: Comparison | None, *, is_accepted: bool) -> tuple[Status, str]:
    """Return a test's status, and the reason for it. ``found`` compares the test with its baseline."""
    result = run.results[0]
    rows = found.rows if found else ()
    if result.broken_guarantees:
        return Status.REGRESSION, "; ".join(result.broken_guarantees)
    if regressions := [row for row in rows if row.is_regression]:
        return Status.REGRESSION, _changes(regressions)
    if not result.held:
        return Status.FAILED, "; ".join(result.missed)
    if disturbance := disturbances.of_test(result):
        return Status.DISTURBED, disturbance
    if found is None:
        return Status.ACCEPTED if is_accepted else Status.FIRST, ""
    if suspects := [row for row in rows if row.verdict is Change.MAYBE_WORSE]:
        return Status.SUSPECT, _changes(suspects)
    return Status.UNJUDGED if found.undecided else Status.FINE, found.undecided


def _changes(rows: Sequence[ComparedRow]) -> str:
    """Describe the worst of the rows, and count the others."""
    return titles.change(titles.worst_first(rows)[0]) + titles.others(rows)
