"""Renders report.txt and junit.xml.

The text is meant for a terminal or a CI log, and is 120 columns wide where the content allows. The JUnit file has a
test case for each check: a violated check is a failure, and an undecided one is an error.
"""

import itertools
import re
import textwrap
import xml.etree.ElementTree as ElementTree
from collections.abc import Iterable, Sequence

from dkv_harness.history.operations import Operation
from dkv_harness.history.records import LOG_POLL_S, Check, Validity
from dkv_harness.report import account, fields, statistics, summary, tracebacks
from dkv_harness.report.evidence import ONSET, related_operations
from dkv_harness.report.logs import Line
from dkv_harness.report.operations import describe
from dkv_harness.report.recording import Recording
from dkv_harness.runtime.node_names import by_number
from dkv_harness.runtime.terminal import clean, duration, shortened, table

COLUMNS = 120
FIRED = {True: "fired (effect seen)", False: "DID NOT FIRE", None: "undecided"}
NEVER = "never"
LAST_FAULTS = 5
LAST_LINES = 10
LAST_MESSAGES = 6
"""How many faults (LAST_FAULTS), log lines (LAST_LINES) and messages (LAST_MESSAGES) are shown before a violation.

Lines and messages are per node. With five nodes they fill two screens of a CI log.
"""
FIRST_FAULTS = 2
"""For a lasting problem, such as a stalled cluster, the report shows this many of the faults that came after its start.

Any later faults hit a cluster that already had the problem.
"""
ALIKE_MAX = 3
"""How many lines are kept of a series of log lines that differ only in numbers.

The rest are replaced by a count, so that lines about failed requests do not crowd out those about an election.
"""
LINE_CHARS_MAX = 300
"""Longer log lines are cut, except a node's last one, which may be the traceback of a crash."""
STATE_LINE = re.compile(r"logger=dkv\.(raft|cluster)\b")
STATE_LINES = 4
"""The number of extra log lines about Raft, storage and membership that the report shows for each dkv node.

They come from before the node's last log lines. Such lines are rare and often show the cause of a violation. Without
this they would often be missed, because a restart or a few failed requests fill the last lines.
"""
FURTHER_VIOLATIONS = 2
APART_S = 3.0
"""Up to FURTHER_VIOLATIONS more violations get their own sections with faults and log lines.

Each must be at least APART_S away from the violations that are already shown.
"""


def render(recording: Recording) -> str:
    """Render report.txt as sections with headings. Empty sections are left out."""
    verdict = recording.verdict
    head = [summary.WORDS[verdict.validity].upper(), *_wrapped(summary.headline(recording))]
    if others := _violated_names(recording)[1:]:
        head += _wrapped(f"Also violated: {', '.join(others)}")
    sections = [
        ("", head),
        ("what happened", [line for sentence in account.sentences(recording) for line in _wrapped(sentence)]),
        ("run", table(summary.facts(recording))),
        ("to run again", _rerun_lines(recording)),
        ("counts", table([(figure.label, figure.value, figure.note) for figure in summary.figures(recording)])),
        (
            "assumptions that did not hold",
            [line for a in summary.broken(recording) for line in _wrapped(f"{a.name}: {a.sentence}")],
        ),
        ("steps", [*map(clean, summary.steps(verdict))]),
        *((f"sub-history of {check.name}", story(check)) for check in verdict.checks),
        *((f"operations related to {check.name}", _related(recording, check)) for check in verdict.checks),
        ("checks", _checks(verdict.checks)),
        ("programs", table(summary.programs(verdict))),
        *lead_up(recording),
        ("details", [clean(f"{c.name}: {_detail(c)}") for c in verdict.checks if c.detail]),
        ("faults", faults(recording)),
        ("latency", _latency(recording)),
    ]
    return "\n".join(_section(heading, lines) for heading, lines in sections if lines)


def _violated_names(recording: Recording) -> list[str]:
    return [*dict.fromkeys(check.name for check in recording.verdict.checks if check.validity is Validity.INVALID)]


