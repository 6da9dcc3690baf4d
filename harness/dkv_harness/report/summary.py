"""The summary of a run (verdict, facts and key figures), in the wording that page, text and JUnit reports share."""

import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dkv.notation import counted
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import DISK_MODEL, Assumption, Check, Validity, Verdict
from dkv_harness.report import fields, statistics
from dkv_harness.report.operations import answered, mismatched
from dkv_harness.report.recording import Recording
from dkv_harness.report.statistics import Band
from dkv_harness.runtime import node_names
from dkv_harness.runtime.conditions_text import conditions_in
from dkv_harness.runtime.terminal import duration

WORDS = {Validity.VALID: "Valid", Validity.INVALID: "Violation", Validity.UNKNOWN: "Unknown"}
RERUNS = 10
"""The number of reruns that the report suggests for reproducing a violation.

Ten reruns have a 94 % chance of reproducing a violation that occurs in one run out of four.
"""
STEPS = "last_steps"
"""A key in a verdict's statistics. Its value lists, as lines of text, the steps of the run's last fault episode."""
PROGRAMS = "programs"
"""A key in a verdict's statistics. Its value has the counts of the trials of each program of ``replies``."""
TOLD_ABOVE = frozenset(
    {"ok", "fail", "info", "operations_per_s", "succeeded_per_s", "latency_ms", "faults", STEPS, PROGRAMS}
)


@dataclass(frozen=True, slots=True)
class Figure:
    """One key figure: the value with its unit, a label, and an optional note."""

    value: str
    label: str
    note: str = ""


def facts(recording: Recording) -> tuple[tuple[str, str], ...]:
    """Describe the run (system, workload, seed and so on) as pairs of name and value."""
    manifest = recording.manifest
    header = recording.header
    nodes = manifest.get("nodes") or recording.nodes
    pairs: list[tuple[str, Any]] = [
        ("history", manifest.get("history")),
        ("system", manifest.get("system") or header.system),
        ("workload", _workloads(recording)),
        ("nodes", (len(nodes) if isinstance(nodes, list | tuple) else nodes) or None),
        ("seed", manifest.get("seed", header.seed)),
        ("network", manifest.get("network")),
        ("security", " and ".join(word for word in ("TLS", "tokens") if manifest.get(word.lower()))),
        ("conditions", conditions_in(manifest)),
        ("backups planned", manifest.get("backups") or None),
        *((DISK_MODEL, each.sentence) for each in recording.verdict.assumptions if each.name == DISK_MODEL),
        ("time", f"{recording.duration_s:.1f} s"),
    ]
    return tuple((name, str(value)) for name, value in pairs if value not in (None, ""))


def _workloads(recording: Recording) -> str:
    """Name the workloads of a chaos run. A history's header names only the model that judges it."""
    covered = recording.verdict.statistics.get("covered")
    names = covered.get("workloads") if isinstance(covered, Mapping) else None
    return ", ".join(names) if isinstance(names, Mapping) and names else recording.header.workload


def programs(verdict: Verdict) -> list[tuple[str, ...]]:
    """Return the table of the programs of ``replies``, beginning with its head. Any other run has no rows."""
    rows: list[tuple[str, ...]] = [
        (name, "{tried} of {planned}".format_map(counts), str(counts["conclusive"]), str(counts["cancelled"]))
        for name, counts in verdict.statistics.get(PROGRAMS, {}).items()
    ]
    return [("program", "trials tried", "conclusive", "cancelled"), *rows] if rows else []


def command(recording: Recording) -> str:
    """Return the command line that started the run, or "" if the manifest lacks it."""
    command = recording.manifest.get("command", "")
    return shlex.join(map(str, command)) if isinstance(command, list) else str(command)


