"""``ComparedRow`` is one result in two runs, and a ``Comparison`` is all of them. Pure."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum

from dkv.errors import CompareExit
from dkv_harness.results import changes, record, statistics, wording
from dkv_harness.results.changes import (
    FAILED_UNIT,
    RATE_UNIT,
    Change,
)
from dkv_harness.results.record import Affects
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import NO_INTERVAL, Interval
from dkv_harness.results.whole_runs import Failures
from dkv_harness.results.wording import OURS

OUR_SYSTEMS = (OURS, wording.ASYNC_CLIENT, wording.CLIENT)


class RowKind(StrEnum):
    """What a row is about. Rules go by it, and never by the row's label."""

    WORKLOAD = "workload"
    """All requests of a workload or a load test."""
    NAME = "name"
    """The requests with one name."""
    FIGURE = "figure"
    FAILOVER = "failover"
    LIMIT = "limit"
    QUIET = "quiet"
    """The time before the first event."""
    EVENT = "event"
    GUARANTEES = "guarantees"
    USAGE = "usage"
    ELECTIONS = "elections"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedRow:
    """The comparison of one measurement of one system. ``a`` and ``b`` are its values in the runs A and B.

    ``ratio`` is the confidence interval of B/A. ``peer`` names another system that both runs measured, if there is one.
    B/A is then also computed after dividing each run's result by the peer's, which cancels a change of the machine's
    speed. ``beside_median`` is that ratio, and ``beside`` is its confidence interval.
    """

    what: str
    system: str
    unit: str
    a: float
    b: float
    ratio: Interval = NO_INTERVAL
    peer: str = ""
    beside: Interval | None = None
    beside_median: float | None = None
    verdict: Change
    paired: float | None = None
    """The median of the per-round ratios B/A, if the two runs' rounds alternated. ``ratio`` is then its interval."""
    name: str = ""
    """The request name that this row is about, or "" if the row covers all requests."""
    warned: tuple[str, ...] = ()
    """Which of the two runs, "A" and "B", have a warning that affects this value."""
    kind: RowKind
    column: str = ""
    """For an event, the key of the column in its table, such as ``stall_ms``."""
    subject: str = ""
    """``what`` without the description of a load test's load, which the ``Comparison`` has; "" if it is the same."""
    definition: tuple[int, ...] = ()
    """The version of the result's definition in B, if it has had several. Only equal ones are judged."""

    @property
    def label(self) -> str:
        """What a table calls the row."""
        return self.subject or self.what

    @property
    def key(self) -> tuple[str, str]:
        """What identifies the result among the runs of a history."""
        return self.what, self.unit

    @property
    def is_regression(self) -> bool:
        return self.system in OUR_SYSTEMS and self.verdict is Change.SLOWER

    @property
    def time_loss(self) -> float:
        """The share by which a load test's B is slower than A, or below 0 if it is faster; 0 if no time is judged."""
        unjudged = (Change.SHOWN, Change.REDEFINED, Change.FEW, Change.RARE)
        if self.unit == FAILED_UNIT or self.kind is RowKind.GUARANTEES or self.verdict in unjudged or self.a == self.b:
            return 0
        return changes.loss(statistics.ratio(self.b, self.a), more_is_better=self.unit == RATE_UNIT)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The comparison of two runs, with a row for each measurement that both have.

    ``warnings`` names the workloads that only one run has, and any reasons to distrust the results.
    """

    a: Recording
    b: Recording
    rows: tuple[ComparedRow, ...]
    warnings: tuple[str, ...]
    undecided: str = ""
    """The reason why the comparison cannot rule out a regression, or "" if it can."""
    load: str = ""
    """The description of the load, if the runs are load tests."""

    @property
    def exit_code(self) -> int:
        """The exit code of ``compare``: SLOWER if dkv became slower, UNDECIDED if that cannot be judged, else FINE."""
        if any(row.is_regression for row in self.rows):
            return CompareExit.SLOWER
        return CompareExit.UNDECIDED if self.undecided else CompareExit.FINE


def with_warnings(row: ComparedRow, kind: Affects, a: Recording, b: Recording) -> ComparedRow:
    warned = [name for name, run in (("A", a), ("B", b)) if record.is_affected(kind, run.results)]
    return replace(row, warned=tuple(warned))


def systems_of(run: Recording) -> set[str]:
    return {each.system for part in (run.samples, run.figures, run.events) for each in part}


def of_failures(
    kind: RowKind, what: str, system: str, a: Failures, b: Failures, are_few: bool = False
) -> Iterator[ComparedRow]:
    """Yield the row of the failures, if there were any."""
    if a.failed or b.failed:
        verdict = changes.of_failures(a, b)
        if are_few and verdict is Change.SAME:
            verdict = Change.FEW
        yield ComparedRow(
            kind=kind, what=what, system=system, unit=FAILED_UNIT, a=100 * a.share, b=100 * b.share, verdict=verdict
        )