def _section(heading: str, lines: Iterable[str]) -> str:
    if not heading:
        return "\n".join([*lines, ""])
    return "\n".join([clean(heading).upper(), *(f"  {line}" for line in lines), ""])


def _wrapped(sentence: str) -> list[str]:
    return textwrap.wrap(clean(sentence), COLUMNS - 2)


def _rerun_lines(recording: Recording) -> list[str]:
    replay, typed = summary.replay(recording), summary.command(recording)
    return [clean(replay)] + ([f"original command: {clean(typed)}"] if typed and typed != replay else [])


def _checks(checks: Sequence[Check]) -> list[str]:
    """Format a row for each check, with what it has found, or else with what it proves."""
    return table(
        [
            (check.name, "not run", "")
            if check.why_not_run
            else (check.name, str(check.validity), check.sentence or check.claim)
            for check in checks
        ]
    )


def _detail(check: Check) -> str:
    return f"not run: {check.why_not_run}" if check.why_not_run else fields.in_words(check.detail)


def story(check: Check) -> list[str]:
    """Format the sub-history that shows a check's violation: a row per operation, with bars that show overlap.

    Times are counted from the start of the first operation.
    """
    operations = summary.story(check)
    if not operations:
        return [*map(clean, check.last_operations)]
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
            f"+{duration(operation.invoke_s - zero_s)}",
            f"+{duration(operation.return_s - zero_s)}" if operation.return_s is not None else NEVER,
            bar + ("" if operation.type == "ok" else f"  {operation.type} {operation.error or ''}"),
        )
        for operation, bar in zip(operations, bars, strict=True)
    ]
    about = "" if check.key is None else f"key {clean(check.key)}, "
    return [f"{about}from {zero_s:.3f} s", *table(rows)]


def _related(recording: Recording, check: Check) -> list[str]:
    return [*map(clean, related_operations(recording, check))]


def overlap(operations: Sequence[Operation]) -> list[str]:
    """Draw a bar ``[===]`` for each operation, or ``[==>`` if its end is unknown.

    The bars show order and not duration: each distinct start or end time gets the same width.
    """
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
    """Format the faults as a table with one row each."""
    if not recording.faults:
        return []
    back = statistics.recoveries(recording.faults, recording.operations)
    rows = [("#", "fault", "nodes", "from", "to", "probe", "first ok after", "")]
    for band, recovery in zip(recording.faults, back, strict=True):
        rows.append(
            (
                str(band.fault),
                band.kind,
                summary.where(band) or "–",
                f"{band.began_s:.2f} s",
                f"{band.healed_s:.2f} s" if band.healed_s is not None else "not healed",
                FIRED[band.fired],
                _first_ok(recovery.after_set_s),
                band.description,
            )
        )
    return table(rows)


def _first_ok(after_s: float | str | None) -> str:
    if after_s is None:
        return NEVER
    return after_s if isinstance(after_s, str) else duration(after_s)


def lead_up(recording: Recording) -> list[tuple[str, list[str]]]:
    """Return the report sections that show what led up to a violation: the last faults, and each node's last log lines.

    For an undecided run, they show what preceded the run's end. A valid run has no such sections.

    For a lasting problem, such as a stall, the first faults and log lines after its start are shown too, because the
    cause may lie on either side. Further violations at other times get their own sections.
    """
    if recording.verdict.validity is Validity.VALID:
        return []
    violation = summary.violation(recording)
    if violation is None:
        return _around(recording, summary.moment_s(recording), "end", has_onset=False)
    first, first_s = violation
    has_onset = ONSET in first.detail
    sections = _around(recording, first_s, "onset" if has_onset else "violation", has_onset=has_onset)
    shown_s = [first_s]
    for check in recording.verdict.checks:
        if check.validity is not Validity.INVALID or check.time_s is None or len(shown_s) > FURTHER_VIOLATIONS:
            continue
        if all(abs(check.time_s - time_s) >= APART_S for time_s in shown_s):
            shown_s.append(check.time_s)
            sections += _around(recording, check.time_s, f"violation of {check.name}", has_onset=ONSET in check.detail)
    return sections


