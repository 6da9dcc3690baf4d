"""The answer: what a reader wants to know first, in the words that page, text and JUnit share."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import DISK_MODEL, Assumption, Check, Validity
from dkv_harness.report import statistics
from dkv_harness.report.operations import answered, mismatched
from dkv_harness.report.recording import Recording, by_number
from dkv_harness.report.statistics import Band

WORDS = {Validity.VALID: "Valid", Validity.INVALID: "Violation", Validity.UNKNOWN: "Unknown"}
TOLD_ABOVE = frozenset({"ok", "fail", "info", "operations_per_s", "succeeded_per_s", "latency_ms", "faults"})


@dataclass(frozen=True, slots=True)
class Figure:
    """One number with its unit, what it counts, and a word more."""

    value: str
    label: str
    note: str = ""


def facts(recording: Recording) -> tuple[tuple[str, str], ...]:
    """The run: what it was of, in pairs of name and value."""
    manifest, header = recording.manifest, recording.header
    nodes = manifest.get("nodes") or recording.nodes
    told: list[tuple[str, Any]] = [
        ("history", manifest.get("history")),
        ("system", manifest.get("system") or header.system),
        ("workload", header.workload),
        ("nodes", (len(nodes) if isinstance(nodes, list | tuple) else nodes) or None),
        ("seed", manifest.get("seed", header.seed)),
        ("network", manifest.get("network")),
        ("security", " and ".join(word for word in ("TLS", "tokens") if manifest.get(word.lower()))),
        ("backups", manifest.get("backups") or None),
        *((DISK_MODEL, each.sentence) for each in recording.verdict.assumptions if each.name == DISK_MODEL),
        ("time", f"{recording.duration_s:.1f} s"),
    ]
    return tuple((name, str(value)) for name, value in told if value not in (None, ""))


def command(recording: Recording) -> str:
    """What was typed, if the manifest tells."""
    told = recording.manifest.get("command", "")
    return shlex.join(map(str, told)) if isinstance(told, list) else str(told)


def replay(recording: Recording) -> str:
    """What to type to do the same again, or to judge the same history."""
    if "history" in recording.manifest:
        return f"dkv-harness check {shlex.quote(recording.directory)}"
    again = str(recording.manifest.get("again") or "")
    return again or f"dkv-harness chaos --replay {shlex.quote(recording.directory)}"


def broken(recording: Recording) -> tuple[Assumption, ...]:
    """Assumptions that did not hold."""
    return tuple(assumption for assumption in recording.verdict.assumptions if not assumption.held)


def headline(recording: Recording) -> str:
    """The verdict's sentence. If it ends with the assumptions that did not hold, without them: they stand below it."""
    sentence = recording.verdict.sentence
    for assumption in broken(recording)[:1]:
        sentence = sentence.partition(f" ({assumption.name}: {assumption.sentence}")[0]
    return sentence


def violation(recording: Recording) -> tuple[Check, float] | None:
    """The first violated check that tells its time, with that time. If none does, as after a crash, it is the first
    violated check and the time at which the run noticed, or else the run's end."""
    violated = [check for check in recording.verdict.checks if check.validity is Validity.INVALID]
    for check in violated:
        if check.time_s is not None:
            return check, check.time_s
        if (last := culprit(check, story(check))) is not None and last.return_s is not None:
            return check, last.return_s
    seen_s = recording.verdict.statistics.get("violation_seen_s")
    return (violated[0], seen_s if isinstance(seen_s, int | float) else recording.duration_s) if violated else None


def moment_s(recording: Recording) -> float:
    """The moment whose surroundings the reports show: the violation, or else the run's end."""
    return found[1] if (found := violation(recording)) else recording.duration_s


def where(band: Band) -> str:
    """A fault's nodes and links: ``n1``, ``n1 ↔ n2 n3``, ``n3; n1 → n2``. Nodes are left out if the links name them."""
    both = {(source, target) for source, target in band.links if (target, source) in band.links}
    named = {node for link in band.links for node in link}
    parts = [others] if (others := " ".join(node for node in band.nodes if node not in named)) else []
    if len(named) > 2 and len(both) == len(named) * (len(named) - 1):
        return "; ".join([*parts, f"all links among {' '.join(sorted(named, key=by_number))}"])
    order = [*band.nodes, *sorted(named, key=by_number)]
    both = {(source, target) for source, target in both if order.index(source) < order.index(target)}
    for arrow, links in (("↔", both), ("→", {link for link in band.links if link[::-1] not in band.links})):
        sources: dict[str, list[str]] = {}
        for node in sorted({source for source, _ in links}, key=by_number):
            targets = sorted((target for source, target in links if source == node), key=by_number)
            sources.setdefault(" ".join(targets), []).append(node)
        parts += [f"{' '.join(nodes)} {arrow} {targets}" for targets, nodes in sources.items()]
    return "; ".join(parts)


