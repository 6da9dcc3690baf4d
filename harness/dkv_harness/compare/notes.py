"""The notes of a comparison: how it was made, and the reasons to distrust it. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dkv.notation import counted
from dkv_harness.bench import machine_speed
from dkv_harness.compare import event_rows, load_rows, settings
from dkv_harness.compare.rows import (
    OUR_SYSTEMS,
    ComparedRow,
)
from dkv_harness.results import statistics, whole_runs, wording
from dkv_harness.results.changes import (
    Change,
)
from dkv_harness.results.measurements import (
    FAULTS,
    LIMITED_BY,
)
from dkv_harness.results.recording import Recording
from dkv_harness.runtime.terminal import clean


def of_comparison(a: Recording, b: Recording, rows: Sequence[ComparedRow]) -> Iterator[str]:
    yield _method(rows)
    for what in ("host", "versions", "load"):
        differ = settings.differences(a.manifest.get(what), b.manifest.get(what))
        if differ:
            yield f"Different {what}: {differ}."
    if (a.manifest.get(FAULTS) or b.manifest.get(FAULTS)) and (differ := settings.differences(_faults(a), _faults(b))):
        yield f"Different faults at the start: {clean(differ)}."
    if "locust" in (a.manifest.get("kind"), b.manifest.get("kind")):
        yield "The rounds of a load test are stretches of one test, so they are more alike than two tests would be."
        if not (a.results and b.results):
            yield "A run from before 0.13 has no result record: only whole seconds are compared, and no request names."
    if event_rows.have_close_recovery_definitions(a, b):
        yield "Recovery is shown but not judged: dkv 0.16 measures it differently. Repeat the older run to judge it."
    if lengthened := dict.fromkeys(row.what for row in rows if row.verdict is Change.LENGTHENED):
        yield (
            f"Shown but not judged: {'; '.join(lengthened)}. Since dkv 0.17, an event's row lasts as long as its "
            "disturbance. Repeat the older run to judge it."
        )
    yield from of_run("A", a)
    yield from of_run("B", b)
    speeds = machine_speed.bare_rate(a), machine_speed.bare_rate(b)
    if speeds[0] and speeds[1]:
        times = wording.number(statistics.ratio(speeds[1].median, speeds[0].median))
        yield f"Machine baseline: a bare HTTP server had {times} × as much throughput in B as in A."
    peers = [row for row in rows if row.system not in OUR_SYSTEMS and row.verdict in (Change.FASTER, Change.SLOWER)]
    if peers:
        yield f"Peers changed too, in {counted(len(peers), 'row')}: the machine or their versions may differ."


def of_run(name: str, run: Recording) -> Iterator[str]:
    if run.manifest.get("held") is False:
        yield f"{name} FAILED: {clean('; '.join(run.manifest.get('missed', ['its report tells why'])))}"
    for warning in run.manifest.get("warnings", ()):
        yield f"WARNING in {name}: {clean(warning)}"
    if limited_by := run.manifest.get(LIMITED_BY):
        yield f"{name} was limited by {clean(limited_by)}."
    failures = whole_runs.failures_of(run.samples)
    if run.results and not settings.limit_of(run):
        failures = whole_runs.recorded_failures([result.all for result in run.results])
    if failures.failed:
        yield f"In {name} {counted(failures.failed, 'request')} failed ({failures.share:.2%})."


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
