"""Saves a load test to a directory: its result record, a report with plots, and files in the format of ``bench``.

``dkv-harness compare`` needs several samples to estimate the noise, and a ``bench`` run has one for each round. A load
test has no rounds. So it is divided into equal periods ("stretches") of whole seconds, and each period is saved as if
it were a round.
"""

import math
import os
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from itertools import count
from pathlib import Path
from statistics import fmean
from typing import Any
from urllib.parse import quote

import msgspec

from dkv.notation import counted
from dkv_harness.errors import how_to_install
from dkv_harness.history.records import Validity
from dkv_harness.load.counters.folding import Folded
from dkv_harness.load.counters.latency import rounded
from dkv_harness.load.counters.timeline import BITS, Timeline
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import RAW, Plan
from dkv_harness.load.pacing import limit
from dkv_harness.load.pages import chart
from dkv_harness.load.pages.page import (
    document,
    event_medians,
    picture,
    rates_section,
    requests_section,
    section,
    verdict_banner,
    worst_event,
)
from dkv_harness.load.verdict import answer
from dkv_harness.load.verdict.differences import Subject
from dkv_harness.load.verdict.verdict import FAILED, PASSED, Verdict
from dkv_harness.report import fields, theme
from dkv_harness.results import plots, record, repetitions, statistics, wording
from dkv_harness.results.kept_events import kept_rows
from dkv_harness.results.measurements import (
    CPU_MODEL,
    DEFINITIONS,
    FAULTS,
    HIGHEST_RATE,
    LIMITED_BY,
    Cell,
    EventList,
    Figure,
    Loop,
    Sample,
)
from dkv_harness.results.plots import Curves, Line, Point
from dkv_harness.results.record import Requests
from dkv_harness.results.recording import FIGURES, MANIFEST, RESULT, SAMPLES, RunFiles, encode_result, write_atomically
from dkv_harness.results.request_log import RequestLog, title_of
from dkv_harness.runtime.masking import masked
from dkv_harness.workloads import ycsb

PAGE = "report.html"
SUMMARY = "summary.md"
SECONDS = "seconds.jsonl"
PLOTS = "plots"
LOGS = "logs"
SETTINGS = "settings"
"""The key in the manifest that has the settings which the test ran with."""
HISTORY = "recorded-clients"
"""The folder in which the recorded clients' history and its HTML page are saved if the history is not linearizable."""
MIX_NAMES_MAX = 8
"""The maximum number of request names in the report's line on the request mix. dkv's users have this many names."""
ROUNDS_MAX = 10
"""The maximum number of equal periods into which a test is divided, each of which is saved as one sample.

That is enough for a confidence interval, and each period is still long enough to have a p99.
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Everything that is saved of one test. ``figures`` are the printed lines about the test as a whole."""

    system: str
    cell: Cell
    manifest: dict[str, Any]
    verdict: Verdict
    timeline: Timeline
    figures: Sequence[str]
    listed: EventList | None = None
    """The events in the test's table of events and the settings under which they ran, or None if there were
    no events.
    """
    log: RequestLog = field(default_factory=RequestLog)
    folded: Folded = field(default_factory=Folded)
    logs: Mapping[str, str] = field(default_factory=dict)
    """The end of each node's log, by the node's name."""


def cell_of(options: Namespace, plan: Plan, user_names: Sequence[str], users: int, nodes: int) -> Cell:
    """Describe the test's workload as a ``Cell``, the key by which ``compare`` matches the results of two runs.

    The number of users is stored as the cell's number of connections.
    """
    operation = "+".join(sorted(user_names))
    if plan.workload:
        operation = options.dkv_workload
    elif plan.read_share is not None:
        operation = f"{100 * plan.read_share:g}% gets+{100 - 100 * plan.read_share:g}% sets"
    cell = Cell(
        operation=operation, target=wording.BY_LOCUST,
        level=options.dkv_level, connections=users, value_bytes=plan.value_bytes, nodes=nodes,
        keys=options.dkv_keys, loop=Loop.OPEN if plan.rate_per_s else Loop.CLOSED,
        offered_per_s=math.ceil(plan.rate_per_s or 0),
    )  # fmt: skip
    return cell if plan.has_our_users else cell.without_keys()


