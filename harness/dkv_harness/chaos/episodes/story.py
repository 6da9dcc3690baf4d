"""``Story`` is the text log of what the episodes did, for the reports. It also keeps counts for the summary. No I/O."""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from dkv_harness.faults.plan.steps import NodeFault, Step
from dkv_harness.history.records import NodeSample
from dkv_harness.runtime.node_names import by_number

INDENT = " " * 21
LINES_MAX = 200
"""The most lines that a report shows, besides violations. The longest episodes on five nodes have about 100."""

ACTIONS = {
    NodeFault.ISOLATED: "isolated {}",
    NodeFault.CUT: "cut all links of {}",
    NodeFault.DEAF: "dropped all messages to {}",
    NodeFault.MUTE: "dropped all messages from {}",
    NodeFault.LATE: "isolated {}, slowed its clock and held its messages back",
    NodeFault.KILLED: "killed {}",
    NodeFault.PAUSED: "paused {}",
    NodeFault.HUNG_DISK: "made the disk of {} hang",
    NodeFault.FULL_DISK: "filled the disk of {}",
    NodeFault.FAILING_DISK: "made the disk of {} fail",
}
"""The report's phrase for each fault that the testbed injects into a node.

The phrases describe the testbed's action, so that a reader does not mistake it for a failure of the store.
"""


class States:
    """The latest state that each node has reported."""

    def __init__(self) -> None:
        self._answers: dict[str, NodeSample] = {}
        self._polled: dict[str, NodeSample] = {}

    @classmethod
    def at(cls, time_s: float, samples: Iterable[NodeSample]) -> States:
        """Return the nodes' states as of the first poll at or after ``time_s``.

        That poll is included because it may be the one that found a violation at ``time_s``.
        """
        states = cls()
        last_s: float | None = None
        for sample in samples:
            if last_s is not None and sample.time_s > last_s:
                break
            if sample.time_s >= time_s:
                last_s = sample.time_s
            states.feed(sample)
        return states

    def feed(self, sample: NodeSample) -> None:
        self._polled[sample.node] = sample
        if sample.role:
            self._answers[sample.node] = sample

    def rows(self) -> list[str]:
        """Return a row for each node of the last poll."""
        polled_s = max((sample.time_s for sample in self._polled.values()), default=0.0)
        nodes = [node for node, sample in self._polled.items() if sample.time_s == polled_s]
        return [self._row(node) for node in sorted(nodes, key=by_number)]

    def _row(self, node: str) -> str:
        polled = self._polled[node]
        silence = "not answering" if polled.process == "running" else polled.process
        if (its := self._answers.get(node)) is None:
            return f"{INDENT}{node:<4}{silence}"
        log = f"log ends at {max(its.last, its.commit):<5} committed {its.commit:<5}"
        row = f"{INDENT}{node:<4}{its.role:<10}term {its.term:<4}{log} voters {names(its.voters) or 'unknown'}"
        return row if its is polled else f"{row}  (its last answer; now {silence})"


class _Entry(NamedTuple):
    time_s: float
    lines: list[str]
    is_violation: bool = False


class Story:
    """The lines of all episodes, in the order of their times."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._entries: list[_Entry] = []
        self._episodes_s: list[float] = []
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
            self._episodes_s.append(self._clock())
            self._add([f"episode {step.episode}"])
        self._step = step
        self._label = f"step {step.number}"
        self.steps += 1

    def say(self, text: str) -> None:
        self._add([_line(self._clock(), self._label, text)])
        self._label = ""

    def skip(self, reason: str) -> None:
        self.skipped[reason] += 1
        self.say(f"not checked: {reason}")

    def show(self, states: States) -> None:
        self._add(states.rows())

    def note_violation(self, time_s: float, sentence: str, states: States) -> None:
        """Insert a violation into the report at the time ``time_s``, which may be long past."""
        entry = _Entry(time_s, [_line(time_s, "", f"VIOLATION: {sentence}"), *states.rows()], is_violation=True)
        insort(self._entries, entry, key=lambda each: each.time_s)

    def text(self) -> str:
        return "".join(f"{line}\n" for entry in self._entries for line in entry.lines)

    def lines_since(self, time_s: float) -> list[str]:
        """Return up to LINES_MAX lines of the episodes' log, starting with the episode that was running at ``time_s``.

        Lines about violations are always included, even if they are earlier or beyond LINES_MAX.
        """
        first_s = max((began_s for began_s in self._episodes_s if began_s <= time_s), default=0.0)
        lines: list[str] = []
        for entry in self._entries:
            if entry.is_violation or (entry.time_s >= first_s and len(lines) < LINES_MAX):
                lines += entry.lines
            elif entry.time_s >= first_s and lines[-1] != "…":
                lines.append("…")
        return lines

    def _add(self, lines: list[str]) -> None:
        self._entries.append(_Entry(self._clock(), lines))


def _line(time_s: float, label: str, text: str) -> str:
    return f"{time_s:7.2f} s {label:>8} {text}"


def names(nodes: Collection[str]) -> str:
    return ", ".join(sorted(nodes, key=by_number))


def actions(faults: Mapping[str, NodeFault], begun: Collection[str]) -> list[str]:
    """Return a phrase for the report about each node's fault.

    The faults of the nodes in ``begun`` are described as just injected, and the others as continuing.
    """
    new = [ACTIONS[faults[node]].format(node) for node in begun]
    return new + [f"{node} {fault}, as before" for node, fault in faults.items() if node not in begun]
