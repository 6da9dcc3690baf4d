"""Shows a ``History``: as a verdict, as a table with a row for each test, and as records for JSON. Pure."""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from dkv.errors import CompareExit
from dkv_harness.compare import comparison, formatting, ordering, quantities, titles
from dkv_harness.compare.history import Entry, History, Status
from dkv_harness.compare.rows import ComparedRow, RowKind
from dkv_harness.measure import merging
from dkv_harness.results import record, wording
from dkv_harness.results.changes import FAILED_UNIT, RATE_UNIT
from dkv_harness.results.event_result import STALL
from dkv_harness.results.record import Affects
from dkv_harness.runtime.terminal import clean

ACCEPTED = "accepted"
"""The name of the file with which a user makes a test the new level."""
BEGAN, VERSION, CAUSE = "began, UTC", "version", "cause"
DISPENSABLE = (BEGAN, VERSION, CAUSE)
"""The columns that a terminal's table gives up if it is too wide, in this order."""
HEAD_WIDTH_MAX = 26

Selector = Callable[[ComparedRow], bool]
"""Tells whether a compared row is about a certain result."""


def of_all_requests(unit: str) -> Selector:
    return lambda row: row.kind in (RowKind.WORKLOAD, RowKind.LIMIT) and row.unit == unit


def is_stall(row: ComparedRow) -> bool:
    return row.kind is RowKind.EVENT and row.column == STALL.key


class Cell(NamedTuple):
    """A cell of the table of tests. ``has_regressed`` says that the result in it is a regression."""

    text: str
    has_regressed: bool = False


def columns(history: History) -> dict[str, list[Cell]]:
    """Return the table of tests by its headings, without the columns that no test fills.

    The last test's worst regression gets a column of its own, if none of the usual ones shows it.
    """
    worst = next(iter(history.last.regressions), None)
    if worst and (worst.kind is RowKind.GUARANTEES or any(is_in(worst) for is_in in _selectors(history.last).values())):
        worst = None
    rows = [_row(number, entry, worst) for number, entry in enumerate(history.entries, 1)]
    found = {head: [row[head] for row in rows] for head in rows[0]}
    return {head: cells for head, cells in found.items() if any(cell.text != wording.NOTHING for cell in cells)}


def _selectors(entry: Entry) -> dict[str, Selector]:
    """Return, for each usual column of numbers, which rows of the test's comparison it shows."""
    return {
        "per s": of_all_requests(RATE_UNIT),
        "p50 ms": of_all_requests("ms p50"),
        "p99 ms": of_all_requests("ms p99"),
        "failed": of_all_requests(FAILED_UNIT),
        "stall ms": lambda row: is_stall(row) and row.b == _longest_stall_ms(entry),
    }


def _longest_stall_ms(entry: Entry) -> float | None:
    return max(quantities.stalls_ms(entry).values(), default=None)


def _row(number: int, entry: Entry, extra: ComparedRow | None) -> dict[str, Cell]:
    failed = quantities.failed(entry)
    selectors = _selectors(entry)
    texts = {
        "per s": _number(entry, quantities.rate_per_s(entry), Affects.THROUGHPUT),
        "p50 ms": _number(entry, quantities.p50_ms(entry), Affects.LATENCY),
        "p99 ms": _number(entry, quantities.p99_ms(entry), Affects.LATENCY),
        "failed": wording.NOTHING if failed is None else f"{failed:,}",
        "stall ms": _number(entry, _longest_stall_ms(entry), Affects.EVENTS),
    }
    if extra:
        head = f"{formatting.cut(titles.title(extra), HEAD_WIDTH_MAX)}, {extra.unit.partition(' ')[0]}"
        kind = Affects.EVENTS if extra.kind is RowKind.EVENT else Affects.LATENCY
        texts[head] = _number(entry, quantities.of_row(extra, entry), kind)
        selectors[head] = lambda row: row.key == extra.key
    return {
        "run": Cell(f"{number} {entry.name}"),
        "verdict": Cell(entry.status),
        CAUSE: Cell(entry.result.diagnosis.label if entry.result else wording.NOTHING),
        **{head: Cell(text, any(map(selectors[head], entry.regressions))) for head, text in texts.items()},
        BEGAN: Cell(quantities.began(entry) or wording.NOTHING),
        VERSION: Cell(quantities.version(entry) or wording.NOTHING),
    }


def _number(entry: Entry, value: float | None, kind: Affects) -> str:
    if value is None or entry.result is None:
        return wording.NOTHING
    return ("never" if math.isinf(value) else wording.number(value)) + record.mark(kind, [entry.result])


def load(history: History) -> str:
    """Describe the load of the last test, which is that of all tests but those with other settings."""
    return comparison.load_of(history.last.run) if history.last.run else ""


class Conclusion(NamedTuple):
    """The verdict on the last test: a word or two, the answer that follows them, and sentences with more detail."""

    word: str
    answer: str
    remarks: list[str]
    label: str = ""
    """The label of the result that the answer names, if it names one."""