def figures(recording: Recording) -> tuple[Figure, ...]:
    """The counts that stand on top."""
    operations, end_s = recording.operations, recording.duration_s
    count = Counter(operation.type for operation in operations)
    mismatches = sum(map(mismatched, operations))
    latency = statistics.latency(operations)
    available = statistics.availability(operations)
    silence = f"longest silence {milliseconds(statistics.longest_silence(operations, end_s).length_s)}"
    found = [
        Figure(f"{count[EventType.OK]:,}", "ok"),
        Figure(f"{count[EventType.FAIL]:,}", "failed", f"{mismatches:,} cas mismatches" if mismatches else ""),
        Figure(f"{count[EventType.INFO]:,}", "unknown"),
        _throughput(recording, count[EventType.OK]),
        Figure(milliseconds(latency.p50_s) if latency else "–", "p50"),
        Figure(milliseconds(latency.p99_s) if latency else "–", "p99"),
        Figure(f"{len(recording.faults)}", "faults", _fired(recording)),
        Figure("–" if available is None else _percent(available), "answered", silence if operations else ""),
    ]
    if recording.samples:
        gaps = statistics.leaderless(recording.samples, end_s)
        longest = max((gap.length_s for gap in gaps), default=0.0)
        note = f"{len(gaps)} gaps, longest {milliseconds(longest)}" if len(gaps) > 1 else ""
        found.append(Figure(milliseconds(sum(gap.length_s for gap in gaps)), "without a leader", note))
    return tuple(found)


def _throughput(recording: Recording, ok: int) -> Figure:
    """A run's own rate if it has judged one, so that its assumption and this figure are one number."""
    told, end_s = recording.verdict.statistics.get("succeeded_per_s"), recording.duration_s
    if isinstance(told, int | float):
        return Figure(f"{told:,.0f}/s", "throughput", "planned operations only")
    return Figure(f"{ok / end_s:,.0f}/s" if end_s else "–", "throughput")


def _fired(recording: Recording) -> str:
    """A fault is undecided if the run stopped before its probe, or if the probe could not tell."""
    words = {True: "fired", False: "did not", None: "undecided"}
    counts = {word: sum(band.fired is fired for band in recording.faults) for fired, word in words.items()}
    if counts["fired"] == len(recording.faults) > 0:
        return "all fired"
    told = (f"{count} {word}" for word, count in counts.items() if count or (word == "fired" and counts["did not"]))
    return ", ".join(told)


def particulars(recording: Recording) -> dict[str, Any]:
    """The verdict's statistics without those that the figures and tables tell."""
    return {name: told for name, told in recording.verdict.statistics.items() if name not in TOLD_ABOVE}


def _percent(share: float) -> str:
    """Never 100 % unless it is all."""
    return "100 %" if share == 1 else f"{min(share * 100, 99.99):.2f} %"


def milliseconds(time_s: float) -> str:
    """A duration with three digits at most before its unit changes."""
    if time_s == 0:
        return "0 ms"
    if time_s >= 10:
        return f"{time_s:.1f} s"
    if time_s >= 1:
        return f"{time_s:.2f} s"
    return f"{time_s * 1000:.{0 if time_s >= 0.1 else 1 if time_s >= 0.01 else 2}f} ms"


def story(check: Check) -> tuple[Operation, ...]:
    """The minimal sub-history of a check, in the order of its beginnings; empty if it tells none that can be read.

    A report that failed over how a check tells its evidence would keep the verdict itself from the reader.
    """
    try:
        return tuple(sorted(map(_operation, check.operations), key=lambda operation: operation.invoke_s))
    except (KeyError, TypeError, ValueError):
        return ()


def _operation(told: Mapping[str, Any]) -> Operation:
    """Undoes ``Operation.as_dict``."""
    return Operation(**{**told, "type": EventType(told["type"])}, invoked=0)


def culprit(check: Check, operations: Sequence[Operation]) -> Operation | None:
    """The operation whose answer nothing can explain: the one that ended as the check says, else the last answer."""
    answers = [operation for operation in operations if answered(operation) and operation.return_s is not None]
    if not answers:
        return None
    if check.time_s is None:
        return max(answers, key=lambda operation: operation.return_s or 0.0)
    time_s = check.time_s
    return min(answers, key=lambda operation: abs((operation.return_s or 0.0) - time_s))
