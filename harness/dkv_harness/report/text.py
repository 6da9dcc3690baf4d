"""report.txt: the same answer for a terminal or a CI system's log, 120 columns wide where the content lets it."""

from __future__ import annotations

import json
import math
import re
import textwrap
import xml.etree.ElementTree as ElementTree
from collections.abc import Iterable, Sequence

from dkv_harness.history.operations import Operation
from dkv_harness.history.records import LOG, LOG_LOOK_S, Check, Validity
from dkv_harness.report import statistics, summary
from dkv_harness.report.operations import describe
from dkv_harness.report.recording import Recording
from dkv_harness.report.statistics import Band
from dkv_harness.report.summary import milliseconds
from dkv_harness.terminal import clean, table

COLUMNS = 120
FIRED = {True: "seen to work", False: "DID NOT FIRE", None: "cannot be seen"}
NEVER = "never"
LAST_FAULTS, LAST_LINES = 3, 8
"""Before a violation: of the run, and of each node's log. A CI system shows about a screen of a failure."""


def render(recording: Recording) -> str:
    """Sections with a heading each; those with nothing in them are left out."""
    verdict = recording.verdict
    head = [summary.WORDS[verdict.validity].upper(), *_wrapped(summary.headline(recording))]
    sections = [
        ("", head),
        ("run", table(summary.facts(recording))),
        ("again", _again(recording)),
        ("counts", table([(figure.label, figure.value, figure.note) for figure in summary.figures(recording)])),
        (
            "assumptions that did not hold",
            [line for a in summary.broken(recording) for line in _wrapped(f"{a.name}: {a.sentence}")],
        ),
        *((f"sub-history of {check.name}", story(check)) for check in verdict.checks),
        ("before the violation", before_violation(recording)),
        (
            "checks",
            table([(c.name, "not run" if c.why_not_run else str(c.validity), c.sentence) for c in verdict.checks]),
        ),
        ("details", [clean(f"{c.name}: {json.dumps(c.detail)}") for c in verdict.checks if c.detail]),
        ("faults", faults(recording)),
        ("latency", _latency(recording)),
    ]
    return "\n".join(_section(heading, lines) for heading, lines in sections if lines)


def _section(heading: str, lines: Iterable[str]) -> str:
    if not heading:
        return "\n".join([*lines, ""])
    return "\n".join([clean(heading).upper(), *(f"  {line}" for line in lines), ""])


def _wrapped(sentence: str) -> list[str]:
    return textwrap.wrap(clean(sentence), COLUMNS - 2)


def _again(recording: Recording) -> list[str]:
    typed = summary.command(recording)
    return [clean(summary.replay(recording))] + ([f"it was: {clean(typed)}"] if typed else [])


def story(check: Check) -> list[str]:
    """A row an operation, and a bar that shows which overlap; times from the first beginning."""
    operations = summary.story(check)
    if not operations:
        return []
    zero_s = operations[0].invoke_s
    culprit = summary.culprit(check, operations)
    bars = overlap(operations)
    rows = [("", "process", "node", "operation", "began", "ended", "")]
    rows += [
        (
            ">" if operation is culprit else " ",
            str(operation.process),
            operation.node or "–",
            describe(operation),
            f"+{milliseconds(operation.invoke_s - zero_s)}",
            f"+{milliseconds(operation.return_s - zero_s)}" if operation.return_s is not None else NEVER,
            bar + ("" if operation.type == "ok" else f"  {operation.type} {operation.error or ''}"),
        )
        for operation, bar in zip(operations, bars, strict=True)
    ]
    about = "" if check.key is None else f"key {clean(check.key)}, "
    return [f"{about}from {zero_s:.3f} s", *table(rows)]


def overlap(operations: Sequence[Operation]) -> list[str]:
    """``[===]`` in a place for each moment at which something begins or ends; ``[==>`` has no known end."""
    moments = sorted({t for op in operations for t in (op.invoke_s, op.return_s) if t is not None})
    place = {moment: index * 3 for index, moment in enumerate(moments)}
    width = 3 * len(moments)
    bars = []
    for operation in operations:
        begin = place[operation.invoke_s]
        if operation.type == "info" or operation.return_s is None:
            bars.append(" " * begin + "[" + "=" * (width - begin - 2) + ">")
        else:
            end = place[operation.return_s]
            bars.append((" " * begin + "[" + "=" * max(0, end - begin - 1) + "]").ljust(width))
    return bars


def faults(recording: Recording) -> list[str]:
    """A row a fault."""
    if not recording.faults:
        return []
    back = statistics.recoveries(recording.faults, recording.operations)
    rows = [("#", "fault", "nodes", "from", "to", "probe", "first ok after")]
    for band, recovery in zip(recording.faults, back, strict=True):
        rows.append(
            (
                str(band.fault),
                band.kind,
                band.where or "–",
                f"{band.began_s:.2f} s",
                f"{band.healed_s:.2f} s" if band.healed_s is not None else "not healed",
                FIRED[band.fired],
                NEVER if recovery.after_set_s is None else milliseconds(recovery.after_set_s),
            )
        )
    return table(rows)


