"""Names a compared result and its change, as in ``p99 of all requests: 6.4 ms → 49 ms``. Pure."""

import math
from collections.abc import Iterable, Sequence

from dkv.notation import counted
from dkv_harness.compare.rows import ComparedRow, RowKind
from dkv_harness.results import wording
from dkv_harness.results.changes import FAILED_UNIT, RATE_UNIT

QUANTITIES = {RATE_UNIT: "throughput", FAILED_UNIT: "failures", "ms to recover": "recovery", "% slow": "slow requests"}
"""The name of what a row measures, by its unit. Other units end with that name, as ``ms p99`` does."""
RANKS = {RowKind.GUARANTEES: 0, RowKind.LIMIT: 1, RowKind.WORKLOAD: 1, RowKind.NAME: 3}
"""Which kinds of regression are named first. The results of events have the rank 2."""


def title(row: ComparedRow) -> str:
    """Name a row's result, as in ``p99 of all requests`` or ``stall of event 1, kill leader``."""
    if row.kind in (RowKind.WORKLOAD, RowKind.NAME, RowKind.QUIET, RowKind.EVENT):
        return f"{QUANTITIES.get(row.unit, row.unit.partition(' ')[2])} of {row.label}"
    return row.label


def change(row: ComparedRow) -> str:
    """Name a row's result and its two values. They get a third digit only if they would look equal without it."""
    before, after = (_amount(value, row.unit, 2) for value in (row.a, row.b))
    if before == after:
        before, after = (_amount(value, row.unit, 3) for value in (row.a, row.b))
    return f"{title(row)}: {before} → {after}"


def others(rows: Sequence[ComparedRow]) -> str:
    """Count the rows after the first, for the end of a sentence about that one."""
    return f" (and {counted(len(rows) - 1, 'other result')})" if rows[1:] else ""


def worst_first(rows: Iterable[ComparedRow]) -> list[ComparedRow]:
    """Sort rows that became worse: by how much of the test they cover, and then by the factor of their change."""
    return sorted(rows, key=lambda row: (RANKS.get(row.kind, 2), -_factor(row)))


def common_part(descriptions: Iterable[str]) -> str:
    """Return what all descriptions of loads say. Each is a list with commas, as ``wording.place`` writes it."""
    lists = [description.split(", ") for description in descriptions]
    return ", ".join(part for part in lists[0] if all(part in parts for parts in lists)) if lists else ""


def _factor(row: ComparedRow) -> float:
    low, high = sorted((row.a, row.b))
    return high / low if low else math.inf


def _amount(value: float, unit: str, digits: int) -> str:
    symbol = unit.partition(" ")[0]
    if math.isinf(value):
        return wording.number(value)
    if symbol == "ms" and value >= 999.5:
        value, symbol = value / 1e3, "s"
    number = f"{value:,.0f}" if value >= 10 ** (digits - 1) else f"{value:.{digits}g}"
    return f"{number}{symbol}" if symbol in ("", "%", RATE_UNIT) else f"{number} {symbol}"
