"""Writes a benchmark run's ``summary.md``, ``summary.json`` and plots. ``bench`` calls it at the end of every run.

The summary depends only on the run's stored files, and is reproducible byte for byte: the bootstrap is seeded from the
manifest. A cell is one workload configuration, and a figure is a measurement that is a single number.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from dkv.notation import counted
from dkv_harness.bench import caveats
from dkv_harness.bench.charts import charts_of
from dkv_harness.bench.events import policy, steady_load, tables
from dkv_harness.errors import how_to_install
from dkv_harness.results import plots, recording, statistics, wording
from dkv_harness.results.measurements import CPU_MODEL, Cell, Figure, Loop, Sample
from dkv_harness.results.plots import Chart
from dkv_harness.results.recording import Recording, write_atomically
from dkv_harness.results.statistics import FigureKey, Spread, of_median, of_ratio_of_medians, spread
from dkv_harness.results.wording import OURS


def markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table. A column is right-aligned if its heading begins with a space."""
    align = ["---:" if name.startswith(" ") else "---" for name in head]
    lines = [[name.strip() for name in head], align, *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


def operations(recording: Recording, rng: Random) -> Iterator[tuple[str, str]]:
    """Yield a heading and a table for each operation, with one row per load and system."""
    groups: dict[tuple[object, ...], list[tuple[Cell, Mapping[str, Sequence[Sample]]]]] = {}
    for cell, systems in statistics.by_cell(recording.samples).items():
        groups.setdefault(_group(cell), []).append((cell, systems))
    for cells in groups.values():
        first = cells[0][0]
        of = "p99" if first.loop is Loop.OPEN else "rate"
        head = (
            "load", "system", " connections", " rounds", " operations/s", " p50 ms", " p99 ms",
            f" {of}: {OURS} / system, pair by pair",
            " µs of CPU per operation", " busiest node, cores", " generator, cores",
        )  # fmt: skip
        yield (
            _heading(first),
            markdown_table(head, (row for cell, systems in cells for row in _rows(cell, systems, rng))),
        )


def _group(cell: Cell) -> tuple[object, ...]:
    return (_is_mix(cell) or cell.operation, cell.level, cell.target, cell.loop)


def _is_mix(cell: Cell) -> str:
    return "mix" if cell.operation.startswith(("ycsb-", "mixed-")) else ""


def _heading(first: Cell) -> str:
    name = f"mixed loads {wording.WHERE.get(first.target, '')}" if _is_mix(first) else wording.work(first)
    name = name[0].upper() + name[1:]
    return f"{name}, open loop" if first.loop is Loop.OPEN else name


def load(cell: Cell) -> str:
    """Describe the workload for its row in a summary table, such as ``64 in flight, 1 KiB``.

    Properties that the table's heading already states are left out.
    """
    mix = [wording.operation(cell)] if _is_mix(cell) else []
    return ", ".join([*mix, wording.pressure(cell), *wording.unusual(cell)])


def _rows(cell: Cell, systems: Mapping[str, Sequence[Sample]], rng: Random) -> Iterator[tuple[str, ...]]:
    for system in sorted(systems, key=wording.order):
        samples = systems[system]
        columns = [spread(map(of, samples)) for of in (statistics.rate, statistics.p50, statistics.p99)]
        busiest = spread(sample.busiest_cores for sample in samples)
        generator = spread(sample.generator_cores for sample in samples)
        yield (
            load(cell),
            wording.style(system).label,
            ", ".join(map(str, sorted({sample.connections or cell.connections for sample in samples}))),
            str(len(samples)),
            *map(wording.spread, columns),
            "" if system == OURS else _ratio(cell, systems, system, rng),
            wording.spread(spread(map(statistics.cpu_us, samples))),
            wording.spread(busiest),
            wording.spread(generator),
        )


def _ratio(cell: Cell, systems: Mapping[str, Sequence[Sample]], peer: str, rng: Random) -> str:
    """Format the ratio of dkv's throughput to another system's.

    In an open loop all systems get the same request rate, so the ratio of their p99 latencies is used instead.
    """
    of = statistics.p99 if cell.loop is Loop.OPEN else statistics.rate
    paired = statistics.pairs(systems.get(OURS, ()), systems[peer], of)
    values = statistics.ratios(paired)
    return wording.ratio(values.median, of_median(values.values, rng)) if values else wording.NOTHING


def figures_table(recording: Recording, rng: Random) -> str:
    """Format the table of single-number measurements, such as failover times, or return "" if the run has none."""
    in_parts = len(recording.parts) > 1
    head = (
        *("what", "system", " measurements", " median", " p90", " least–greatest", f" {OURS} / system"),
        *((" part",) if in_parts else ()),
    )
    rows: list[tuple[str, ...]] = []
    for key, systems in statistics.by_figure(recording.figures).items():
        base = OURS if OURS in systems else wording.ONE_GROUP
        for system in sorted(systems, key=wording.order):
            found = spread(figure.value for figure in systems[system])
            beside = ""
            if base in systems and system != base:
                beside = _figure_ratio(systems[base], systems[system], rng)
            rows.append(
                (
                    figure_label(key),
                    wording.style(system).label,
                    str(found.count),
                    f"{wording.number(found.median)} {key.unit}".strip(),
                    wording.number(found.percentile(0.9)),
                    wording.extent(found),
                    beside,
                    *((", ".join(map(str, sorted({figure.part for figure in systems[system]}))),) if in_parts else ()),
                )
            )
    return markdown_table(head, rows) if rows else ""


def _figure_ratio(ours: Sequence[Figure], theirs: Sequence[Figure], rng: Random) -> str:
    """Format the ratio between two systems' values of one measurement, as the median of the per-round ratios.

    If the rounds cannot be paired, because the systems were measured by separate invocations of ``bench``, the ratio of
    their medians is used instead.
    """
    if ratios := statistics.figure_ratios(ours, theirs):
        return wording.ratio(ratios.median, of_median(ratios.values, rng))
    own = spread(figure.value for figure in ours)
    other = spread(figure.value for figure in theirs)
    return wording.ratio(statistics.ratio(own.median, other.median), of_ratio_of_medians(own.values, other.values, rng))


def figure_label(key: FigureKey) -> str:
    """Return a measurement's label, such as ``restart of a node → it serves again, 3 nodes, 1,000,000 keys``."""
    keys = f", {key.keys:,} keys" if key.keys else ""
    return f"{wording.figure_name(key.name).label}, {counted(key.nodes, 'node')}{keys}"


MARKDOWN = "summary.md"
JSON = "summary.json"
PLOTS = "plots"

QUESTION = "How fast is dkv compared with its peers, on this machine, in one run?"
FIGURE_RATIOS = "Ratios are medians of per-round ratios, or ratios of medians with under three paired rounds"
INTERVALS = "Brackets show a ratio's bootstrap confidence interval: 95 %, or less with few rounds."


def write(run_directory: Path) -> None:
    """Write MARKDOWN, JSON and PLOTS/*.svg into the run's directory. Raises Refused if it holds no benchmark run."""
    run = recording.read(run_directory)
    drawn = charts_of(run, Random(run.seed))
    why_not = _draw(run_directory / PLOTS, drawn)
    write_atomically(run_directory / MARKDOWN, markdown(run, drawn, why_not).encode())
    document = msgspec.json.format(msgspec.json.encode(as_data(run)), indent=1)
    write_atomically(run_directory / JSON, document + b"\n")


def _draw(directory: Path, drawn: Sequence[Chart]) -> str:
    """Replace the plots in the directory. Returns why none could be drawn, or ""."""
    for stale in directory.glob("*.svg"):
        stale.unlink()
    try:
        images = {f"{chart.stem}.svg": plots.svg(chart) for chart in drawn}
    except ImportError as error:
        return f"There are no plots: {str(error).rstrip('.')}. For what they need, {how_to_install('bench')}."
    for name, image in images.items():
        directory.mkdir(exist_ok=True)
        (directory / name).write_text(image, "utf-8")
    return ""


def markdown(run: Recording, drawn: Sequence[Chart], why_no_plots: str = "") -> str:
    """Render ``summary.md``: abstract, question, tables, caveats, plots and set-up."""
    sections = [
        f"# {run.manifest.get('title') or f'Side by side: {_systems(run)}'}\n",
        f"> {abstract(run)}\n",
        f"**Question.** {run.manifest.get('question') or QUESTION}\n",
        *_tables(run),
        *_event_tables(run),
        "## Caveats\n",
        "".join(f"- {sentence}\n" for sentence in caveats.caveats(run)) or "The samples themselves show none.\n",
        *_pictures(drawn, why_no_plots),
        "## Set-up\n",
        "".join(f"- {line}\n" for line in setup(run)),
    ]
    return "\n".join(sections)


def _pictures(drawn: Sequence[Chart], why_not: str) -> Iterator[str]:
    if why_not:
        yield f"{why_not}\n"
        return
    if drawn:
        yield "## Plots\n"
    if not all(isinstance(chart, plots.Dots) for chart in drawn):
        yield "Marks are medians; whiskers go from the least to the greatest round.\n"
    for chart in drawn:
        alt = f"{chart.title}. {chart.finding}".replace("[", "(").replace("]", ")")
        yield f"![{alt}]({PLOTS}/{chart.stem}.svg)\n"


def _tables(run: Recording) -> Iterator[str]:
    rng = Random(run.seed)
    if run.samples:
        yield "## Operations\n"
        yield f"Medians of the rounds (least–greatest); {_usual()}, unless a row says otherwise. {INTERVALS}\n"
    for heading, table in operations(run, rng):
        yield f"### {heading}\n"
        yield table
    if figures := figures_table(run, rng):
        yield "## Individual measurements\n"
        sharded = any(figure.system == wording.ONE_GROUP for figure in run.figures)
        yield f"{FIGURE_RATIOS}{f'; {OURS} is that with one group' if sharded else ''}. {INTERVALS}\n"
        yield figures


def _event_tables(run: Recording) -> Iterator[str]:
    if run.events:
        yield "## Events\n"
        yield (
            f"{steady_load.RATE_PER_S} sets and as many gets per second on three nodes, each timed from its intended "
            "start. Every system has its default timeouts and flushes each write. Each cell is `sets; gets`, as "
            "medians of the rounds. After a failure, a stall lasts until a later request has succeeded. A get of "
            "ZooKeeper is a sync and a read; one of NATS asks no majority.\n"
        )
        yield (
            f"A column that names a client of dkv uses that client with its defaults. All others share one policy. "
            f"{policy.DESCRIPTION}\n"
        )
    for table in tables.tables_of(run.events):
        listed = table.listed
        rounds = ", ".join(f"{wording.style(system).label} {table.rounds(system)}" for system in table.systems)
        sentences = [f"Windows of {listed.window_s:g} s. Rounds: {rounds}."]
        sentences += ["Links are cut and slowed in the kernel's network."] if listed.has_kernel_network else []
        sentences += ["All data is on FUSE disks, in the quiet window too."] if listed.has_fuse else []
        yield f"### `{listed.title}`\n"
        yield " ".join([*sentences, *table.left_out()]) + "\n"
        for figure, heading in tables.FIGURES.items():
            yield f"**{heading}**\n"
            yield markdown_table(*table.grid(figure))
        if (floods := table.flood_grid())[1]:
            yield from (f"**{tables.FLOODS}**\n", markdown_table(*floods))


def _usual() -> str:
    cell = wording.USUAL
    return f"values of {wording.size(cell.value_bytes)}, {cell.nodes} nodes, {cell.keys:,} keys"


def abstract(run: Recording) -> str:
    """Summarise the run in a sentence or two, for the summary and for the index of all results."""
    cells = statistics.by_cell(run.samples)
    figures = statistics.by_figure(run.figures)
    counts = {"cell": len(cells), "measurement": len(figures)}
    lists = tables.tables_of(run.events)
    counts["event"] = sum(len(table.listed.commands) for table in lists)
    measured = " and ".join(counted(count, what) for what, count in counts.items() if count) or "no measurement"
    rounds = f", {_rounds(run)}" if run.samples else ""
    conditions = f" ({run.manifest['conditions']})" if run.manifest.get("conditions") else ""
    opening = f"{_systems(run)} in turn{conditions}{rounds}: {_beside_builds(run) or measured}."
    if cells:
        cell = wording.USUAL if wording.USUAL in cells else next(iter(cells))
        rates = {system: spread(map(statistics.rate, samples)) for system, samples in cells[cell].items()}
        return f"{opening} {_shown(wording.place(cell), rates, '/s')}"
    for key, systems in figures.items():
        values = {system: spread(figure.value for figure in those) for system, those in systems.items()}
        return f"{opening} {_shown(figure_label(key), values, f' {key.unit}'.rstrip())}"
    return " ".join([opening, *(f"`{table.listed.title}`: {table.worst()}." for table in lists)])


def _beside_builds(run: Recording) -> str:
    """Summarise this build's throughput relative to each other build of dkv, as a range over the workloads.

    Returns "" unless all other systems in the run are builds of dkv.
    """
    others = {sample.system for sample in run.samples} - {OURS}
    if not others or not all(map(wording.is_other_build, others)):
        return ""
    comparisons = []
    for other in sorted(others):
        pairs = [
            statistics.pairs(systems.get(OURS, ()), systems.get(other, ()), statistics.rate)
            for systems in statistics.by_cell(run.samples).values()
        ]
        if medians := sorted(found.median for found in map(statistics.ratios, pairs) if found):
            least, most = map(wording.number, (medians[0], medians[-1]))
            comparisons.append(f"{least} to {most} × the throughput of {other} in {counted(len(medians), 'cell')}")
    return f"{OURS} has {', '.join(comparisons)}" if comparisons else ""


def _shown(what: str, values: Mapping[str, Spread], unit: str) -> str:
    """Format the measurement that the summary's abstract quotes as an example, with each system's median and range."""
    spreads = (
        f"{wording.style(system).label} {wording.spread(values[system], unit)}"
        for system in sorted(values, key=wording.order)
    )
    return f"{what[0].upper()}{what[1:]}: {', '.join(spreads)}."


def _systems(run: Recording) -> str:
    found = {sample.system for sample in run.samples} | {figure.system for figure in run.figures}
    found |= {row.system for row in run.events}
    if found and found <= {*wording.SHARDING}:
        return "dkv with one Raft group and with several"
    found -= {*wording.SHARDING}
    return ", ".join(wording.style(system).label for system in sorted(found, key=wording.order)) or "nothing"


def _rounds(run: Recording) -> str:
    blocks = [len(those) for systems in statistics.by_cell(run.samples).values() for those in systems.values()]
    return counted(blocks[0], "round") if len(set(blocks)) == 1 else f"{min(blocks)} to {max(blocks)} rounds"


def setup(run: Recording) -> Iterator[str]:
    """Yield the lines of the Set-up section: host, versions, command, configurations and method."""
    manifest = run.manifest
    host = manifest.get("host")
    facts = {
        "host": _host(host) if isinstance(host, Mapping) else host,
        "conditions": manifest.get("conditions"),
        "versions": _versions(manifest),
        "missing": manifest.get("missing"),
        "command": f"`{manifest['command']}`" if manifest.get("command") else None,
        "commit": manifest.get("git") or manifest.get("git_sha"),
        "seed": manifest.get("seed"),
        "begun": manifest.get("began"),
    }
    yield from (f"{label}: {_flat(value)}" for label, value in facts.items() if value not in (None, "", [], {}))
    for number, part in enumerate(run.parts[1:], 2):
        load = wording.number(part.get("host", {}).get("load_average_before", 0.0))
        yield f"part {number}: `{part.get('command')}`, begun {part.get('began')}, load average before {load}"
    for what, configuration in manifest.get("configurations", {}).items():
        yield f"{what}: {'; '.join(filter(None, map(configuration.get, ('version', 'durability'))))}"
    if not run.samples:
        return
    seconds = sorted({round(sample.duration_s, 1) for sample in run.samples})
    length = f"{seconds[0]:g}" if len(seconds) == 1 else f"{seconds[0]:g} to {seconds[-1]:g}"
    loops = " and ".join(f"{loop} loop" for loop in sorted({str(sample.cell.loop) for sample in run.samples}))
    yield (
        f"how: {loops}; {manifest.get('interleaving') or 'systems in turn within each round'}; {_rounds(run)}, blocks "
        f"of {length} s; load by {', '.join(sorted({sample.generator for sample in run.samples}))}"
    )
    if Loop.OPEN in {sample.cell.loop for sample in run.samples}:
        yield "open loop: latencies count from the intended moment of sending, whatever became of the request before"


def _versions(manifest: Mapping[str, Any]) -> Any:
    """Return the software versions in the run's manifest, except those of the systems under test.

    The summary shows those with each system's configuration.
    """
    versions = manifest.get("versions")
    measured = manifest.get("configurations", {})
    if not isinstance(versions, Mapping):
        return versions
    return {name: versions[name] for name in versions if not any(what.startswith(f"{name}, ") for what in measured)}


def _host(host: Mapping[str, Any]) -> dict[str, Any]:
    """Return the manifest's description of the host, with readable units."""
    facts = dict(host)
    if model := facts.pop(CPU_MODEL, None):
        facts["CPU"] = model
    if isinstance(memory := facts.pop("memory_bytes", None), int):
        facts["memory"] = f"{memory / 2**30:.0f} GiB"
    if isinstance(load := facts.pop("load_average_before", None), int | float):
        facts["load average before"] = wording.number(load)
    return facts


def _flat(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {_flat(each)}" for key, each in value.items())
    return ", ".join(map(_flat, value)) if isinstance(value, list) else str(value)


def as_data(run: Recording) -> dict[str, Any]:
    """Return the contents of ``summary.json``. Infinite values of cells and figures are encoded as null."""
    return {
        "schema_version": 1,
        "abstract": abstract(run),
        "cells": [
            {
                "cell": cell,
                "system": system,
                "connections": sorted({sample.connections or cell.connections for sample in samples}),
                "failed": sum(sample.failed for sample in samples),
                "rate_per_s": _numbers(spread(map(statistics.rate, samples))),
                "p50_ms": _numbers(spread(map(statistics.p50, samples))),
                "p99_ms": _numbers(spread(map(statistics.p99, samples))),
                "cpu_us_per_operation": _numbers(spread(map(statistics.cpu_us, samples))),
            }
            for cell, systems in statistics.by_cell(run.samples).items()
            for system, samples in systems.items()
        ],
        "figures": [
            {"figure": key, "system": system, "values": _numbers(spread(figure.value for figure in those))}
            for key, systems in statistics.by_figure(run.figures).items()
            for system, those in systems.items()
        ],
        "events": [each for table in tables.tables_of(run.events) for each in table.data()],
        "caveats": list(caveats.caveats(run)),
    }


def _numbers(values: Spread) -> dict[str, float | int]:
    q1 = values.percentile(0.25)
    q3 = values.percentile(0.75)
    return {"count": values.count, "low": values.low, "q1": q1, "median": values.median, "q3": q3, "high": values.high}