def before_violation(recording: Recording) -> list[str]:
    """The last faults with what they did, and each node's last lines. Without a time, a violation is at the end."""
    if recording.verdict.validity is not Validity.INVALID:
        return []
    moment_s = math.inf if recording.verdict.violation_s is None else recording.verdict.violation_s
    begun = [band for band in recording.faults if band.began_s <= moment_s and band.fired is not False]
    lines = [_fault_in_words(band) for band in begun[-LAST_FAULTS:]]
    logged = [line for line in recording.logs if line.source == LOG and line.time_s <= moment_s + LOG_LOOK_S]
    for node in dict.fromkeys(sorted(line.node for line in logged)):
        own = [line for line in logged if line.node == node][-LAST_LINES:]
        lines += [f"{node} logged:", *(f"  {line.time_s:7.3f} s  {line.text}" for line in own)]
    return [clean(line) for line in lines]


def _fault_in_words(band: Band) -> str:
    until = "on" if band.healed_s is None else f"to {band.healed_s:.2f} s"
    detail = f": {band.detail}" if band.detail else ""
    return f"fault {band.fault}, {band.kind} {band.where}, from {band.began_s:.2f} s {until}{detail}"


def _latency(recording: Recording) -> list[str]:
    found = statistics.latency_by_f(recording.operations)
    if not found:
        return []
    rows = [("", "ok", "p50", "p99", "max")]
    rows += [
        (f, f"{one.count:,}", milliseconds(one.p50_s), milliseconds(one.p99_s), milliseconds(one.max_s))
        for f, one in found.items()
    ]
    return table(rows)


# junit.xml, which every CI system reads: a test case for each check. Violated is a failure, undecided an error.


_ILLEGAL = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]|[\u202a-\u202e\u2066-\u2069]")
"""What XML 1.0 cannot say at all, not even escaped; and what would turn round the line that a CI system shows."""
OUTCOMES = {Validity.INVALID: "failure", Validity.UNKNOWN: "error"}


def render_junit(recording: Recording, plain: str) -> str:
    """One testsuite; ``plain``: its output, which is the report as text.

    A run without checks has one case, the verdict itself, so that it cannot pass for a success.
    """
    verdict = recording.verdict
    checks = verdict.checks or (Check(name="verdict", validity=verdict.validity, sentence=verdict.sentence),)
    told = dict(summary.facts(recording))
    name = f"chaos.{told.get('system', 'unknown')}.{told['workload']}"
    count = [check.validity for check in checks]
    suite = ElementTree.Element(
        "testsuite",
        name=_legal(name),
        tests=str(len(checks)),
        failures=str(count.count(Validity.INVALID)),
        errors=str(count.count(Validity.UNKNOWN)),
        skipped=str(sum(bool(check.why_not_run) for check in checks)),
        time=f"{recording.duration_s:.3f}",
    )
    _properties(ElementTree.SubElement(suite, "properties"), recording)
    for check in checks:
        _case(suite, name, check, recording)
    ElementTree.SubElement(suite, "system-out").text = _legal(plain)
    ElementTree.indent(suite)
    return '<?xml version="1.0" encoding="utf-8"?>\n' + ElementTree.tostring(suite, encoding="unicode") + "\n"


def _properties(parent: ElementTree.Element, recording: Recording) -> None:
    told = [
        *summary.facts(recording),
        ("command", summary.command(recording)),
        ("replay", summary.replay(recording)),
        *((f"assumption {a.name}", "held" if a.held else a.sentence) for a in recording.verdict.assumptions),
    ]
    for name, value in told:
        ElementTree.SubElement(parent, "property", name=_legal(name), value=_legal(value))


def _case(suite: ElementTree.Element, name: str, check: Check, recording: Recording) -> None:
    case = ElementTree.SubElement(suite, "testcase", classname=_legal(name), name=_legal(check.name), time="0")
    if check.why_not_run:
        ElementTree.SubElement(case, "skipped", message=_legal(check.why_not_run))
    if check.validity in OUTCOMES:
        sentence = check.sentence or recording.verdict.sentence
        told = ElementTree.SubElement(
            case, OUTCOMES[check.validity], type=str(check.validity), message=_legal(sentence)
        )
        before = before_violation(recording) if check.validity is Validity.INVALID else []
        told.text = _legal("\n".join([sentence, *story(check), *before, f"again: {summary.replay(recording)}"]))


def _legal(given: str) -> str:
    return _ILLEGAL.sub(lambda found: clean(found[0]), given)
