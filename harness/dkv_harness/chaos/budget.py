"""A ``Budget`` is a series of chaos runs that fills a given time. A ``Dealer`` chooses the runs.

Invariants:

- No run goes on past the time budget.
- A series passes only if the cluster of every run was seen to recover from its faults. A correct system must not fail
  this rule for lack of time. So after the first run, another begins only if the remaining time also covers the system's
  maximum recovery time.

The time may run out after a run's cluster has recovered, but before the run has a verdict. Such a run is reported as
left out, and normally does not affect the result. Otherwise the exit code would depend on the moment at which the
budget happens to end. It makes the series undecided only if it was the first run, or if it hung.

A run whose services checked no promise is left out too, unless no other run makes up for it.
"""

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median

from dkv_harness.chaos.coverage import Coverage, covered_by
from dkv_harness.chaos.run import TimeoutAfterRecovery
from dkv_harness.chaos.seeds import Attempt, Series
from dkv_harness.chaos.triage import Row
from dkv_harness.errors import Undecided, UsageError
from dkv_harness.experiment import checks
from dkv_harness.experiment.files import PLAN, load_plan
from dkv_harness.faults.plan.dealing import Deal, Dealer
from dkv_harness.faults.plan.workloads import SERVICE, WORKLOADS
from dkv_harness.history.records import Check, Validity, Verdict
from dkv_harness.runtime.terminal import clean
from dkv_harness.workloads.owners.service.workload import LEFT_S_MIN

RESERVE_S = 7.0
"""The part of a time budget that no run may use. It covers Python's startup, stopping the nodes, and the summary."""
FIRST_OVERHEAD_S = 15.0
"""The assumed time for a run's startup and final checks. It is used until the first run has measured that time."""
OVERHEAD_MARGIN = 1.5
"""The safety factor on the median time that runs need for startup and final checks.

It is used to choose the length of the last run, so that the end of the time budget seldom cuts that run off.
"""
START_FRACTION = 0.5
"""The fraction of a run's overhead (startup and final checks) that is assumed to come before the cluster's recovery."""
HUNG_S = 120.0
"""The spare time beyond which a run that used up the time budget counts as hung.

A run is hung if it began with time for two tries plus this much, and still reached no verdict. With less time, it may
simply have started too late.
"""


@dataclass
class Budget:
    """Spends ``budget_s`` on runs under ``out``. Raises UsageError if that is too short for one run."""

    budget_s: float
    dealer: Dealer
    coverage: Coverage
    out: Path
    attempt: Callable[[Deal, Path, float], Attempt]
    """A function that executes one run in a directory, within the given number of seconds.

    The outcome is a TimeoutError if that time was not enough.
    """
    spent_s: Callable[[], float]
    recovery_s: float
    """How long the system may take to serve again after its last fault."""
    _overheads_s: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        least_s = math.ceil(self.dealer.shortest_s + FIRST_OVERHEAD_S + RESERVE_S)
        if self.budget_s < least_s:
            raise UsageError(
                f"--budget {self.budget_s:g}s is too short for one run of {self.dealer.shortest_s:g} s with its start "
                f"and its checks: give at least --budget {least_s}s"
            )

    def series(self) -> Series:
        title = f"a budget of {_minutes(self.budget_s)} with --seed {self.dealer.seed}, one line per run"
        attempts = self._without_idle_services(self._attempts())
        return Series(title, attempts, self.coverage, self._place, seed=self.dealer.seed, spending=self._spending)

    def _without_idle_services(self, attempts: Iterable[Attempt]) -> Iterator[Attempt]:
        """Leave out the runs whose services checked no promise, since a fault may end the few scripts of one run.

        One of them counts in the end if no run has checked a promise, and it had the time for a second script. It also
        counts if no other run does.
        """
        idle: list[Attempt] = []
        has_results = False
        for attempt in attempts:
            if _undecided_checks(attempt) == {SERVICE.check}:
                idle.append(attempt)
                self.coverage.dropped[attempt.seed] = _doubt(attempt)
                self.coverage.unjudged.append(f"seed {attempt.seed} ({attempt.varied}): {_doubt(attempt)}")
            else:
                has_results = True
                yield attempt
        if idle and not self.coverage.total.workloads.get(SERVICE.name):
            longest = max(idle, key=_elapsed_s)
            if _elapsed_s(longest) > LEFT_S_MIN or not has_results:
                del self.coverage.dropped[longest.seed]
                yield longest

    def _spending(self) -> str:
        spent = _minutes(self.spent_s())
        return f"Spent {spent} of a budget of {_minutes(self.budget_s)}, with --seed {self.dealer.seed}."

    def _place(self, rows: Sequence[Row]) -> str:
        whole = _minutes(self.budget_s)
        return f"{_minutes(self.spent_s()):>{len(whole)}}/{whole}  seed {rows[-1].seed}"

    def _attempts(self) -> Iterator[Attempt]:
        is_first = True
        while is_first or self._longest_s() >= self.dealer.shortest_s:
            path = self.out / f"seed-{self.dealer.next_seed}"
            if (path / PLAN).exists():  # A command that resumes must deal the same run, even a shortened one.
                longest_s = load_plan(path)[0].duration_s
            elif is_first:
                longest_s = math.floor(self._left_s() - FIRST_OVERHEAD_S)
            else:
                longest_s = self._longest_s()
            deal = self.dealer.deal(max(longest_s, self.dealer.shortest_s))
            has_ample_time = self._left_s() > 2 * deal.duration_s + HUNG_S
            attempt, why_unjudged = self._try_twice(deal, path, is_first=is_first)
            if why_unjudged:
                self.coverage.unjudged.append(f"seed {deal.seed} ({deal}): {why_unjudged}")
                if is_first or has_ample_time or not _has_recovered(attempt):
                    check = Check(name="budget", validity=Validity.UNKNOWN, sentence=why_unjudged)
                    yield replace(attempt, outcome=checks.verdict([check], [], {"ok": 0}))
                else:
                    self.coverage.dropped[deal.seed] = why_unjudged
                return
            self.dealer.report(deal, _fired(attempt))
            yield attempt
            is_first = False

    def _try_twice(self, deal: Deal, path: Path, *, is_first: bool) -> tuple[Attempt, str]:
        """Execute a run, and retry it once with less load if its verdict is undecided.

        Returns the attempt whose result counts, and a message. The message is "" unless the time budget was too short
        to reach a verdict.
        """
        first = self._timed(deal, path)
        if self._was_cut_off(first):
            return first, _why_cut_off(first)
        if not (doubt := _doubt(first)):
            return first, ""
        # Without a second try the first run leaves the series undecided anyway, so a tight one risks nothing.
        room_s = self._left_s() if is_first else self._longest_s()
        if room_s >= deal.duration_s:
            print(f"seed {deal.seed} is undecided, and is tried once more: {clean(doubt)}", file=sys.stderr)
            slower = self.dealer.slower(deal, _workloads_in_doubt(first))
            second = self._timed(slower, path.with_name(f"{path.name}-again"))
            if not self._was_cut_off(second):
                self.coverage.unjudged.append(f"the first try of seed {deal.seed}, which was undecided: {doubt}")
                return second, ""
            if not _has_recovered(second):
                return second, _why_cut_off(second)
        return first, f"undecided, with no time for a second try: {doubt}"

    def _timed(self, deal: Deal, path: Path) -> Attempt:
        began_s = self.spent_s()
        attempt = self.attempt(deal, path, self._left_s())
        if (overhead_s := self.spent_s() - began_s - deal.duration_s) > 0:
            self._overheads_s.append(overhead_s)
        return replace(attempt, varied=str(deal))

    def _was_cut_off(self, attempt: Attempt) -> bool:
        return isinstance(attempt.outcome, TimeoutError) and self._left_s() <= 0

    def _left_s(self) -> float:
        return self.budget_s - RESERVE_S - self.spent_s()

    def _longest_s(self) -> float:
        """Return the length of the longest run that leaves time for the usual checks, and for a slow recovery."""
        overhead_s = median(self._overheads_s or [FIRST_OVERHEAD_S])
        usual_s = OVERHEAD_MARGIN * overhead_s
        slow_recovery_s = START_FRACTION * overhead_s + self.recovery_s
        return math.floor(self._left_s() - max(usual_s, slow_recovery_s))