def load_of(options: Namespace, plan: Plan) -> dict[str, Any]:
    """Return the flags that shape the load but have no field in ``Cell``. ``compare`` warns if they differ."""
    load = {name: getattr(options, f"dkv_{name}") for name in ("zipf", "think_time", "timeout", "ramp")}
    load |= {"reads": options.dkv_reads} if options.dkv_system == "dkv" else {}
    load |= {"require": masked(options.dkv_require)} if options.dkv_find_limit else {}
    load |= {"events": plan.listed, "event_time": options.dkv_event_time} if plan.events else {}
    return load | {name: sorted(getattr(options, name, None) or ()) for name in ("tags", "exclude_tags")}


def definition_of(options: Namespace, plan: Plan, rates: Sequence[str]) -> dict[str, str]:
    """Describe the details of the workload that ``cell_of`` does not capture.

    ``compare`` refuses to compare two runs whose descriptions differ. So whenever you change what a workload does,
    change its description here too. ``rates`` lists the request rates if the test had more than one.
    """
    definition = {"rate": " then ".join(rates)} if rates else {}
    definition |= {"client": "dkv's Python client, with its retries"} if plan.client != RAW else {}
    definition |= {"repeat": f"the events run {plan.repeat} times"} if plan.repeat > 1 else {}
    if options.dkv_workload in ycsb.WORKLOADS:
        skew = "YCSB's skew" if options.dkv_zipf == ycsb.THETA else f"Zipf {options.dkv_zipf:g} over the records"
        definition["workload"] = f"{skew}, scattered inserts, a read-modify-write is one operation"
    return definition


def holds_a_run(path: Path) -> bool:
    return any((path / name).exists() for name in (MANIFEST, SAMPLES, FIGURES, PAGE, SUMMARY))


def reserve(path: Path) -> None:
    """Create the output directory before the test starts. Raises ValueError if it is unwritable or holds a run."""
    try:
        if holds_a_run(path):
            raise ValueError(f"--dkv-out: {path} holds a run already: name another directory")
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"--dkv-out: {path}: {error.strerror}: name another directory") from error
    if not os.access(path, os.W_OK):
        raise ValueError(f"--dkv-out: {path} cannot be written: name another directory")


def free_place(path: Path) -> Path:
    """Return the first of ``path``, ``path-2``, … that holds no run. One web UI session can run several tests."""
    places = (path if number == 1 else Path(f"{path}-{number}") for number in count(1))
    return next(place for place in places if not holds_a_run(place))


def write(path: Path, outcome: Outcome) -> None:
    """Write all files of the run. Raises Refused and OSError."""
    result = msgspec.structs.replace(outcome.verdict.result, stretches_us=_stretches_by_name(outcome))
    judged = {
        LIMITED_BY: result.limit.limited_by if result.limit else "",
        "cause": result.diagnosis.cause,
        "cause_node": result.diagnosis.node,
        "cause_event": result.diagnosis.event,
        "held": result.held,
        "missed": result.missed,
        "warnings": [warning.text for warning in result.warnings],
        DEFINITIONS: {HIGHEST_RATE: 2},
    }
    files = RunFiles(path, outcome.manifest | judged)
    write_atomically(path / RESULT, encode_result(result))
    for sample in samples(outcome):
        files.sample(sample)
    if outcome.verdict.steps:
        files.figure(_highest_rate(outcome))
    _write_rows(path / SECONDS, _seconds(outcome.timeline))
    if outcome.listed:
        files.events(kept_rows(outcome.listed, outcome.system, 1, outcome.verdict.event_rows, outcome.timeline.zero_s))
    for node, text in outcome.logs.items():
        (path / LOGS).mkdir(exist_ok=True)
        write_atomically(path / LOGS / f"{node}.log", text.encode())
    images = {}
    if outcome.timeline.users:
        images["timeline"] = chart.svg(outcome.timeline, outcome.verdict.costs)
        images["usage"] = chart.usage_svg(outcome.timeline)
    lacking = ""
    try:
        images = {each.stem: plots.svg(each) for each in _over_rate(outcome)} | images
        images = {each.stem: plots.svg(each) for each in repetitions.charts(outcome.verdict.event_rows)} | images
        images |= {each.stem: plots.svg(each) for each in _percentiles(result)}
    except ImportError:
        lacking = f"Some plots need matplotlib: {how_to_install('load')}."
    (path / PLOTS).mkdir(exist_ok=True)
    for stem, image in images.items():
        write_atomically(path / PLOTS / f"{stem}.svg", theme.standalone(image).encode())
    write_atomically(path / PAGE, page(outcome, images, lacking).encode())
    write_atomically(path / SUMMARY, _summary(outcome, list(images)).encode())


