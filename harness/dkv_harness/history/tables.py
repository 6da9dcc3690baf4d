"""Reads histories in CSV: a header that names the columns, then a row for each event or operation."""

import csv
import io
import json
import re
from itertools import product
from typing import Any

from dkv_harness.history import intervals, limits, times
from dkv_harness.history.edn import Map
from dkv_harness.history.jepsen import as_edn
from dkv_harness.history.operations import HistoryError

DELIMITERS = ",;\t|"
TITLE_LINES_MAX = 10
"""How many lines at the start of a CSV file are searched for the header. A title and notes may precede it."""
HEADER_CHARACTERS_MAX = 16 * 1024
"""The longest line that is tried as a header. It is enough for a thousand columns."""
WORDS = {"": None, "nil": None, "null": None, "none": None, "true": True, "false": False}
MARKERS = ("na", "n/a", "#n/a", "nan", "-", "\\n")
"""The CSV cell values that are rejected as ambiguous: they may stand for a missing value, or be real values."""
TIME_COLUMNS = {*times.SCALES, *(name + unit for name in ("start", "end") for unit in intervals.UNITS)}
NUMBER_COLUMNS = ("process", "index", "value", "result")
DECIMAL_COMMA = re.compile(r"[+-]?\d+,\d+([eE][+-]?\d+)?")
THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


def rows(text: str) -> list[Map] | None:
    """Return the rows of a CSV text, or None if it has no header of a history. Raises HistoryError."""
    lines = text.split("\n", TITLE_LINES_MAX)
    for skipped, line in enumerate(lines[:TITLE_LINES_MAX]):
        for delimiter in DELIMITERS if len(line) <= HEADER_CHARACTERS_MAX else "":
            names = [intervals.canonical(cell.strip().strip('"')) for cell in line.split(delimiter)]
            if "f" in names and {"process", "type", "start"} & set(names):
                return _rows("\n".join(lines[skipped + 1 :]), delimiter, names, skipped + 1)
    return None


def _rows(text: str, delimiter: str, names: list[str], above: int) -> list[Map]:
    if twice := [name for name in names if name and names.count(name) > 1]:
        raise HistoryError(f"line {above}: two columns mean {twice[0]}; rename or remove one")
    if not {"value", "result"} & set(names):
        raise HistoryError(f"line {above}: no column is called value or result")
    found = []
    reader = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True, strict=True)
    # The csv module's default limit is smaller than dkv's largest value.
    limit_before = csv.field_size_limit(limits.TOKEN_CHARACTERS_MAX)
    try:
        for cells in reader:
            cells = [cell.strip() for cell in cells]
            line = above + reader.line_num
            if not any(cells) or (len(cells) == len(names) and list(map(intervals.canonical, cells)) == names):
                continue
            if any(cells[len(names) :]):
                raise HistoryError(
                    f"line {line} has more cells than the header: quote values with {delimiter!r} in them"
                )
            cells += [""] * (len(names) - len(cells))
            row = Map((name, _cell(name, cell, line)) for name, cell in zip(names, cells, strict=False) if name)
            row.line = line
            if row["f"] is None:
                raise HistoryError(f"line {line} names no operation: remove it if it is a comment or a total")
            found.append(row)
    except csv.Error as error:
        raise HistoryError(f"line {above + reader.line_num} is not valid CSV: {error}") from error
    finally:
        csv.field_size_limit(limit_before)
    if _has_decimal_commas([str(row[name]) for name in TIME_COLUMNS & {*names} for row in found if row[name]]):
        for row, name in product(found, {*TIME_COLUMNS, *NUMBER_COLUMNS} & {*names}):
            if isinstance(row[name], str) and DECIMAL_COMMA.fullmatch(row[name]):
                row[name] = _cell(name, row[name].replace(",", "."), row.line)
    if any(row.get("type") == "invoke" for row in found):
        # The rows are events. An event has only one value, which may be in either of the two columns.
        for row in found:
            row["value"] = row.get("value") if row.get("result") is None else row["result"]
    return found


def _has_decimal_commas(moments: list[str]) -> bool:
    """Whether the commas in a CSV file's timestamps are decimal separators, rather than thousands separators.

    A wrong guess would change the order of events: "1,000" is either less or greater than "999". So the result is True
    only when it is safe. It is safe if some timestamp is invalid with a thousands separator, such as "1,5". It is also
    safe if every timestamp has a comma, because both readings then give the same order. Any other file with commas in
    its timestamps is rejected later.
    """
    commas = [moment for moment in moments if DECIMAL_COMMA.fullmatch(moment)]
    if not commas or any("." in moment for moment in moments):
        return False
    return len(commas) == len(moments) or not all(map(THOUSANDS.fullmatch, commas))


def _cell(name: str, cell: str, line: int) -> Any:
    if name in ("f", "type"):
        return cell.lower().removeprefix(":") or None
    if name == "key":
        return cell or None
    if cell.lower() in WORDS:
        return WORDS[cell.lower()]
    if name in NUMBER_COLUMNS and re.fullmatch(r"-?\d+\.0+", cell):
        # pandas writes a column of integers as floats if it has empty cells.
        return int(cell.partition(".")[0])
    if name not in ("value", "result"):
        return cell
    if cell.lower() in MARKERS:
        raise HistoryError(
            f"line {line}: {cell} could mean a value or no value. Leave the cell empty, or write a JSON string"
        )
    try:
        return as_edn(json.loads(cell), line)
    except ValueError:
        return cell
