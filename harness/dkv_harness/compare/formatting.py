"""Formats a comparison as a table. Pure."""

from __future__ import annotations

from dkv.notation import counted
from dkv_harness.compare.rows import (
    OUR_SYSTEMS,
    ComparedRow,
    Comparison,
)
from dkv_harness.results import record, statistics, wording
from dkv_harness.results.changes import (
    TOO_NOISY,
    Change,
    verdict_text,
)
from dkv_harness.results.wording import OURS
from dkv_harness.runtime.terminal import table

HEAD = ("what", "system", "A", "B", "B/A", "beside a peer, B/A", "verdict")


def texts(row: ComparedRow) -> tuple[str, ...]:
    """Format a row as one string per column of HEAD."""
    beside = ""
    if row.beside is not None and row.beside_median is not None:
        label = wording.style(row.peer).label
        beside = f"{wording.ratio(row.beside_median, row.beside)} ({label})"
    return (
        row.what,
        wording.style(row.system).label,
        f"{wording.number(row.a)} {row.unit}".strip() + (record.MARK if "A" in row.warned else ""),
        f"{wording.number(row.b)} {row.unit}".strip() + (record.MARK if "B" in row.warned else ""),
        wording.ratio(statistics.ratio(row.b, row.a) if row.paired is None else row.paired, row.ratio),
        beside,
        verdict_text(row.verdict, row.unit),
    )


def text(comparison: Comparison) -> str:
    """Format the comparison for a terminal: the overall result, then the warnings, then the table."""
    slower = [row for row in comparison.rows if row.is_regression]
    faster = [row for row in comparison.rows if row.system in OUR_SYSTEMS and row.verdict is Change.FASTER]
    results = [row for row in comparison.rows if row.verdict is not Change.SHOWN]
    ours = sum(row.system in OUR_SYSTEMS for row in results)
    answer = f"{OURS}: slower in {len(slower)}, faster in {len(faster)} of {ours} that both runs have"
    if slight := sum(row.system in OUR_SYSTEMS and row.verdict is Change.SLIGHTLY_SLOWER for row in comparison.rows):
        answer += f"; slower within the tolerance in {slight}"
    if noisy := sum(row.system in OUR_SYSTEMS and row.verdict in TOO_NOISY for row in comparison.rows):
        answer += f"; too noisy to tell in {noisy}"
    if disturbed := sum(row.verdict is Change.DISTURBED for row in comparison.rows):
        answer += f"; slower but disturbed in {disturbed}"
    is_unjudged = all(row.verdict is Change.REDEFINED for row in results)
    if is_unjudged:
        answer = f"{OURS}: {counted(ours, 'result')} shown, and none judged"
    if not ours:
        answer = f"no result of {OURS} is in both runs"
    if not ours and results and is_unjudged:
        answer = f"{counted(len(results), 'result')} shown side by side"
    lines = [
        f"A: {comparison.a.name}",
        f"B: {comparison.b.name}",
        "",
        answer,
    ]
    lines += [f"undecided: {comparison.undecided}"] if comparison.undecided else []
    lines += [f"note: {warning}" for warning in comparison.warnings]
    if any(row.warned for row in comparison.rows):
        lines.append(f"note: {record.MARK_LEGEND}")
    return "\n".join([*lines, "", *table([HEAD, *map(texts, comparison.rows)])]) + "\n"
