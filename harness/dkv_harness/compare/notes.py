"""The notes of a comparison: how it was made, and the reasons to distrust it. Pure."""

from collections.abc import Iterator, Sequence

from dkv.notation import counted
from dkv_harness.bench import machine_speed
from dkv_harness.compare import load_rows, settings, titles
from dkv_harness.compare.rows import (
    OUR_SYSTEMS,
    ComparedRow,
)
from dkv_harness.results import event_table, statistics, whole_runs, wording
from dkv_harness.results.changes import (
    Change,
)
from dkv_harness.results.measurements import (
    FAULTS,
    LIMITED_BY,
)
from dkv_harness.results.recording import Recording, machine
from dkv_harness.runtime.terminal import clean


def of_comparison(a: Recording, b: Recording, rows: Sequence[ComparedRow]) -> Iterator[str]:
    if not (a.is_load_test and b.is_load_test):  # All load tests are compared in one way, which the manual describes.
        yield _method(rows)
    yield from of_machines(a, b)
    for what in ("versions", "load"):
        if differ := settings.differences(a.manifest.get(what), b.manifest.get(what)):
            yield f"Different {what}: {differ}."
    if differ := settings.differences(*(" and ".join(sorted(settings.generators_of(run))) for run in (a, b))):
        yield f"Different load generator: {differ}. So limits and latencies are shown, but not judged."
    named_faults = []
    if (a.manifest.get(FAULTS) or b.manifest.get(FAULTS)) and (differ := settings.differences(_faults(a), _faults(b))):
        yield f"Different faults at the start: {clean(differ)}."
        named_faults = [clean(fault) for run in (a, b) for fault in run.manifest.get(FAULTS) or ()]
    if (a.is_load_test or b.is_load_test) and not (a.results and b.results):
        yield "A run from before 0.13 has no result record: only whole seconds are compared, and no request names."
    redefined = [titles.title(row) for row in rows if row.verdict is Change.REDEFINED]
    if redefined and not settings.mismatch(a, b) and settings.have_alike_limits(a, b) is not False:
        yield (
            f"Shown but not judged: {'; '.join(redefined)}. The runs' versions of dkv define that differently. Repeat "
            "the older run to judge it."
        )
    yield from (note for note in of_runs(a, b) if not note.endswith(tuple(named_faults)))
    speeds = machine_speed.bare_rate(a), machine_speed.bare_rate(b)
    if speeds[0] and speeds[1]:
        times = wording.number(statistics.ratio(speeds[1].median, speeds[0].median))
        yield f"Machine baseline: a bare HTTP server had {times} × as much throughput in B as in A."
    peers = [row for row in rows if row.system not in OUR_SYSTEMS and row.verdict in (Change.FASTER, Change.SLOWER)]
    if peers:
        yield f"Peers changed too, in {counted(len(peers), 'row')}: the machine or their versions may differ."


def of_machines(a: Recording, b: Recording) -> Iterator[str]:
    if differ := settings.differences(machine(a.manifest), machine(b.manifest)):
        yield f"Different host: {differ}."
    if a.cpu_model and b.cpu_model and a.cpu_model != b.cpu_model:
        yield f"Different CPU: {clean(a.cpu_model)} → {clean(b.cpu_model)}."


def of_runs(a: Recording, b: Recording) -> Iterator[str]:
    """Yield the notes on each run by itself. One that holds for both runs is yielded once."""
    of_a = [*_of_run(a)]
    of_b = [*_of_run(b)]
    for note in dict.fromkeys(of_a + of_b):
        names = [name for name, own in (("A", of_a), ("B", of_b)) if note in own]
        before, after = note
        yield f"{before}{' and '.join(names)}{after}"


def _of_run(run: Recording) -> Iterator[tuple[str, str]]:
    """Yield each note on a run as the texts before and after the run's name."""
    if run.manifest.get("held") is False:
        yield "", f" FAILED: {clean('; '.join(run.manifest.get('missed', ['its report tells why'])))}"
    for warning in run.manifest.get("warnings", ()):
        yield "WARNING in ", f": {clean(warning)}"
    if limited_by := run.manifest.get(LIMITED_BY):
        yield "The search in ", f" was limited by {clean(limited_by)}."
    failures = whole_runs.failures_of(run.samples)
    if run.results and not settings.limit_of(run):
        failures = whole_runs.recorded_failures([result.all for result in run.results])
    if failures.failed:
        yield "In ", f" {counted(failures.failed, 'request')} failed ({failures.share:.2%})."
    if run.is_load_test and (interrupted := {row.number for row in run.events if row.cost.is_interrupted}):
        yield "In ", f" {event_table.interruption(sorted(interrupted))}, which counts as ∞."


def of_unmatched(a: Recording, b: Recording) -> Iterator[str]:
    for name, one, other in (("A", a, b), ("B", b, a)):
        if load_rows.names_of(other) and (alone := load_rows.names_of(one) - load_rows.names_of(other)):
            yield f"Only {name} has the requests: {clean(', '.join(sorted(alone)))}."
        lost = statistics.by_cell(one.samples).keys() - statistics.by_cell(other.samples).keys()
        if lost:
            yield f"Only {name} has: {'; '.join(sorted(map(wording.place, lost)))}."


def _method(rows: Sequence[ComparedRow]) -> str:
    if any(row.paired is not None for row in rows):
        return "The two runs were interleaved, so B/A is the median of the rounds' own ratios."
    apart = "The two runs were not interleaved: whatever changed on the machine between them is in B/A."
    if any(row.peer for row in rows):
        return f"{apart} dkv is judged by its ratio to a peer that both runs have."
    return f"{apart} No peer is in both runs, so a change of the machine cannot be told from a change of dkv."


def _faults(run: Recording) -> str:
    faults = run.manifest.get(FAULTS)
    return "unknown" if faults is None else "; ".join(faults) or "none"