def _has_recovered(undecided: Attempt) -> bool:
    """Whether the cluster of an undecided run served requests again after its faults.

    If the run produced a ``Verdict``, the cluster has recovered, because a failure to recover would have been a
    violation and not an undecided result.
    """
    return isinstance(undecided.outcome, Verdict | TimeoutAfterRecovery)


def _why_cut_off(attempt: Attempt) -> str:
    if _has_recovered(attempt):
        return "the budget ended before its verdict"
    return "the budget ended before its verdict, and its cluster was not seen to recover"


def _doubt(attempt: Attempt) -> str:
    """Return why a run is undecided, or "" if it is not."""
    if isinstance(attempt.outcome, Verdict) and attempt.outcome.validity is Validity.UNKNOWN:
        check = next(check for check in attempt.outcome.checks if check.validity is Validity.UNKNOWN)
        return f"{check.name}: {check.sentence}"
    return str(attempt.outcome) if isinstance(attempt.outcome, Undecided) else ""


def _workloads_in_doubt(attempt: Attempt) -> list[str]:
    """Return the workloads whose workload-specific checks were undecided in this run.

    The list is empty if too few operations succeeded in the run as a whole, since no single workload is then to blame.
    """
    undecided = _undecided_checks(attempt)
    if checks.WORK in undecided:
        return []
    return [name for name, workload in WORKLOADS.items() if workload.check in undecided]


def _undecided_checks(attempt: Attempt) -> set[str]:
    """Return the names of the checks that leave a run undecided."""
    outcome = attempt.outcome
    made = outcome.checks if isinstance(outcome, Verdict) and outcome.validity is Validity.UNKNOWN else ()
    return {check.name for check in made if check.validity is Validity.UNKNOWN}


def _elapsed_s(attempt: Attempt) -> float:
    return float(attempt.outcome.statistics["elapsed_s"]) if isinstance(attempt.outcome, Verdict) else 0.0


def _fired(attempt: Attempt) -> list[str]:
    if not isinstance(attempt.outcome, Verdict) or _doubt(attempt):
        return []
    return [kind for kind, count in covered_by(attempt.outcome).faults.items() if count]


def _minutes(time_s: float) -> str:
    minutes, seconds = divmod(int(time_s), 60)
    return f"{minutes}:{seconds:02}"