def _around(recording: Recording, moment_s: float, event: str, *, has_onset: bool) -> list[tuple[str, list[str]]]:
    moment = f"the {event} at {moment_s:.3f} s"
    before = f"before {moment}"
    sections = [
        (f"last faults {before}", _last_faults(recording, moment_s)),
        (f"last log lines {before}", _last_lines(recording, moment_s, LAST_LINES, are_messages=False)),
        (f"earlier lines on Raft, storage and membership {before}", _state_lines(recording, moment_s)),
        (f"last messages {before}", _last_lines(recording, moment_s, LAST_MESSAGES, are_messages=True)),
    ]
    if has_onset:
        sections.append((f"first faults after {moment}", _first_faults(recording, moment_s)))
        sections.append((f"first log lines after {moment}", _first_lines(recording, moment_s)))
    return [section for section in sections if section[1]]


def _last_faults(recording: Recording, moment_s: float) -> list[str]:
    """Format the last faults that began before the moment, and any earlier one that was still active."""
    begun = [band for band in recording.faults if band.began_s <= moment_s and not band.refusal]
    lines = []
    for place, band in enumerate(begun, -len(begun)):
        is_on = band.is_on_at(moment_s)
        if is_on or place >= -LAST_FAULTS:
            lines += _fault_lines(band, is_on=is_on)
    return lines


def _first_faults(recording: Recording, moment_s: float) -> list[str]:
    later = [band for band in recording.faults if band.began_s > moment_s and not band.refusal]
    return [line for band in later[:FIRST_FAULTS] for line in _fault_lines(band, is_on=band.healed_s is None)]


def _fault_lines(band: statistics.Band, *, is_on: bool) -> list[str]:
    state = "still on" if is_on else f"healed at {band.healed_s:.3f} s"
    idle = f", {FIRED[False]}" if band.fired is False else ""
    head = clean(f"{band.began_s:8.3f} s  {band.kind} {summary.where(band)}".rstrip() + f", {state}{idle}")
    told = "; ".join(filter(None, (band.description, band.detail)))
    return [head, *(f"{'':12}{line}" for line in textwrap.wrap(clean(told), COLUMNS - 14))]


def _first_lines(recording: Recording, moment_s: float) -> list[str]:
    """Format each node's first log lines after ``moment_s``, which continue where ``_last_lines`` ends."""
    later = [line for line in recording.logs.lines if not line.is_message and line.time_s > moment_s + LOG_POLL_S]
    lines = []
    for node in sorted({line.node for line in later}, key=by_number):
        own = _folded(line for line in later if line.node == node)
        lines += [clean(node), *_log_lines(own[:LAST_LINES])]
    return lines


def _last_lines(recording: Recording, moment_s: float, count: int, *, are_messages: bool) -> list[str]:
    """Format each node's last ``count`` log lines or messages before ``moment_s``.

    Log lines up to LOG_POLL_S later are included, because a line's time may be that of the poll which first saw it.
    Messages have exact times.
    """
    until_s = moment_s + (0 if are_messages else LOG_POLL_S)
    earlier = [line for line in recording.logs.lines if line.is_message is are_messages and line.time_s <= until_s]
    lines = []
    for node in sorted({line.node for line in earlier}, key=by_number):
        own = [line for line in earlier if line.node == node]
        lived = [*itertools.takewhile(lambda line: not line.is_after_crash, own)]
        lines.append(clean(node) + (", before its crash" if len(lived) < len(own) else ""))
        last = lived[-count:] if are_messages else tracebacks.last_lines(_folded(lived), count)
        lines += _log_lines(last)
    return lines


