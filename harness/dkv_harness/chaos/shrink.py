"""``Shrinker`` searches for a smaller plan that still fails, for ``chaos --shrink``: delta debugging with real runs.

Real processes do not behave the same way each time, so every plan is run several times, and its result is "failed k of
n".

Invariants: the returned plan failed at least as often as every plan that was accepted before it. A run is started only
if it is expected to end within the time limit.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path

from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.faults.fault import milli
from dkv_harness.faults.plan import plan
from dkv_harness.faults.plan.plan import Pair
from dkv_harness.faults.plan.steps import Step

MARGIN_S = 1.5
"""When a plan is truncated at a violation, it is kept this much longer, since a rerun may fail a little later."""
SHORTEST_S = 0.2
WHOLE = 5
"""The original plan is run up to this many times ``reruns`` in order to reproduce its failure once.

It gets more runs than a smaller candidate, because shrinking cannot start without a reproduced failure.
"""
ROUNDS_MAX = 3
"""The maximum number of times that a fault's duration, or the number of clients, is halved."""
CONFIRMATIONS = 3
"""The number of extra runs that confirm the best plan.

Among many candidate plans, one may have failed in its few runs by mere chance.
"""
CONFIRMING_SHARE_MAX = 1 / 3
"""The maximum fraction of the time limit that is reserved for the CONFIRMATIONS extra runs of the best plan."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run. ``at_s`` is when the violation was seen, and ``run`` the directory of a failed run."""

    failed: bool
    at_s: float = 0.0
    run: Path | None = None


@dataclass
class Candidate:
    """A plan with the outcomes of all its runs. ``name`` describes how it differs from the plan it was made from."""

    name: str
    pair: Pair
    runs: int = 0
    failures: list[Outcome] = field(default_factory=list)
    is_confirmed: bool = False

    @property
    def rate(self) -> Fraction:
        return Fraction(len(self.failures), self.runs)

    @property
    def tally(self) -> str:
        return f"failed {len(self.failures)} of {self.runs}"


