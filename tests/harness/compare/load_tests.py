"""Synthetic load tests, as ``compare`` reads them from their directories, and ways to judge them."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner
from dkv_harness.cli.main import verbs
from dkv_harness.compare import history
from dkv_harness.compare.history import Kept
from dkv_harness.results import event_documents, recording, statistics
from dkv_harness.results.causes import Profile
from dkv_harness.results.changes import DEFAULTS
from dkv_harness.results.event_costs import costs, with_outside
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.kept_events import kept_rows
from dkv_harness.results.measurements import HIGHEST_RATE, EventList, Figure
from dkv_harness.results.record import Caveat, Limit, Requests, Result
from dkv_harness.results.recording import Recording, RunFiles
from dkv_harness.results.request_log import Request

from tests.harness.bench import synthetic

STRETCHES = 5
BUSY_MACHINE = {"profile": Profile(other_programs=0.7, locust_core_wait=0.4)}
BUSY_GENERATOR = {"warnings": (Caveat("the load generator was too busy.", is_generator_delay=True),)}
FAILED = {"held": False, "missed": ("requirement MISSED: p99<1ms",)}
BROKEN = {"held": False, "missed": ("guarantee MISSED: two leaders",), "broken_guarantees": ("two leaders",)}


def load_test(
    latency_ms: float = 10,
    *,
    rate_per_s: int = 100,
    failed: int = 0,
    users: int = 8,
    stall_s: float | None = None,
    stretches_ms: Sequence[float] = (),
    **fields: Any,
) -> Recording:
    """Return a test whose requests all take ``latency_ms``, or in each second what ``stretches_ms`` says.

    With ``stall_s`` it has a kill that stalls one request for so long. ``fields`` go into its ``Result``.
    """
    stretches = [{round(1e3 * ms): rate_per_s} for ms in stretches_ms or [latency_ms] * STRETCHES]
    samples = tuple(
        synthetic.sample(
            Random(1), "dkv", synthetic.set_cell(users), number, generator="locust", duration_s=1,
            completed=rate_per_s, failed=0, histogram=statistics.histogram(counts).encode().decode(),
        )
        for number, counts in enumerate(stretches)
    )  # fmt: skip
    answers_us = sum(map(Counter, stretches), Counter())
    requests = Requests(succeeded=answers_us.total(), failed=failed, rate_per_s=rate_per_s, answers_us=dict(answers_us))
    result = Result(duration_s=len(stretches), all=requests, **fields)
    manifest = {"kind": "locust", "held": result.held, "began": "2027-01-05T02:43:00+00:00", "load": {"zipf": 0.99}}
    manifest["versions"] = {"dkv": "dkv 0.17.0 (plain)"}
    events = () if stall_s is None else kill(stall_s)
    return Recording("run", manifest, samples, (), events, (result,))


def kill(stall_s: float, *, failed: int = 0) -> tuple:
    """Return the rows of a kill at 100 s, in a test that lasts until 110 s. What its row leaves is in ``rest``."""
    requests = [Request(96 + at / 100, 0.002, True, "") for at in range(1400)]
    requests[405] = requests[405]._replace(took_s=stall_s)
    for at in range(410, 410 + failed):
        requests[at] = requests[at]._replace(code="NO_LEADER")
    window = EventWindow("kill leader", 100, 100, 104)
    rows = with_outside(costs(requests, [EventWindow("quiet", 96, 96, 100), window]), requests)
    listed = EventList("", ("kill leader",), 4, False, False)
    return tuple(kept_rows(listed, "dkv", 1, rows, 96))


def outage(in_kill: int, in_start: int, version: str = "", lacks: str = "") -> Recording:
    """Return a test with these failures in its two events, as read from the files of this or an older ``version``."""
    rows: list[EventResult] = []
    for command, failed in (("quiet", 0), ("kill all", in_kill), ("start all", in_start)):
        row = EventResult(EventWindow(command), 9, slow_per_cent=1, recovery_ms=0, requests=800)
        document = event_documents.whole(len(rows), replace(row, failures=Counter(TIMEOUT=failed)), 0)
        document.pop(lacks, None)
        if version:
            del document["definitions"]["failed"]
        if version == "0.17":
            del document["failed_later"]
        rows.append(event_documents.from_whole(document))
    listed = EventList("", ("kill all", "start all"), 4, False, False)
    return replace(load_test(), events=tuple(kept_rows(listed, "dkv", 1, rows, 0)))


def keep(path: Path, run: Recording) -> str:
    """Write the test's files, and return its directory as an argument for ``compare``."""
    files = RunFiles(path, dict(run.manifest))
    for sample in run.samples:
        files.sample(sample)
    if run.events:
        files.events(run.events)
    (path / recording.RESULT).write_bytes(recording.encode_result(run.results[0]))
    return str(path)


def kept(folder, *latencies_ms):
    return [keep(folder / f"night-{number:02}", load_test(ms)) for number, ms in enumerate(latencies_ms, 1)]


def with_names(latencies_ms, **fields):
    """Return a test of 10 ms with these request names, each with its latency."""
    stretches_us = {name: [{round(1e3 * ms): 100}] * STRETCHES for name, ms in latencies_ms.items()}
    names = {
        name: Requests(succeeded=100 * STRETCHES, answers_us={round(1e3 * ms): 100 * STRETCHES})
        for name, ms in latencies_ms.items()
    }
    return load_test(names=names, stretches_us=stretches_us, **fields)


def judged(*runs, accepted=None, thresholds=DEFAULTS):
    tests = [Kept(f"night-{number}", run, number == accepted) for number, run in enumerate(runs, 1)]
    return history.judge(tests, thresholds)


def search(rate_per_s):
    run = load_test(limit=Limit(rate_per_s, "p99<100ms", "the cluster"))
    return replace(run, figures=(Figure(system="dkv", name=HIGHEST_RATE, round=1, value=rate_per_s, unit="/s"),))


def compare(*words):
    return CliRunner().invoke(verbs, ["compare", *map(str, words)])