def _state_lines(recording: Recording, moment_s: float) -> list[str]:
    """Format each node's latest log lines about Raft, storage and membership (STATE_LINE).

    They are taken from the time between the start of the load and the lines that ``_last_lines`` shows.
    """
    earlier = [line for line in recording.logs.lines if not line.is_message and line.time_s <= moment_s + LOG_POLL_S]
    lines = []
    for node in sorted({line.node for line in earlier}, key=by_number):
        own = _folded(line for line in earlier if line.node == node and not line.is_after_crash)
        if found := [line for line in own[:-LAST_LINES] if line.time_s > 0 and STATE_LINE.search(line.text)]:
            lines += [clean(node), *_log_lines(found[-STATE_LINES:])]
    return lines


def _log_lines(shown: Sequence[Line]) -> list[str]:
    lines = []
    for line in shown:
        first, *rest = (line.text if line is shown[-1] else shortened(line.text, LINE_CHARS_MAX)).split("\n")
        lines += [f"{line.time_s:8.3f} s  {clean(first)}", *(f"{'':12}{clean(more)}" for more in rest)]
    return lines


def _folded(lines: Iterable[Line]) -> list[Line]:
    folded = []
    for _, group in itertools.groupby(lines, lambda line: re.sub(r"[0-9a-f]*\d[0-9a-f]*", "0", line.text)):
        alike = list(group)
        if (more := len(alike) - ALIKE_MAX) > 1:
            alike[:more] = [Line(alike[0].time_s, alike[0].node, f"({more:,} lines like the next one)")]
        folded += alike
    return folded


def _latency(recording: Recording) -> list[str]:
    found = statistics.latency_by_f(recording.operations)
    if not found:
        return []
    rows = [("", "ok", "p50", "p99", "max")]
    rows += [
        (f, f"{one.count:,}", duration(one.p50_s), duration(one.p99_s), duration(one.max_s)) for f, one in found.items()
    ]
    return table(rows)


_ILLEGAL = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]|[\u202a-\u202e\u2066-\u2069]")
"""Matches characters that XML 1.0 forbids even when escaped, and those that would reverse the direction of the text
that a CI system shows.
"""
OUTCOMES = {Validity.INVALID: "failure", Validity.UNKNOWN: "error"}


def render_junit(recording: Recording, plain: str) -> str:
    """Render junit.xml as one test suite, with the text report ``plain`` as its output.

    A run without checks gets one case, the verdict itself, so that it cannot be mistaken for a success.
    """
    verdict = recording.verdict
    checks = verdict.checks or (Check(name="verdict", validity=verdict.validity, sentence=verdict.sentence),)
    facts = dict(summary.facts(recording))
    name = f"chaos.{facts.get('system', 'unknown')}.{recording.header.workload}"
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
    pairs = [
        *summary.facts(recording),
        ("command", summary.command(recording)),
        ("replay", summary.replay(recording)),
        *((f"assumption {a.name}", "held" if a.held else a.sentence) for a in recording.verdict.assumptions),
    ]
    for name, value in pairs:
        ElementTree.SubElement(parent, "property", name=_legal(name), value=_legal(value))


def _case(suite: ElementTree.Element, name: str, check: Check, recording: Recording) -> None:
    case = ElementTree.SubElement(suite, "testcase", classname=_legal(name), name=_legal(check.name), time="0")
    if check.why_not_run:
        ElementTree.SubElement(case, "skipped", message=_legal(check.why_not_run))
    if check.validity in OUTCOMES:
        sentence = check.sentence or recording.verdict.sentence
        element = ElementTree.SubElement(
            case, OUTCOMES[check.validity], type=str(check.validity), message=_legal(sentence)
        )
        before = [f"\n{_section(heading, lines)}".rstrip() for heading, lines in lead_up(recording)]
        element.text = _legal(
            "\n".join(
                [sentence, *story(check), *_related(recording, check), f"again: {summary.replay(recording)}", *before]
            )
        )


def _legal(given: str) -> str:
    return _ILLEGAL.sub(lambda found: clean(found[0]), given)