@dataclass
class Shrinker:
    """Shrinks a failing plan by truncating it, dropping and shortening faults, and dropping clients or steps.

    ``trial`` runs a plan once, and ``reruns`` is the number of runs per candidate. ``say`` prints a progress line.
    ``time_s`` is the time limit for all runs, by the clock ``now``. ``trial`` receives the remaining time, and returns
    None if that time ran out.
    """

    trial: Callable[[Pair, float], Outcome | None]
    reruns: int
    say: Callable[[str], None]
    time_s: float = math.inf
    now: Callable[[], float] = time.monotonic
    trials: int = field(default=0, init=False)
    kept: list[Candidate] = field(default_factory=list, init=False)
    """The plans accepted so far: the first that reproduced the failure, and then each smaller one that replaced it."""
    _end_s: float = field(default=math.inf, init=False)
    _overhead_s: float = field(default=0.0, init=False)
    """How much longer than its plan the last run took, for the start of the nodes and the final checks."""

    @property
    def best(self) -> Candidate | None:
        """The smallest of the plans that failed most often; None if no plan has failed."""
        return max(reversed(self.kept), key=lambda candidate: candidate.rate, default=None)

    def shrink(self, pair: Pair, violation_s: float = math.inf) -> Candidate | None:
        """Search, and return ``best``. ``violation_s`` is when the original run saw its violation."""
        self._end_s = self.now() + self.time_s
        if pair[0].episodes is not None:
            self._fewer_steps(pair)
            return self.best
        cut = None
        if (end_s := violation_s + MARGIN_S) < pair[0].duration_s:
            cut = Candidate(f"only {end_s:.1f} s", plan.until(pair, milli(end_s)))
        self._fail_again(pair, cut)
        if self.kept:
            self._until_violation()
            self._fewer_faults()
            self._shorter_faults()
            self._fewer_clients()
            self._until_violation()
            self._confirm()
        return self.best

    @property
    def _pair(self) -> Pair:
        return self.kept[-1].pair

    def _fewer_steps(self, pair: Pair) -> None:
        """Shrink a plan with episodes by dropping steps.

        Each episode begins with a healed cluster, so the last episode often fails on its own.
        """
        steps = _steps(pair)
        last = [step.number for step in steps if step.episode == steps[-1].episode]
        cut = Candidate(f"only episode {steps[-1].episode}", plan.with_steps(pair, last))
        self._fail_again(pair, cut if len(last) < len(steps) else None)
        if not self.kept:
            return

        def fails(numbers: Sequence[int]) -> bool:
            return bool(numbers) and self._try(f"steps {','.join(map(str, numbers))}", plan.with_steps(pair, numbers))

        minimize([step.number for step in _steps(self._pair)], fails)
        self._confirm()

    def _fail_again(self, pair: Pair, cut: Candidate | None) -> None:
        """Reproduce the failure, and choose the plan from which shrinking starts.

        ``cut`` is an optional shortened version of the plan. It is tried first, and is chosen if it fails in every run.
        Otherwise the whole plan is run too.
        """
        if cut is not None:
            while cut.runs < self.reruns and cut.runs == len(cut.failures) and self._run(cut):
                self.kept = [cut] if cut.failures else []
            if cut.failures and cut.rate == 1:
                return
        whole = Candidate("the whole plan", pair)
        shorter = self.kept
        while whole.runs < (self.reruns if self.kept else WHOLE * self.reruns) and self._run(whole):
            if whole.failures:
                self.kept = [whole, *(each for each in shorter if each.rate >= whole.rate)]

    def _needs_s(self, candidate: Candidate) -> float:
        return candidate.pair[0].duration_s + self._overhead_s

    def _run(self, candidate: Candidate, spare_s: float = 0.0) -> bool:
        """Run the candidate once, if at least ``spare_s`` of the time limit would remain. Return whether it was run."""
        began_s = self.now()
        if began_s + self._needs_s(candidate) + spare_s > self._end_s:
            return False
        if (outcome := self.trial(candidate.pair, self._end_s - began_s)) is None:
            return False
        load_s = min(candidate.pair[0].duration_s, outcome.at_s if outcome.failed else math.inf)
        self._overhead_s = max(0.0, self.now() - began_s - load_s)
        self.trials += 1
        candidate.runs += 1
        if outcome.failed:
            candidate.failures.append(outcome)
        self.say(f"{candidate.name}: {candidate.tally}")
        return True

    def _try(self, name: str, pair: Pair) -> bool:
        """Run a candidate plan, and keep it if it fails at least as often as the last plan kept.

        Returns whether it was kept. Its runs stop as soon as it can no longer reach that failure rate.
        """
        candidate = Candidate(name, pair)
        passes_max = self.reruns * (1 - self.kept[-1].rate)
        confirming_s = min(CONFIRMATIONS * self._needs_s(candidate), CONFIRMING_SHARE_MAX * self.time_s)
        while candidate.runs < self.reruns:
            if not self._run(candidate, confirming_s):
                return False
            if candidate.runs - len(candidate.failures) > passes_max:
                return False
        self.kept.append(candidate)
        return True

    def _confirm(self) -> None:
        """Run the best plan CONFIRMATIONS more times, as time allows.

        If another plan ranks best after these runs, confirm that plan in the same way.
        """
        while (best := self.best) and not best.is_confirmed and self.now() + self._needs_s(best) <= self._end_s:
            self.say(f"running the best plan up to {CONFIRMATIONS} times more to confirm that it fails ({best.name})")
            if not all(self._run(best) for _ in range(CONFIRMATIONS)):
                return
            best.is_confirmed = True

    def _until_violation(self) -> None:
        """Try a plan that ends soon after the latest violation that was seen.

        Anything after a violation cannot have caused it. The shorter plan still has to be run, because the violation
        may come later in a rerun, after the plan's new end.
        """
        end_s = milli(max(failure.at_s for failure in self.kept[-1].failures) + MARGIN_S)
        if end_s < self._pair[0].duration_s - SHORTEST_S:
            self._try(f"only {end_s:.1f} s", plan.until(self._pair, end_s))

    def _fewer_faults(self) -> None:
        pair = self._pair

        def fails(numbers: Sequence[int]) -> bool:
            return self._try(f"faults {','.join(map(str, numbers)) or 'none'}", plan.with_faults(pair, numbers))

        numbers = [fault.number for fault in pair[0].faults]
        if numbers and not fails([]):  # Try without faults first: if that fails, no search is needed.
            minimize(numbers, lambda fewer: bool(fewer) and fails(fewer))

    def _shorter_faults(self) -> None:
        for fault in self._pair[0].faults:
            half_s = fault.duration_s
            for _ in range(ROUNDS_MAX):
                half_s = milli(half_s / 2)
                shorter = plan.with_durations(self._pair, {fault.number: half_s})
                if half_s < SHORTEST_S or not self._try(f"fault {fault.number} for {half_s:g} s", shorter):
                    break

    def _fewer_clients(self) -> None:
        for _ in range(ROUNDS_MAX):
            clients = plan.clients_of(self._pair[1])
            half = clients[: len(clients) // 2]
            if not half or not self._try(f"{len(half)} of {len(clients)} clients", plan.with_clients(self._pair, half)):
                break


def _steps(pair: Pair) -> Sequence[Step]:
    episodes = pair[0].episodes
    return episodes.steps if episodes else ()
