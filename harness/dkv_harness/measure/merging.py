"""Merges the warnings of a curve's runs that differ only in their numbers, into one line with ranges. Pure."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from dkv.notation import UNIT_S
from dkv_harness.measure.figures import Row

_QUANTITY = re.compile(
    r"""
    (?<![\w.,:/-]) (?<!event\ )         # It is no part of a name, and no number of an event.
    ( \d+ (?:,\d{3})* (?:\.\d+)? (?: % | \ (?:µs|ms|s) )? )
    (?! \w | [.,:/]\d )                 # It is no part of an address or a version.
    """,
    re.VERBOSE,
)


class _Warning(NamedTuple):
    row: str
    run: str
    text: str


def warnings(rows: Sequence[Row]) -> list[str]:
    """Return one line for each group of warnings that differ only in numbers, prefixed with the runs that gave them."""
    by_words: dict[tuple[str, ...], list[_Warning]] = {}
    for row in rows:
        for name, result in row.runs.items():
            for warning in result.warnings:
                by_words.setdefault(words_of(warning.text), []).append(_Warning(row.variant.title, name, warning.text))
    return [f"{_runs(rows, those)}: {merged([warning.text for warning in those])}" for those in by_words.values()]


def _runs(rows: Sequence[Row], those: Sequence[_Warning]) -> str:
    names: dict[str, dict[str, None]] = {}
    for warning in those:
        names.setdefault(warning.row, {})[warning.run] = None
    if len(rows) > 1 and all(names.get(row.variant.title, {}).keys() == row.runs.keys() for row in rows):
        return "each run"
    return "; ".join(", ".join([title, *runs]) for title, runs in names.items())


def words_of(text: str) -> tuple[str, ...]:
    """Return the parts of a text around its numbers. Texts with the same parts can be merged."""
    return tuple(_QUANTITY.split(text)[::2])


def merged(texts: Sequence[str]) -> str:
    """Return one text with ranges, for texts that differ only in their numbers."""
    text, *words = words_of(texts[0])
    for quantities, following in zip(zip(*map(_QUANTITY.findall, texts), strict=True), words, strict=True):
        ordered = sorted(quantities, key=_size)
        text += " to ".join(dict.fromkeys([ordered[0], ordered[-1]])) + following
    return text


def _size(quantity: str) -> float:
    number, _, unit = quantity.removesuffix("%").partition(" ")
    return float(number.replace(",", "")) * UNIT_S.get(unit, 1)