def _write_rows(path: Path, rows: Iterator[dict[str, Any]]) -> None:
    write_atomically(path, (msgspec.json.encode(row) + b"\n" for row in rows))


def _highest_rate(outcome: Outcome) -> Figure:
    """Return the highest rate at which ``--dkv-find-limit`` met the requirement, as a ``Figure``.

    Its value is 0 if no rate met the requirement.
    """
    held = limit.best(outcome.verdict.steps)
    return Figure(
        system=outcome.system, name=HIGHEST_RATE, round=1, value=held.rate_per_s if held else 0, unit="/s",
        nodes=outcome.cell.nodes, keys=outcome.cell.keys,
        note="" if limit.next_rate(outcome.verdict.steps) is None else "the test ended before the search did",
    )  # fmt: skip


def samples(outcome: Outcome) -> Iterator[Sample]:
    """Yield one sample for each of the equal periods into which ``stretches`` divides the test.

    In a search for the limit, each step's rate is a separate ``Cell``.
    """
    windows = {outcome.cell: outcome.verdict.window}
    if outcome.verdict.steps:
        windows = {
            msgspec.structs.replace(outcome.cell, offered_per_s=step.rate_per_s): step.window
            for step in outcome.verdict.steps
        }
    for cell, window in windows.items():
        for number, seconds in enumerate(stretches(window.began_s, window.ended_s), 1):
            yield _sample(outcome, cell, window, number, seconds)