def replay(recording: Recording) -> str:
    """Return the command that repeats the run, or that checks the same history again."""
    if "history" in recording.manifest:
        return f"dkv-harness check {shlex.quote(recording.directory)}"
    again = str(recording.manifest.get("again") or "")
    return again or replay_command(recording.directory, is_violation=recording.verdict.validity is Validity.INVALID)


def replay_command(directory: str, *, is_violation: bool) -> str:
    """Return the shell command that replays a chaos run.

    If the run found a violation, the command repeats the run up to RERUNS times, until it fails again.
    """
    command = f"dkv-harness chaos --replay {shlex.quote(directory)}"
    return f"{command} --reruns {RERUNS}" if is_violation else command


def steps(verdict: Verdict) -> list[str]:
    """Return the steps of the fault episode that led to the run's violation, or an empty list if there are none."""
    lines = verdict.statistics.get(STEPS)
    return [*map(str, lines)] if verdict.validity is Validity.INVALID and isinstance(lines, list) else []


def broken(recording: Recording) -> tuple[Assumption, ...]:
    """Return the run's assumptions, such as that every fault had an effect, that did not hold."""
    return tuple(assumption for assumption in recording.verdict.assumptions if not assumption.held)


def headline(recording: Recording) -> str:
    """Return the verdict's sentence without the broken assumptions at its end, which the reports list separately."""
    sentence = recording.verdict.sentence
    for assumption in broken(recording)[:1]:
        sentence = sentence.partition(f" ({assumption.name}: {assumption.sentence}")[0]
    return sentence


def violation(recording: Recording) -> tuple[Check, float] | None:
    """Return the run's main violation as (check, time), or None if no check was violated.

    It is the first violated check that has a time. Some checks, such as that for a crash, have no time. If all violated
    checks are of that kind, the first is returned with the time at which the run noticed it, or else with the run's
    end.
    """
    violated = [check for check in recording.verdict.checks if check.validity is Validity.INVALID]
    for check in violated:
        if check.time_s is not None:
            return check, check.time_s
        if (last := culprit(check, story(check))) is not None and last.return_s is not None:
            return check, last.return_s
    seen_s = recording.verdict.statistics.get("violation_seen_s")
    return (violated[0], seen_s if isinstance(seen_s, int | float) else recording.duration_s) if violated else None


def moment_s(recording: Recording) -> float:
    """Return the moment around which the reports show logs and faults: the violation, or else the run's end."""
    return found[1] if (found := violation(recording)) else recording.duration_s


def where(band: Band) -> str:
    """Format a fault's nodes and links: ``n1``, ``n1 ↔ n2 n3``, ``n3; n1 → n2``. A node in a link is not repeated."""
    linked = {node for link in band.links for node in link}
    others = node_names.listed(node for node in band.nodes if node not in linked)
    return "; ".join(filter(None, [others, *node_names.sides(band.links, "↔", "→", band.nodes)]))


def figures(recording: Recording) -> tuple[Figure, ...]:
    """Return the key figures at the top of a report."""
    operations = recording.operations
    end_s = recording.duration_s
    count = Counter(operation.type for operation in operations)
    mismatches = sum(map(mismatched, operations))
    mismatch_note = counted(mismatches, "cas mismatch", "cas mismatches") if mismatches else ""
    latency = statistics.latency(operations)
    available = statistics.availability(operations)
    silence = f"up to {duration(statistics.longest_silence(operations, end_s).length_s)} without any answer"
    found = [
        Figure(f"{count[EventType.OK]:,}", "ok"),
        Figure(f"{count[EventType.FAIL]:,}", "failed", mismatch_note),
        Figure(f"{count[EventType.INFO]:,}", "unknown"),
        _throughput(recording, count[EventType.OK]),
        Figure(duration(latency.p50_s) if latency else "–", "p50"),
        Figure(duration(latency.p99_s) if latency else "–", "p99"),
        Figure(f"{len(recording.faults)}", "faults", _fired(recording)),
        Figure("–" if available is None else _percent(available), "answered", silence if operations else ""),
    ]
    if recording.samples:
        gaps = statistics.leaderless(recording.samples, end_s)
        longest = max((gap.length_s for gap in gaps), default=0.0)
        note = f"{len(gaps)} gaps, longest {duration(longest)}" if len(gaps) > 1 else ""
        if not gaps and recording.faults and any(sample.role == "leader" for sample in recording.samples):
            note = "every poll found a leader, but it may have been cut off"
        found.append(Figure(duration(sum(gap.length_s for gap in gaps)), "without a leader", note))
    return tuple(found)


