"""``Shrinker`` looks for a smaller plan that still fails, for ``chaos --shrink``: delta debugging with real runs.

Real processes do not repeat themselves exactly, so each candidate is run up to ``reruns`` times, and counts as failing
if one run fails; what is said of the result is "failed k of n", never more.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.faults.fault import milli
from dkv_harness.plan import plan
from dkv_harness.plan.plan import Pair

MARGIN_S = 1.5
"""After the violation: a rerun may be a little later."""
SHORTEST_S = 0.2
WHOLE = 5
"""Times as many runs of the whole plan: if that does not fail again, nothing can be shrunk."""
ROUNDS_MAX = 3
"""Halvings of a fault's time, and of the number of clients."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Of one run. ``at_s``: when the violation was seen."""

    failed: bool
    at_s: float = 0.0


@dataclass
class Shrinker:
    """``trial`` runs a plan once; ``say`` tells a person; ``more``: whether there is time for another trial."""

    trial: Callable[[Pair], Outcome]
    reruns: int
    say: Callable[[str], None]
    more: Callable[[], bool] = lambda: True
    trials: int = field(default=0, init=False)
    last: Outcome = field(default=Outcome(False), init=False)
    """The last failing one."""
    stages: list[Pair] = field(default_factory=list, init=False)
    """The whole plan, and each smaller one that a step of the search ended with."""

    def shrink(self, pair: Pair) -> Pair | None:
        """The smallest found; None if even the whole plan did not fail again."""
        if not self._fails("the whole plan", pair, WHOLE * self.reruns):
            return None
        self.stages = [pair]
        steps = (self._fewer_faults, self._shorter_faults, self._fewer_clients)
        for step in (self._until_violation, *steps, self._until_violation):
            if (smaller := step(self.stages[-1])) != self.stages[-1]:
                self.stages.append(smaller)
        return self.stages[-1]

    def surest(self, times: int) -> tuple[Pair, int]:
        """The smallest of the stages that fail most often in so many runs, and how often it failed.

        A candidate was taken after one failure, which may have been luck. Larger ones are run until one always fails.
        """
        best, most = self.stages[-1], self.measure(self.stages[-1], times)
        for pair in reversed(self.stages[:-1]):
            if most < times and (failures := self.measure(pair, times, "a larger plan")) > most:
                best, most = pair, failures
        return best, most

    def measure(self, pair: Pair, times: int, what: str = "the smallest plan") -> int:
        """How often the plan fails, of so many runs."""
        failures = 0
        for number in range(1, times + 1):
            self.trials += 1
            failures += self.trial(pair).failed
            self.say(f"{what} failed {failures} of {number}")
        return failures

    def _fails(self, what: str, pair: Pair, reruns: int = 0) -> bool:
        """Whether one of at most ``reruns`` runs does; if the time is over, none is made."""
        reruns = reruns or self.reruns
        for number in range(1, reruns + 1):
            if not self.more():
                return False
            self.trials += 1
            outcome = self.trial(pair)
            if outcome.failed:
                self.last = outcome
                self.say(f"{what}: failed 1 of {number}")
                return True
            self.say(f"{what}: failed 0 of {number}")
        return False

    def _until_violation(self, pair: Pair) -> Pair:
        """What comes after the violation has no part in it; but a later violation of a rerun may be cut off."""
        end_s = milli(self.last.at_s + MARGIN_S)
        if end_s >= pair[0].duration_s:
            return pair
        shorter = plan.until(pair, end_s)
        return shorter if self._fails(f"only {end_s:.1f} s", shorter) else pair

    def _fewer_faults(self, pair: Pair) -> Pair:
        def fails(numbers: Sequence[int]) -> bool:
            return self._fails(f"faults {_listed(numbers)}", plan.with_faults(pair, numbers))

        numbers = [fault.number for fault in pair[0].faults]
        if not numbers or fails([]):  # Asked first, because one run then settles it.
            return plan.with_faults(pair, [])
        return plan.with_faults(pair, minimize(numbers, lambda fewer: bool(fewer) and fails(fewer)))

    def _shorter_faults(self, pair: Pair) -> Pair:
        for number in [fault.number for fault in pair[0].faults]:
            for _ in range(ROUNDS_MAX):
                lasts_s = next(fault.duration_s for fault in pair[0].faults if fault.number == number)
                half_s = milli(lasts_s / 2)
                shorter = plan.with_durations(pair, {number: half_s})
                if half_s < SHORTEST_S or not self._fails(f"fault {number} for {half_s:g} s", shorter):
                    break
                pair = shorter
        return pair

    def _fewer_clients(self, pair: Pair) -> Pair:
        for _ in range(ROUNDS_MAX):
            clients = plan.clients_of(pair[1])
            half = clients[: len(clients) // 2]
            if not half:
                break
            fewer = plan.with_clients(pair, half)
            if not self._fails(f"{len(half)} of {len(clients)} clients", fewer):
                break
            pair = fewer
        return pair


def _listed(numbers: Sequence[int]) -> str:
    return ",".join(map(str, numbers)) or "none"
