"""Reads from a test of a history what the trend shows of it. What is unknown is None or "". Pure."""

from dkv_harness.bench.events.tables import tables_of
from dkv_harness.compare.history import Entry
from dkv_harness.compare.rows import ComparedRow, RowKind
from dkv_harness.results import whole_runs
from dkv_harness.results.changes import Change
from dkv_harness.results.recording import Recording


def rate_per_s(entry: Entry) -> float | None:
    if entry.result is None:
        return None
    return entry.result.limit.rate_per_s if entry.result.limit else entry.result.all.rate_per_s


def p50_ms(entry: Entry) -> float | None:
    return entry.result.all.percentile_ms(50) if entry.result else None


def p99_ms(entry: Entry) -> float | None:
    return entry.result.all.percentile_ms(99) if entry.result else None


def failed(entry: Entry) -> int | None:
    return entry.result.all.failed if entry.result else None


def failed_per_cent(entry: Entry) -> float | None:
    return 100 * whole_runs.recorded_failures([entry.result.all]).share if entry.result else None


def stalls_ms(entry: Entry) -> dict[str, float]:
    """Return the stall of each listed event by its number and command. An endless one is infinite."""
    found_ms = {}
    for events in tables_of(entry.run.events if entry.run else ()):
        for number, command in enumerate(events.listed.commands, 1):
            if (stall_ms := events.median(number, events.systems[0], "stall_ms")) is not None:
                found_ms[f"{number} {command}"] = stall_ms
    return found_ms


def began(entry: Entry) -> str:
    """Return the UTC date and time of the test, to the minute."""
    return second_of(entry.run)[: len("2000-01-01T00:00")].replace("T", " ")


def second_of(run: Recording | None) -> str:
    """Return the UTC date and time of a test, to the second."""
    return str(run.manifest.get("began", ""))[: len("2000-01-01T00:00:00")] if run else ""


def of_row(row: ComparedRow, entry: Entry) -> float | None:
    """Return the test's value of the result that ``row`` compares."""
    own = next((own for own in entry.own_rows if own.key == row.key), None)
    if own is not None:
        return None if own.kind is RowKind.EVENT and own.verdict is Change.FEW else own.b
    # A share, a count or a recovery of 0 has no row. A percentile or a stall without a row was not measured.
    return None if row.unit.startswith("ms p") or row.unit.endswith("stall") or not entry.own_rows else 0


def version(entry: Entry) -> str:
    """Return the version of the nodes, such as ``0.17.0 (compiled)``."""
    text = entry.run.manifest.get("versions", {}).get("dkv", "") if entry.run else ""
    return str(text).removeprefix("dkv ")


def cause(entry: Entry) -> str:
    """Return the diagnosed cause of the test's latency, such as ``disk``."""
    return entry.result.diagnosis.cause.value if entry.result else ""
