"""What a score has found so far, and its table. No I/O."""

from collections import Counter

import msgspec
from dkv_harness.chaos.triage import Result

from tests.zoo.mutants import SETS

NOBODY = "nobody"
"""Is blamed for a violation that no mutant explains."""

LEGEND = """\
The runs carried all mutants at once. After a violation its mutant was switched off and the plan was repeated, which
gave the others a further try that the budget does not count. A mutant is identified in one of three ways:

- `key`: no other mutant had acted on the key of the violation.
- `replay`: the plan failed again with this mutant alone.
- `named`: whoever ran the score named it from the violation.
"""


class Spent(msgspec.Struct):
    """A run without a violation, and the mutants that acted in it."""

    result: Result
    time_s: float
    acted: list[str]


class Violation(msgspec.Struct):
    """A failed run that ended ``at_s`` into the budget. The mutants in ``replayed`` have repeated its plan alone."""

    folder: str
    seed: int
    at_s: int
    replayed: list[str] = []


class Finding(msgspec.Struct):
    """A mutant that was found. ``LEGEND`` explains ``how``."""

    mutant: str
    violation: Violation
    check: str
    how: str


class Sheet(msgspec.Struct):
    """The state of a score. ``runs`` are by seed, and ``open`` is a violation whose mutant is not known yet."""

    set_name: str
    seed: int
    budget_s: float
    version: str
    runs: dict[int, Spent] = {}
    findings: list[Finding] = []
    open: Violation | None = None
    is_spent: bool = False
    wall_s: float = 0.0

    @property
    def left(self) -> list[str]:
        found = {finding.mutant for finding in self.findings}
        return [name for name in SETS[self.set_name] if name not in found]

    @property
    def is_complete(self) -> bool:
        return self.is_spent or not self.left

    @property
    def spent_s(self) -> float:
        return sum(run.time_s for run in self.runs.values())

    @property
    def unnoticed(self) -> Counter[str]:
        """In how many valid runs each mutant has acted."""
        return Counter(name for run in self.runs.values() if run.result is Result.VALID for name in run.acted)

    def summary(self) -> str:
        total = len(SETS[self.set_name])
        command = f"chaos --budget {self.budget_s:g}s --seed {self.seed}"
        ending = "." if self.is_complete else " so far. The score is not complete."
        return f"`{command}` found {total - len(self.left)} of {total} mutants{ending}"

    def document(self) -> str:
        valid = sum(run.result is Result.VALID for run in self.runs.values())
        unnoticed = self.unnoticed
        lines = [
            f"# The score of the set `{self.set_name}`",
            "",
            self.summary(),
            f"Of {len(self.runs)} runs without a violation, {valid} were valid. They took {self.spent_s:.0f} s, "
            f"and the whole score {self.wall_s:.0f} s, at commit {self.version}.",
            "",
            "| mutant | found by | seconds into the budget | identified by | valid runs in which it acted |",
            "|---|---|--:|---|--:|",
        ]
        for each in self.findings:
            cells = (each.mutant, each.check, each.violation.at_s, each.how, unnoticed[each.mutant])
            lines.append(f"| {' | '.join(map(str, cells))} |")
        lines += [f"| {name} | **not found** | | | {unnoticed[name]} |" for name in self.left]
        return "\n".join([*lines, "", LEGEND])
