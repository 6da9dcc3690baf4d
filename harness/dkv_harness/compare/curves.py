"""Compares two results of ``dkv-harness measure``, separately for each value of the varied factor.

It uses the same rules as a comparison of two load tests. The values are read from the names of the runs' folders.
"""

import csv
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

from dkv_harness.compare import comparison, pooling, settings, titles
from dkv_harness.compare.rows import ComparedRow, Comparison, RowKind, of_failures
from dkv_harness.errors import Refused
from dkv_harness.measure.files import CSV, ROUNDS, SEARCH
from dkv_harness.results import recording, whole_runs, wording
from dkv_harness.results.changes import DEFAULTS, FAILED_UNIT, Thresholds
from dkv_harness.results.recording import MANIFEST, Recording

SAME_RATE = "the rounds had different rates: give both curves the same -- --dkv-rate"


def is_curve(path: Path) -> bool:
    return (path / CSV).is_file()


def compare(a: Path, b: Path, rng: Random, thresholds: Thresholds = DEFAULTS) -> Comparison:
    """Compare the results of two ``dkv-harness measure`` runs. Raises Refused.

    For each factor value that both have, such as ``nodes=3``, it compares the throughput limits and the measurement
    rounds.
    """
    if not (is_curve(a) and is_curve(b)):
        raise Refused(
            "the output of `measure` can be compared only with another such output. To compare it with a single load "
            "test, name one of its runs, such as nodes-3/round-1"
        )
    values_a = _values(a)
    values_b = _values(b)
    common = [value for value in values_a if value in values_b]
    rows: list[ComparedRow] = []
    loads: list[str] = []
    notes: dict[str, list[str]] = {}
    undecided: dict[str, list[str]] = {}
    for value in common:
        for found in _of_value(a / value, b / value, rng, thresholds):
            rows += [replace(row, what=f"{value}: {row.what}", subject=f"{value}: {row.label}") for row in found.rows]
            loads += [found.load] if any(row.kind is RowKind.WORKLOAD for row in found.rows) else []
            for warning in found.warnings:
                notes.setdefault(warning, []).append(value)
            if found.undecided:
                undecided.setdefault(found.undecided, []).append(value)
    warnings = _with_values(notes, common)
    for name, values in (("A", values_a), ("B", values_b)):
        if alone := [value for value in values if value not in common]:
            warnings.append(f"Only {name} has: {', '.join(alone)}.")
    reasons = _with_values(undecided, common)
    if len(values_b) < _planned_values(b):
        reasons.append("B was interrupted before it had reached all its values")
    if not rows:
        reasons.append("the curves have no measured value in common")
    return Comparison(_named(a), _named(b), tuple(rows), tuple(warnings), "; ".join(reasons), titles.common_part(loads))


def _named(path: Path) -> Recording:
    return Recording(path.resolve().name, {}, (), ())


def _values(curve: Path) -> list[str]:
    names = {run.parent.name for pattern in (SEARCH, ROUNDS) for run in curve.glob(f"*/{pattern}")}
    return sorted(names, key=lambda name: (len(name), name))


def _planned_values(curve: Path) -> int:
    with (curve / CSV).open(newline="", errors="replace") as file:
        return len(list(csv.DictReader(file)))


def _with_values(sentences: dict[str, list[str]], common: Sequence[str]) -> list[str]:
    """Return each message prefixed with the factor values to which it applies. A message about all gets no prefix."""
    found = []
    for sentence, values in sentences.items():
        distinct = dict.fromkeys(values)
        found.append(sentence if len(distinct) == len(common) else f"{', '.join(distinct)}: {sentence}")
    return found


def _of_value(a: Path, b: Path, rng: Random, thresholds: Thresholds) -> Iterator[Comparison]:
    searches = _joined(a, SEARCH), _joined(b, SEARCH)
    if searches[0] and searches[1]:
        yield comparison.of_limits(searches[0], searches[1], thresholds)
    before = _joined(a, ROUNDS)
    after = _joined(b, ROUNDS)
    if before and after:
        found = comparison.compare(before, after, rng, thresholds)
        rates = {sample.cell.offered_per_s for sample in before.samples + after.samples}
        if len(rates) > 1 and all(searches) and settings.generators_of(before) != settings.generators_of(after):
            found = _at_other_rate(found)
        elif len(rates) > 1:
            found = replace(found, undecided=SAME_RATE)
        yield found
    if bool(searches[0]) != bool(searches[1]):
        yield Comparison(_named(a), _named(b), (), ("Only one of the curves has a limit.",))
    for name, value, rounds in (("A", a, before), ("B", b, after)):
        has_lost_run = any(not (run / MANIFEST).exists() for run in (*value.glob(SEARCH), *value.glob(ROUNDS)))
        if has_lost_run or not rounds:
            yield Comparison(_named(a), _named(b), (), (), f"a run of {name} has failed or was interrupted")


def _at_other_rate(found: Comparison) -> Comparison:
    """Judge the failures of rounds whose rates differ, because another load generator has found another limit."""
    before, after = (whole_runs.recorded_failures([result.all for result in run.results]) for run in (found.a, found.b))
    shown = [row for row in found.rows if row.unit != FAILED_UNIT]
    failures = of_failures(RowKind.WORKLOAD, wording.ALL, wording.OURS, before, after)
    undecided = "" if found.b.manifest["held"] else "B is a load test that failed"
    return replace(found, rows=(*shown, *failures), undecided=undecided)


def _joined(value: Path, pattern: str) -> Recording | None:
    """Merge the runs in the subfolders of ``value`` that match ``pattern`` into one ``Recording``.

    It has the samples, verdicts and warnings of all of them.
    """
    runs = [recording.read(path.parent) for path in sorted(value.glob(f"{pattern}/{MANIFEST}"))]
    return pooling.joined(runs) if runs else None