def _throughput(recording: Recording, ok: int) -> Figure:
    """Return the throughput figure.

    It is taken from the verdict if possible, so that it agrees with the verdict's assumption "minimum rate".
    """
    succeeded_per_s = recording.verdict.statistics.get("succeeded_per_s")
    end_s = recording.duration_s
    if isinstance(succeeded_per_s, int | float):
        return Figure(f"{succeeded_per_s:,.0f}/s", "throughput", "planned operations only")
    return Figure(f"{ok / end_s:,.0f}/s" if end_s else "–", "throughput")


def _fired(recording: Recording) -> str:
    """Return a text that counts the faults that took effect ("fired"), that did not, and that are undecided.

    A probe checks the effect of each fault. A fault is undecided if the probe could not tell, or if the run stopped
    before the probe.
    """
    words = {True: "fired", False: "did not", None: "undecided"}
    counts = {word: sum(band.fired is fired for band in recording.faults) for fired, word in words.items()}
    if counts["fired"] == len(recording.faults) > 0:
        return "all fired"
    parts = (f"{count} {word}" for word, count in counts.items() if count or (word == "fired" and counts["did not"]))
    return ", ".join(parts)


def particulars(recording: Recording) -> dict[str, Any]:
    """Return the verdict's statistics, except those that the figures and tables already show."""
    return {name: value for name, value in recording.verdict.statistics.items() if name not in TOLD_ABOVE}


def set_up(recording: Recording) -> list[tuple[str, str]]:
    """Return the rows of the report's last table, which describes the run's set-up.

    It omits the fields that the top of the page already shows, and the options that were switched off.
    """
    given = {**recording.manifest, **particulars(recording), "command": command(recording)}
    given["planned operations"] = given.pop("late", None)
    above = {*dict(facts(recording)), "again", "backups", "operations", "elapsed_s", "clients"}
    return fields.rows({name: value for name, value in given.items() if name not in above and value is not False})


def _percent(share: float) -> str:
    """Format a share as a percentage, never rounding up to 100 %."""
    return "100 %" if share == 1 else f"{min(share * 100, 99.99):.2f} %"


def story(check: Check) -> tuple[Operation, ...]:
    """Return the minimal sub-history that shows a check's violation, ordered by start time.

    It is empty if the check has none or it is malformed. Malformed evidence must not make the report fail, because the
    reader would then not see the verdict either.
    """
    try:
        return tuple(sorted(map(_operation, check.operations), key=lambda operation: operation.invoke_s))
    except KeyError, TypeError, ValueError:
        return ()


def _operation(fields: Mapping[str, Any]) -> Operation:
    """Build an ``Operation`` from the result of ``Operation.as_dict``."""
    return Operation(**{**fields, "type": EventType(fields["type"])}, invoked=0)


def culprit(check: Check, operations: Sequence[Operation]) -> Operation | None:
    """Return the operation whose answer cannot be explained.

    That is the answered operation that ended nearest to the check's time, or the last one if the check has no time.
    """
    answers = [operation for operation in operations if answered(operation) and operation.return_s is not None]
    if not answers:
        return None
    if check.time_s is None:
        return max(answers, key=lambda operation: operation.return_s or 0.0)
    time_s = check.time_s
    return min(answers, key=lambda operation: abs((operation.return_s or 0.0) - time_s))