def conclusion(history: History) -> Conclusion:
    last = history.last
    if last.comparison and history.is_slower_but_disturbed:
        slower = last.suspects or [max(last.comparison.rows, key=lambda row: row.time_loss)]
        answer = f"slower, but disturbed: {titles.change(slower[0])}{titles.others(slower)}"
        return Conclusion("CANNOT TELL", answer, [], slower[0].label)
    if history.exit_code is CompareExit.UNDECIDED:
        return Conclusion("CANNOT TELL", history.undecided.rstrip("."), [])
    if last.status is Status.ACCEPTED:
        return Conclusion("ACCEPTED", f"{last.name} is the new level for the tests that follow", [])
    if history.since is None:
        return Conclusion("NO REGRESSION", f"{last.name} has no result that regressed", [])
    worst = last.regressions[0]
    what = last.reason.rstrip(".") if worst.kind is RowKind.GUARANTEES else titles.change(worst)
    advice = f"To accept this level, create an empty file named {ACCEPTED} in the directory of {last.name}."
    remarks = [advice] if last.result and last.result.held else []
    answer = f"{what}, since {history.since.name}{titles.others(last.regressions)}"
    return Conclusion("REGRESSION", answer, remarks, worst.label)


def baseline(history: History) -> str:
    """Say which runs the columns A and B of the last test's comparison stand for."""
    runs = _runs([place + 1 for place in history.baseline])
    return f"A is {'the median of ' if history.baseline[1:] else ''}{runs}, and B is {history.last.name}."


def notes(history: History, answer: str) -> Iterator[str]:
    """Yield the reasons for the tests' verdicts, and the notes on the last test's comparison. Each is said once.

    ``answer`` is the part of the conclusion that the reader sees anyway.
    """
    yield from _reasons(history, answer)
    if history.is_reordered:
        yield "The runs were sorted by the numbers in their names, because their dates contradict the order given."
    if not ordering.are_in_order([quantities.second_of(entry.run) for entry in history.entries]):
        yield "The runs were judged in the order given, which is not that of their dates."
    found = history.last.comparison
    for warning in found.warnings if found else ():
        if not (history.last.reason and history.last.reason.rstrip(".") in warning):
            yield warning
    is_marked = any(cell.text.endswith(record.MARK) for cells in columns(history).values() for cell in cells)
    if is_marked or (found and any(row.warned for row in found.rows)):
        yield record.MARK_LEGEND


def _reasons(history: History, answer: str) -> Iterator[str]:
    """Yield the reasons that the answer does not give. Disturbances that differ only in their numbers are merged."""
    since = history.since
    is_lasting = False
    groups: dict[object, dict[int, Entry]] = {}
    for number, entry in enumerate(history.entries, 1):
        is_lasting = is_lasting or entry is since
        if not entry.reason or (is_lasting and entry.status is Status.REGRESSION):
            continue
        if entry is not history.last or entry.reason.rstrip(".") not in answer:
            kind = merging.words_of(entry.reason) if entry.status is Status.DISTURBED else entry.reason
            groups.setdefault((entry.status, kind), {})[number] = entry
    for group in groups.values():
        entries = [*group.values()]
        yield f"{_runs([*group])}, {entries[0].status}: {merging.merged([entry.reason for entry in entries])}"


def _runs(numbers: Sequence[int]) -> str:
    """Name runs by their numbers, as in ``run 3`` or ``runs 1–4, 6``."""
    firsts = [number for number in numbers if number - 1 not in numbers]
    lasts = [number for number in numbers if number + 1 not in numbers]
    spans = (str(first) if first == last else f"{first}–{last}" for first, last in zip(firsts, lasts, strict=True))
    return f"{'runs' if numbers[1:] else 'run'} {', '.join(spans)}"


def text(history: History) -> str:
    """Format the history for a terminal: the tests, the last one beside its baseline, the notes, and the verdict.

    The verdict is one line, and the last, because workflows quote it with ``tail -n 1``. If it has to be shortened,
    a note has all of it.
    """
    word, answer, remarks, label = conclusion(history)
    last_line = formatting.shortened(f"{word}: {answer}", label)
    details = [*notes(history, answer)]
    if last_line != clean(f"{word}: {answer}"):
        details.append(answer)
    lines = [*formatting.wrapped([f"load: {load(history)}"] if load(history) else []), *_table(history), ""]
    if found := history.last.comparison:
        lines += [*formatting.wrapped([baseline(history)]), *formatting.fitted_table(formatting.cells(found)), ""]
    lines += formatting.wrapped([*(f"note: {note}" for note in details), *remarks])
    return "\n".join([*lines, last_line])


def _table(history: History) -> list[str]:
    shown = {head: [head, *(cell.text for cell in cells)] for head, cells in columns(history).items()}
    for head in DISPENSABLE:
        if formatting.width_of([*zip(*shown.values(), strict=True)]) > formatting.WIDTH:
            shown.pop(head, None)
    return formatting.fitted_table([*zip(*shown.values(), strict=True)], 3 if CAUSE in shown else 2)


def records(history: History) -> Iterator[dict[str, Any]]:
    """Yield each test as ``-o json`` has it. What is unknown is None, and an endless stall is "never"."""
    for place, entry in enumerate(history.entries):
        stalls_ms = quantities.stalls_ms(entry)
        yield {
            "name": entry.name,
            "began": entry.run.manifest.get("began") if entry.run else None,
            "version": quantities.version(entry) or None,
            "verdict": entry.status.lower(),
            "reason": entry.reason,
            "is_baseline": place in history.baseline,
            "rate_per_s": quantities.rate_per_s(entry),
            "p50_ms": quantities.p50_ms(entry),
            "p99_ms": quantities.p99_ms(entry),
            "failed": quantities.failed(entry),
            "stalls_ms": {event: "never" if math.isinf(ms) else ms for event, ms in stalls_ms.items()},
            "cause": quantities.cause(entry) or None,
            "cpu_model": (entry.run.cpu_model or None) if entry.run else None,
        }
