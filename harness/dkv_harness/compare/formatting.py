"""Formats a comparison as a table. Pure."""

import re
from collections.abc import Iterable, Iterator, Sequence

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.text import Text

from dkv.notation import counted
from dkv_harness.compare import titles
from dkv_harness.compare.rows import (
    OUR_SYSTEMS,
    ComparedRow,
    Comparison,
)
from dkv_harness.results import disturbances, record, statistics, wording
from dkv_harness.results.changes import (
    TOO_NOISY,
    Change,
    verdict_text,
)
from dkv_harness.results.wording import OURS
from dkv_harness.runtime.terminal import clean, table

HEAD = ("what", "system", "A", "B", "B/A", "beside a peer, B/A", "verdict")
WIDTH = 120
"""The columns that the output fits, except for the table of a benchmark, whose rows each describe a workload."""
LABEL_WIDTH_MIN = 12
CLAUSE_END = re.compile(r", and |; |\. | \(and ")


def texts(row: ComparedRow) -> tuple[str, ...]:
    """Format a row as one string per column of HEAD."""
    beside = ""
    if row.beside is not None and row.beside_median is not None:
        label = wording.style(row.peer).label
        beside = f"{wording.ratio(row.beside_median, row.beside)} ({label})"
    return (
        row.label,
        wording.style(row.system).label,
        f"{wording.number(row.a)} {row.unit}".strip() + (record.MARK if "A" in row.warned else ""),
        f"{wording.number(row.b)} {row.unit}".strip() + (record.MARK if "B" in row.warned else ""),
        wording.ratio(statistics.ratio(row.b, row.a) if row.paired is None else row.paired, row.ratio),
        beside,
        verdict_text(row.verdict, row.unit),
    )


def cells(comparison: Comparison) -> list[list[str]]:
    """Return the headings and the rows of the table, without the columns that tell nothing."""
    rows = [texts(row) for row in comparison.rows]
    left_out = set()
    if not any(row.beside for row in comparison.rows):
        left_out.add("beside a peer, B/A")
    if comparison.load and len({row.system for row in comparison.rows}) <= 1:
        left_out.add("system")
    return [[cell for head, cell in zip(HEAD, row, strict=True) if head not in left_out] for row in (HEAD, *rows)]


def text(comparison: Comparison) -> str:
    """Format the comparison for a terminal: the overall result, then the warnings, then the table."""
    head = [f"A: {comparison.a.name}", f"B: {comparison.b.name}"]
    head += [f"load: {comparison.load}"] if comparison.load else []
    answers = [_counts(comparison)]
    if comparison.load and (slower := titles.worst_first(row for row in comparison.rows if row.is_regression)):
        answers.insert(0, f"REGRESSION: {titles.change(slower[0])}{titles.others(slower)}")
    answers += [f"undecided: {comparison.undecided}"] if comparison.undecided else []
    disturbed = (disturbances.of_rounds(run.results) for run in (comparison.a, comparison.b))
    said = [sentence for sentence in disturbed if sentence and sentence in comparison.undecided]
    notes = [warning for warning in comparison.warnings if not any(sentence in warning for sentence in said)]
    notes += [record.MARK_LEGEND] if any(row.warned for row in comparison.rows) else []
    lines = [*wrapped(head), "", *wrapped(answers), *wrapped(f"note: {note}" for note in notes)]
    rows = cells(comparison)
    return "\n".join([*lines, "", *(fitted_table(rows) if comparison.load else table(rows))]) + "\n"


def wrapped(paragraphs: Iterable[str], width: int = WIDTH) -> Iterator[str]:
    """Yield the escaped lines of the paragraphs. All lines of a paragraph but its first are indented."""
    console = Console()
    for paragraph in map(clean, paragraphs):
        if cell_len(paragraph) <= width:
            yield paragraph
            continue
        for number, line in enumerate(Text(paragraph).wrap(console, width - 2)):
            yield ("  " if number else "") + line.plain.rstrip()


def shortened(line: str, label: str = "") -> str:
    """Escape a line, and leave out its last clauses until it fits WIDTH.

    If even the first is too long, cut the ``label`` in it, so that the values after it stay, and only then its end.
    """
    line = clean(line)
    label = clean(label)
    head, label, tail = line.partition(label) if label and label in line else ("", "", line)
    ends = [len(tail), *reversed([end.start() for end in CLAUSE_END.finditer(tail)])]
    end = next((end for end in ends if cell_len(head + label + tail[:end]) <= WIDTH), ends[-1])
    label_width = max(LABEL_WIDTH_MIN, WIDTH - cell_len(head + tail[:end]))
    return cut(head + cut(label, label_width) + tail[:end], WIDTH)


def cut(text: str, width: int) -> str:
    """Cut off the end of a text that takes more than ``width`` columns, and mark the cut."""
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 1)}…"


def fitted_table(rows: Sequence[Sequence[str]], numbers_from: int = 99) -> list[str]:
    """Format a table of at most WIDTH columns. A label in the first column that is too long continues below."""
    label_width = max(LABEL_WIDTH_MIN, WIDTH - width_of([["", *row[1:]] for row in rows]))
    lines = []
    for label, *others in rows:
        first, *more = wrapped([label], label_width)
        lines += [[first, *others], *([line, *[""] * len(others)] for line in more)]
    return table(lines, numbers_from)


def width_of(rows: Sequence[Sequence[str]]) -> int:
    return max(map(cell_len, table(rows)))


def _counts(comparison: Comparison) -> str:
    """Count dkv's results by their verdicts, in a sentence."""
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
    return answer
