"""``Shrinker`` searches for a smaller plan that still fails, for ``chaos --shrink``: delta debugging with real runs.

Real processes do not repeat themselves exactly, so every plan is run several times, and its result is "failed k of n".
Invariant: the plan that is returned failed at least as often as each plan that was kept before it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path

from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.faults.fault import milli
from dkv_harness.plan import plan
from dkv_harness.plan.plan import Pair

MARGIN_S = 1.5
"""How long a truncated plan continues after the violation, which may come a little later in a rerun."""
SHORTEST_S = 0.2
WHOLE = 5
"""Until its first failure, the original plan may be run up to WHOLE times ``reruns``. It gets more runs than a
candidate, because nothing can be shrunk unless it fails again.
"""
ROUNDS_MAX = 3
"""The most times that a fault's duration, or the number of clients, is halved."""
CONFIRMATIONS = 3
"""The number of extra runs of the best plan. Among many candidates, one may have failed its few runs by mere chance."""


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
    """Shrinks a failing plan by truncating it, dropping and shortening faults, and dropping clients.

    ``trial`` runs a plan once, and ``reruns`` is the number of runs per candidate. ``say`` prints a progress line.
    ``more`` returns whether there is time for another trial.
    """

    trial: Callable[[Pair], Outcome]
    reruns: int
    say: Callable[[str], None]
    more: Callable[[], bool] = lambda: True
    trials: int = field(default=0, init=False)
    kept: list[Candidate] = field(default_factory=list, init=False)
    """The whole plan, followed by each smaller one that replaced it."""

    @property
    def best(self) -> Candidate | None:
        """The smallest of the plans that failed most often; None if even the whole plan has not failed."""
        return max(reversed(self.kept), key=lambda candidate: candidate.rate, default=None)

    def shrink(self, pair: Pair) -> Candidate | None:
        """Search, and return ``best``."""
        whole = Candidate("the whole plan", pair)
        while whole.runs < (self.reruns if whole.failures else WHOLE * self.reruns) and self.more():
            self._run(whole)
            self.kept = [whole] if whole.failures else []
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

    def _run(self, candidate: Candidate) -> None:
        outcome = self.trial(candidate.pair)
        self.trials += 1
        candidate.runs += 1
        if outcome.failed:
            candidate.failures.append(outcome)
        self.say(f"{candidate.name}: {candidate.tally}")

    def _try(self, name: str, pair: Pair) -> bool:
        """Run a candidate, and keep it if it fails at least as often as the last plan kept.

        Returns whether it was kept. Its runs stop as soon as it can no longer reach that rate.
        """
        candidate, passes_max = Candidate(name, pair), self.reruns * (1 - self.kept[-1].rate)
        while candidate.runs < self.reruns:
            if not self.more():
                return False
            self._run(candidate)
            if candidate.runs - len(candidate.failures) > passes_max:
                return False
        self.kept.append(candidate)
        return True

    def _confirm(self) -> None:
        """Run the best plan CONFIRMATIONS more times. If another plan then ranks best, confirm that one too, and so on.

        The first plan is confirmed even if the time is up; the others are not.
        """
        while (best := self.best) and not best.is_confirmed:
            self.say(f"running the best plan {CONFIRMATIONS} times more ({best.name})")
            for _ in range(CONFIRMATIONS):
                self._run(best)
            best.is_confirmed = True
            if not self.more():
                return

    def _until_violation(self) -> None:
        """Try to end the plan soon after the latest violation seen.

        What follows a violation cannot have caused it. The shorter plan must still be tried, because in a rerun the
        violation may come later, after the new end.
        """
        end_s = milli(max(failure.at_s for failure in self.kept[-1].failures) + MARGIN_S)
        if end_s < self._pair[0].duration_s:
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
