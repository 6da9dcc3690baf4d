"""``Story`` tells what the episodes did, in the words of the reports, and counts it for the summary. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping

from dkv_harness.faults.plan.steps import Step
from dkv_harness.runtime.node_names import by_number
from dkv_harness.survey.status import NodeStatus

INDENT = " " * 19
LINES_MAX = 200
"""The most lines that a report shows. The longest episodes on five nodes have about 100."""


class Story:
    """The lines of each episode. ``write`` gets each line as it is told."""

    def __init__(self, clock: Callable[[], float], write: Callable[[str], object]) -> None:
        self._clock = clock
        self._write = write
        self._episodes: list[tuple[float, list[str]]] = []
        self._step: Step | None = None
        self._label = ""
        self.steps = 0
        self.checks = 0
        self.safe_changes = 0
        self.interrupted = Counter[str]()
        self.missed = Counter[str]()
        self.skipped = Counter[str]()
        """The checks that were not made, by their reason."""

    def begin(self, step: Step) -> None:
        if self._step is None or self._step.episode != step.episode:
            self._episodes.append((self._clock(), []))
            self._add(f"episode {step.episode}")
        self._step = step
        self._label = f"step {step.number}"
        self.steps += 1

    def say(self, text: str) -> None:
        self._add(f"{self._clock():7.2f} s {self._label:>8} {text}")
        self._label = ""

    def skip(self, reason: str) -> None:
        self.skipped[reason] += 1
        self.say(f"not checked: {reason}")

    def show(self, known: Mapping[str, NodeStatus], answering: Collection[str]) -> None:
        """Add a row for each node, with its latest status."""
        for node in sorted(known, key=by_number):
            status = known[node]
            log = f"log ends at {status.last_index:<5} committed {status.commit_index:<5}"
            row = f"{node:<4}{status.role:<10}term {status.term:<4}{log} voters {names(status.voters) or 'unknown'}"
            self._add(f"{INDENT}  {row}{'' if node in answering else '  (when it last answered)'}")

    def lines_since(self, time_s: float) -> list[str]:
        """Return the episode that ran at this time, and all later ones."""
        first = max((place for place, (began_s, _) in enumerate(self._episodes) if began_s <= time_s), default=0)
        return [line for _, lines in self._episodes[first:] for line in lines][:LINES_MAX]

    def _add(self, line: str) -> None:
        self._episodes[-1][1].append(line)
        self._write(f"{line}\n")


def names(nodes: Collection[str]) -> str:
    return ", ".join(sorted(nodes, key=by_number))