def stretches(began_s: float, ended_s: float) -> list[range]:
    """Divide the whole seconds between two times into up to ROUNDS_MAX ranges, whose lengths differ by at most 1."""
    whole = range(math.ceil(began_s), math.floor(ended_s))
    rounds = min(ROUNDS_MAX, len(whole))
    return [whole[len(whole) * number // rounds : len(whole) * (number + 1) // rounds] for number in range(rounds)]


def _stretches_by_name(outcome: Outcome) -> dict[str, list[dict[int, int]]]:
    """Map each request name to a list of latency histograms, one for each of the test's equal periods ("stretches").

    The histograms count only successful requests, in µs.
    """
    log = outcome.log
    if not (log or outcome.folded.is_used):
        return {}
    window = outcome.verdict.window
    routes = window.latencies.routes()
    found: dict[str, list[dict[int, int]]] = {}
    for seconds in stretches(window.began_s, window.ended_s):
        histograms = {route: outcome.folded.successes.during(seconds, route) for route in routes}
        for request in log.ended_between(seconds.start, seconds.stop):
            if request.has_succeeded and request.route in routes:
                histograms[request.route][rounded(round(request.took_s * 1e6), BITS)] += 1
        for route, histogram in histograms.items():
            found.setdefault(title_of(route, routes), []).append(histogram)
    return found


def _sample(outcome: Outcome, cell: Cell, window: Window, number: int, seconds: range) -> Sample:
    timeline = outcome.timeline
    requests = timeline.during(seconds)
    p50, p90, p99, p999, longest = (requests.percentile_ms(at) or 0.0 for at in (50, 90, 99, 99.9, 100))
    cores = [fmean(node.get(at_s, 0.0) for at_s in seconds) for node in timeline.cores.values()]
    return Sample(
        system=outcome.system, cell=cell, round=number, started_s=seconds.start - timeline.zero_s,
        duration_s=len(seconds), generator="locust", completed=requests.succeeded, failed=requests.failed,
        p50_ms=p50, p90_ms=p90, p99_ms=p99, p999_ms=p999, max_ms=longest,
        generator_cores=round(sum(window.cpu_s.values()) / window.seconds, 3), server_cores=round(sum(cores), 3),
        busiest_cores=round(max(cores, default=0.0), 3), load_average=os.getloadavg()[0],
        histogram=statistics.histogram(requests.micros).encode().decode(),
    )  # fmt: skip


def _seconds(timeline: Timeline) -> Iterator[dict[str, Any]]:
    """Yield the chart's data as one dict per second, for ``seconds.jsonl``."""
    times = range(timeline.zero_s, max(timeline.users, default=0))
    for at_s in times[1:]:
        requests = timeline.during([at_s])
        yield {
            "at_s": at_s - times.start,
            "succeeded": requests.succeeded,
            "failed": requests.failed,
            **{name: requests.percentile_ms(at) for name, at in (("p50_ms", 50), ("p99_ms", 99), ("max_ms", 100))},
            "cores": {node: round(cores[at_s], 2) for node, cores in timeline.cores.items() if at_s in cores},
            "memory_bytes": {node: int(used[at_s]) for node, used in timeline.memory_bytes.items() if at_s in used},
            "conditions": [
                span.condition.label for span in timeline.spans if span.from_s < at_s + 1 and span.to_s >= at_s
            ],
        }


def _over_rate(outcome: Outcome) -> Iterator[Curves]:
    """Yield a search's plot of latency against offered rate: the median, the required percentile, and its limit."""
    steps = sorted(
        (step for step in limit.counted_steps(outcome.verdict.steps) if step.window.latencies.successes()),
        key=lambda step: step[0],
    )
    if not steps:
        return
    bounded = next(
        (term for term in outcome.verdict.plan.terms if term.measure.startswith("p") and not term.name), None
    )
    tail = bounded.measure if bounded and bounded.measure != "p50" else "p99"
    median = "median" if wording.style("p50").light == wording.style(tail).light else "p50"

    def line(name: str, values_ms: Sequence[float]) -> Line:
        points = zip(steps, values_ms, strict=True)
        return Line(name, tuple(Point(step.rate_per_s, statistics.spread([value])) for step, value in points))

    lines = [
        line(name, [step.window.latencies.percentile_ms(at) or 0 for step in steps])
        for name, at in ((median, 50), (tail, float(tail[1:])))
    ]
    lines += [line("allowed", [bounded.limit_ms] * len(steps))] if bounded and bounded.limit_ms else []
    ticks: list[int] = []
    room = (steps[-1].rate_per_s / steps[0].rate_per_s) ** 0.08  # the width of a label on the log axis, as a factor
    for step in steps:
        ticks += [step.rate_per_s] if not ticks or step.rate_per_s > ticks[-1] * room else []
    yield Curves(
        "latency-over-rate",
        "Latency by offered load",
        limit.conclusion(outcome.verdict.steps).removeprefix("limit: ").capitalize(),
        "requests per second   (open loop; latency from the intended start)",
        "ms",
        tuple((rate, f"{rate:,}") for rate in ticks),
        tuple(lines),
        log_y=True,
    )


def _percentiles(result: record.Result) -> Iterator[Curves]:
    """Yield the plot of latency by percentile, or nothing if the test is a ``--dkv-find-limit`` search."""
    kinds = {wording.READS: result.reads, wording.WRITES: result.writes}
    lines = tuple(_percentile_line(kind, requests) for kind, requests in kinds.items() if requests.answers_us)
    if lines and not result.limit:
        ticks = tuple((statistics.nines(per_cent), name) for per_cent, name in statistics.TOLD)
        finding = "Over the whole measured time"
        yield Curves(
            "percentiles", "Latency by percentile", finding, "percentile", "ms", ticks, lines, log_x=False, log_y=True
        )


def _percentile_line(kind: str, requests: Requests) -> Line:
    points = []
    for per_cent, _ in statistics.TOLD:
        points.append(Point(statistics.nines(per_cent), statistics.spread([requests.percentile_ms(per_cent) or 0])))
    return Line(kind, tuple(points))


def _title(outcome: Outcome) -> str:
    operation = outcome.cell.operation
    what = wording.operation(outcome.cell) if operation in ycsb.WORKLOADS else operation.replace("+", ", ")
    return f"{outcome.system} under Locust: {what}"


def abstract(outcome: Outcome) -> str:
    """Summarise the test, for the report and for the index of all results."""
    return " ".join(answer.sentences(outcome.verdict, outcome.cell))


def _workload(outcome: Outcome) -> dict[str, str]:
    """Describe the requests that the test made, for its report.

    The flags for value size and keys are included only for dkv's user classes, since other users ignore them.
    """
    verdict = outcome.verdict
    counts = Counter({name: requests.succeeded + requests.failed for name, requests in verdict.result.names.items()})
    shares = [f"{count / counts.total():.0%} {name}" for name, count in counts.most_common(MIX_NAMES_MAX) if count]
    facts = {"mix": ", ".join(shares)}
    if verdict.plan.has_our_users:
        facts["values"] = counted(outcome.cell.value_bytes, "byte")
        keys = verdict.differing(Subject.KEYS).removesuffix(" keys") or f"{outcome.cell.keys:,}"
        facts["keys"] = f"{keys}, with a skew of {outcome.manifest['load']['zipf']:g}"
    if verdict.stored_keys is not None:
        facts["keys in the store"] = f"{verdict.stored_keys:,} at the start"
    elif verdict.plan.has_our_users and verdict.load and not verdict.load.observed.is_preloaded:
        facts["keys in the store"] = "unknown; dkv preloaded none"
    return facts


def _facts(outcome: Outcome) -> Iterator[tuple[str, str]]:
    manifest = outcome.manifest
    timeline = outcome.timeline
    events = (f"{span.condition.label} ({span.when(timeline.zero_s)})" for span in timeline.spans)
    host = manifest["host"]
    facts = {
        "events": "; ".join(events),
        "definition": "; ".join(manifest.get("definition", {}).values()),
        "conditions": manifest.get("conditions"),
        "faults at the start": "; ".join(manifest.get(FAULTS) or ()),
        "load generator": load.observed.generator if (load := outcome.verdict.load) else None,
        "through": manifest.get("load", {}).get("through"),
        **_workload(outcome),
        "reads": manifest.get("load", {}).get("reads") if outcome.verdict.plan.has_our_users else None,
        "settings": ", ".join(f"{name} {value}" for name, value in manifest.get(SETTINGS, {}).items()),
        "command": manifest["command"],
        "versions": ", ".join(manifest["versions"].values()),
        "load generator's host": f"{host['system']}, {host['processors']} CPUs, "
        f"load average before {wording.number(host['load_average_before'])}",
        "load generator's CPU": host.get(CPU_MODEL),
        "begun": fields.in_words(manifest["began"], "began"),
    }
    yield from ((name, value) for name, value in facts.items() if value)


def page(outcome: Outcome, images: dict[str, str], lacking: str = "") -> str:
    """Render ``report.html``, a self-contained page.

    Only the timeline is embedded as markup, and ``chart`` escapes its texts. The other plots are data URLs.
    """
    title = escape(_title(outcome))
    verdict = outcome.verdict
    head = f"<h1>{title}</h1><p>{escape(abstract(outcome))} {escape(lacking)}</p>"
    if verdict.history and verdict.history.validity is Validity.INVALID:
        head += f'<p><a href="{HISTORY}/{PAGE}">The recorded clients&#39; history, and its violation</a></p>'
    if outcome.logs:
        links = (f'<a href="{LOGS}/{quote(node)}.log">{escape(node)}</a>' for node in outcome.logs)
        head += f"<p>The end of each node&#39;s log: {', '.join(links)}</p>"
    parts = [f'<header class="dkv">{head}</header>', verdict_banner(verdict)]
    parts.append(event_medians(verdict.event_rows) or worst_event(verdict.costs))
    parts.append(rates_section(verdict.result))
    parts.append(requests_section(verdict.result))
    for stem, image in images.items():
        if stem == "timeline":
            is_closed_loop = verdict.plan.is_closed_loop
            parts.append(section(outcome.timeline, verdict.costs, verdict.result, is_closed_loop=is_closed_loop))
        elif stem != "usage":  # The timeline's section has it.
            parts.append(picture(stem, image))
    table = escape("\n".join(outcome.figures))
    parts.append(f'<div class="dkv"><h2>Terminal summary</h2><pre class="scroll">{table}</pre></div>')
    facts = {name: value for name, value in _facts(outcome) if name != "events"}
    return document(_title(outcome), parts, facts)


def _summary(outcome: Outcome, stems: Sequence[str]) -> str:
    """Render ``summary.md``, the report as Markdown. Text that comes from users or nodes is put in code blocks."""
    verdict = outcome.verdict
    blocks = [
        f"# {escape(_title(outcome))}",
        f"> {PASSED if verdict.held else FAILED}. {escape(abstract(outcome), quote=False)}",
    ]
    blocks.append(_code([*verdict.conclusion(), *verdict.table(outcome.timeline.zero_s)]))
    blocks += [f"![{stem.replace('-', ' ')}]({PLOTS}/{stem}.svg)" for stem in stems]
    blocks += [_code(outcome.figures), "## Set-up", _code([f"{name}: {value}" for name, value in _facts(outcome)])]
    return "\n\n".join(blocks) + "\n"


def _code(lines: Sequence[str]) -> str:
    return "\n".join(f"    {line}".rstrip() for line in "\n".join(lines).splitlines())
