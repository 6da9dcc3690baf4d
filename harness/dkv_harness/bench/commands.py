"""Implements ``dkv-harness bench``, whose options are defined in ``cli/bench.py``.

``bench`` turns the options into a ``Plan``. It measures the plan's cells (workload configurations), then its groups of
figures (single numbers such as failover times), and writes the summary.
"""

import compileall
import json
import math
import os
import platform
import random
import resource
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
import uvloop

import dkv
from dkv.errors import BenchExit
from dkv.notation import counted
from dkv_harness.bench import (
    build_comparison,
    clients,
    costs,
    failovers,
    machine_speed,
    matrix,
    overview,
    run,
    scaling,
    sharding,
    slices,
    watches,
)
from dkv_harness.bench.contenders import Contender
from dkv_harness.bench.events import rounds as event_rounds
from dkv_harness.bench.hosts import RELAY_COST, hosts_with
from dkv_harness.bench.progress import Progress, showing_progress
from dkv_harness.bench.run import MatrixRun, MatrixStage
from dkv_harness.bench.runner import Runner
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.systems.lineup import Programs
from dkv_harness.bench.systems.sharded_nodes import ShardedNodes
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.cluster.processes.builds import builds, part, this_build
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.errors import HarnessError, Refused, UsageError, how_to_install
from dkv_harness.experiment.event_targets import prepare_network
from dkv_harness.results import recording, wording
from dkv_harness.results.measurements import Cell
from dkv_harness.results.recording import RunFiles
from dkv_harness.runtime import signals
from dkv_harness.runtime.conditions_text import conditions_in
lazy from dkv_harness.bench import summary

PACKAGES = ("dkv", "dkv_harness")


def compile_bytecode() -> str:
    """Compile dkv and the testbed to bytecode, as an installer does. Return a message if that fails, else "".

    A checkout has no bytecode if PYTHONDONTWRITEBYTECODE is set, and compiling takes a third of a node's start-up time.
    """
    for package in PACKAGES:
        spec = find_spec(package)
        places = (spec.submodule_search_locations if spec else None) or ()
        if not all(compileall.compile_dir(place, quiet=2) for place in places):
            return f"the bytecode of {package} could not be written, so each start of a node compiled it"
    return ""


@dataclass(frozen=True, slots=True)
class FigureGroup:
    """One choice of ``--figures``: a set of single-number measurements, such as failover times, that are taken
    together.

    ``repetitions`` is the default number of rounds, ``minutes`` is about how long those take, and ``what`` describes
    the set.
    """

    measure: Callable[[Runner, Sequence[str], int], Awaitable[None]]
    repetitions: int
    minutes: float
    what: str
    is_of_load: bool = True
    """Whether the result depends on the client protocol. If not, etcd is measured once, not over both JSON and gRPC."""


GROUPS: Mapping[str, FigureGroup] = {
    "overview": FigureGroup(overview.measure, 5, 10, "1, 4 and 64 clients, and reads under write load"),
    "failover": FigureGroup(failovers.failovers, 20, 4, "kill -9 of the leader to the next acknowledged write", False),
    "first-write": FigureGroup(
        failovers.first_writes, 5, 4, "start of 3 and of 5 nodes to the first acknowledged write", False
    ),
    "costs": FigureGroup(costs.costs, 5, 2, "CPU time, disk and network per set"),
    "keys": FigureGroup(costs.key_costs, 1, 6, "memory and disk for each key, restart; 1e5 and 1e6 keys", False),
    "install": FigureGroup(failovers.installs, 3, 4, "p99 of sets while a snapshot of 1e6 keys is installed (dkv)"),
    "openloop": FigureGroup(scaling.offered_rates, 5, 4, "write latency by offered load, in an open loop"),
    "growth-nodes": FigureGroup(scaling.by_nodes, 5, 4, "write throughput with 3, 5 and 7 nodes, in turn"),
    "growth-keys": FigureGroup(scaling.by_keys, 5, 7, "write throughput with 1e3, 1e5 and 1e6 keys, in turn"),
    "watches": FigureGroup(watches.delays, 5, 1, "delay from a set to its event at 100 watchers (dkv, etcd)", False),
    "pipelining": FigureGroup(clients.pipelining, 5, 2, "64 requests on one connection and on 64 (dkv)"),
    "clients": FigureGroup(clients.clients, 5, 3, "sets of 1 and 8 clients, and of one AsyncClient (builds of dkv)"),
    "import": FigureGroup(clients.imports, 5, 1, "throughput of dkv import (builds of dkv)"),
    "calm": FigureGroup(
        failovers.false_elections, 1, 11, "elections without a reason in ten minutes under full load (dkv)"
    ),
}


def chosen_figures(words: str) -> tuple[str, ...]:
    """Parse ``--figures``: comma-separated group names, "all" or "none". Raises UsageError for an unknown name."""
    names = [word.strip() for word in words.split(",") if word.strip() and word.strip() != "none"]
    if names == ["all"]:
        return tuple(GROUPS)
    if unknown := [name for name in names if name not in GROUPS]:
        raise UsageError(f"unknown --figures value {unknown[0]!r}: choose from {', '.join(GROUPS)}")
    return tuple(dict.fromkeys(names))


async def measure_figures(
    runner: Runner, systems: Sequence[str], groups: Mapping[str, FigureGroup], repetitions: int | None
) -> None:
    """Take each set of measurements that ``--figures`` selects, in order. If one set fails, the run continues."""
    left_s = 60.0 * sum(group.minutes for group in groups.values())
    for name, group in groups.items():
        runner.progress.begin(f"figures: {group.what}", left_s)
        async with runner.part(f"figures {name}"):
            is_twice = not group.is_of_load and wording.ETCD_JSON in systems
            measured = [system for system in systems if not (is_twice and system == wording.ETCD_GRPC)]
            await group.measure(runner, measured, repetitions or group.repetitions)
        left_s -= 60.0 * group.minutes


@dataclass(frozen=True, slots=True)
class Plan:
    """What a run will measure, according to the options."""

    systems: Sequence[str]
    missing: Sequence[str]
    """A message for each system that dkv should be compared with but that is not installed."""
    cells: Sequence[Cell]
    groups: Mapping[str, FigureGroup]
    make: Callable[[str, Path, int], Contender]
    """Creates a cluster, not yet started, from a system's name, a directory and a number of nodes."""
    manifest: Mapping[str, Any]
    """The manifest's fields that depend on the kind of run."""
    handicaps: Sequence[str] = ()
    """A warning for each system that cannot be run at its full speed."""


def _programs(options: Mapping[str, Any]) -> Programs:
    return Programs(
        node_command=options["node_command"],
        etcd=options["etcd"],
        port_offset=options["port_offset"],
        builds=builds(options["build"]),
        hosts=options["hosts"],
        tls=options["tls"],
    )


def _own_command() -> list[str]:
    return [*module_command("dkv_harness"), *sys.argv[1:]]


def _require_histograms() -> None:
    if find_spec("hdrh") is None:
        raise Refused(f"recording latencies needs hdrhistogram, which is not installed: {how_to_install('bench')}")


def _comparison_plan(options: Mapping[str, Any]) -> Plan:
    _require_histograms()
    programs = _programs(options)
    systems, missing = lineup.present(lineup.chosen(options["against"], programs.builds), programs)
    cells = matrix.narrowed(matrix.MATRICES[options["matrix"]](), options["only"])
    groups = {name: GROUPS[name] for name in chosen_figures(options["figures"])}
    if not cells and not groups:
        raise UsageError("nothing to measure: give --matrix, or --figures, or both")
    manifest = {"versions": {"dkv": dkv.BUILD, "python": platform.python_version()}}
    make = partial(lineup.make, programs=programs)
    return Plan(systems, missing, cells, groups, make, manifest, lineup.handicaps(systems, programs))


def _sharding_plan(options: Mapping[str, Any], given: Sequence[str]) -> Plan:
    if useless := [name for name in ("against", "figures", "repetitions", "etcd") if name in given]:
        raise UsageError(
            f"--matrix shards compares only configurations of dkv with each other: leave out --{useless[0]}"
        )
    if unknown := [name for name in options["only"] if name not in sharding.PARTS]:
        raise UsageError(f"--matrix shards has no part called {unknown[0]!r}: there are {', '.join(sharding.PARTS)}")
    if len(options["build"]) > 1:
        raise UsageError(
            "--matrix shards takes only one --build, which is compared with this dkv on a single Raft group"
        )
    ours = this_build(options["node_command"])
    block_s = options["seconds"] if "seconds" in given else sharding.BLOCK_S
    systems = dict.fromkeys((wording.ONE_GROUP, *sharding.SHAPES, wording.PER_NODE), ours)
    if options["build"]:
        (systems[wording.BEFORE],) = builds(options["build"])
    groups = {
        name: FigureGroup(partial(sharding.measure, name, block_s), options["rounds"], *sharding.PARTS[name][1:])
        for name in options["only"] or sharding.PARTS
    }

    def make(system: str, path: Path, count: int) -> Contender:
        layout = sharding.PER_NODE_LAYOUT if system == wording.PER_NODE else ONE_GROUP
        build = replace(systems[system], name=system)
        return ShardedNodes(path, count, build, options["port_offset"], layout, options["hosts"])

    manifest = {"question": sharding.QUESTION, "versions": {"dkv": ours.version}, "seconds": block_s}
    return Plan([*systems], (), (), groups, make, manifest)


def _events_plan(options: Mapping[str, Any], given: Sequence[str]) -> Plan:
    if useless := [name for name in ("only", "figures", "repetitions") if name in given]:
        raise UsageError(f"--matrix events takes --events, --clients, --rounds and --seconds: leave out --{useless[0]}")
    events = event_rounds.parse(options["events"])
    title = " ".join(options["events"].split())
    programs = _programs(options)
    present, missing = lineup.present(lineup.chosen(options["against"], programs.builds), programs)
    systems = event_rounds.chosen(options["clients"], present)
    rounds = options["rounds"] if "rounds" in given else event_rounds.ROUNDS
    window_s = options["seconds"] if "seconds" in given else event_rounds.WINDOW_S
    has_kernel = programs.hosts.kernel is not None or prepare_network(events, _own_command())
    run = event_rounds.EventRounds(title, events, window_s, programs, has_kernel)
    minutes = event_rounds.minutes(events, window_s, len(systems), rounds)
    groups = {"events": FigureGroup(run.measure, rounds, minutes, f"{title}, {counted(rounds, 'round')}")}
    versions = {"dkv": dkv.BUILD, "python": platform.python_version()}
    manifest = {"question": event_rounds.QUESTION, "versions": versions, "rounds": rounds, "seconds": window_s}
    return Plan(systems, missing, (), groups, partial(lineup.make, programs=programs), manifest)


def _builds_plan(options: Mapping[str, Any], given: Sequence[str]) -> Plan:
    useless = [name for name in ("against", "figures", "repetitions", "etcd") if name in given]
    if useless := [name for name in useless if options[name] != "none"]:
        raise UsageError(
            f"--matrix builds compares only builds of dkv: leave out --{useless[0]}, or choose another --matrix"
        )
    if not options["build"]:
        raise UsageError("--matrix builds needs another build to compare with: name its folder with --build")
    _require_histograms()
    programs = _programs(options)
    systems = lineup.chosen("none", programs.builds)
    cells = matrix.narrowed(matrix.builds(), options["only"])
    sample_s = options["seconds"] if "seconds" in given else slices.SAMPLE_S
    sliced = slices.SlicedRun(cells, sample_s, None if "rounds" in given else options["tolerance"])
    rounds = options["rounds"]
    minutes = rounds * slices.round_s(len(cells), len(systems), sample_s) / 60
    what = f"{counted(len(cells), 'cell')} in {counted(rounds, 'round')}"
    manifest = {
        "question": slices.QUESTION,
        "versions": {"dkv": dkv.BUILD, "python": platform.python_version()},
        "seconds": sample_s,
        "interleaving": slices.METHOD,
    }
    groups = {"builds": FigureGroup(sliced.measure, rounds, minutes, what)}
    return Plan(systems, (), (), groups, partial(lineup.make, programs=programs), manifest)


def _plan(options: Mapping[str, Any], given: Sequence[str]) -> Plan:
    if options["tolerance"] is not None and not options["build"]:
        raise UsageError("--tolerance compares this dkv against another build: name its folder with --build")
    if options["tolerance"] is not None and options["matrix"] in ("events", "shards"):
        raise UsageError(f"--tolerance cannot be used with --matrix {options['matrix']}: leave out one of the two")
    if options["matrix"] == "events":
        return _events_plan(options, given)
    if useless := [name for name in ("events", "clients") if name in given]:
        raise UsageError(f"--{useless[0]} can be used only with --matrix events")
    if options["matrix"] == "builds":
        return _builds_plan(options, given)
    return _sharding_plan(options, given) if options["matrix"] == "shards" else _comparison_plan(options)


TLS_MATRICES = ("quick", "ycsb", "full", "none")
TLS_FIGURES = "overview"


def _check_tls(options: Mapping[str, Any]) -> None:
    """Raise UsageError unless all systems and load generators that the options select can use TLS."""
    if options["matrix"] not in TLS_MATRICES:
        raise UsageError(
            f"--matrix {options['matrix']} cannot use TLS: leave out --tls, or choose a --matrix from "
            f"{', '.join(TLS_MATRICES)}"
        )
    for name in chosen_figures(options["figures"]):
        if name != TLS_FIGURES:
            raise UsageError(f"--figures {name} cannot use TLS: leave out --tls, or give --figures {TLS_FIGURES}")
    for system in lineup.chosen(options["against"]):
        if system not in (wording.OURS, wording.ETCD_GRPC):
            name = "etcd-json" if system == wording.ETCD_JSON else system
            raise UsageError(
                f"{name} cannot be measured with TLS: leave out --tls, or give --against {wording.ETCD_GRPC} or "
                "--against none"
            )


SEEDS = 2**31
OTHERS_PER_PROCESSOR = 0.5
"""The load average per CPU above which the machine counts as busy before a run."""


def bench(given: Sequence[str], *, as_json: bool, **options: Any) -> int:
    """Run the benchmark and return the exit code. ``given`` names the options that were typed. Raises HarnessError."""
    options.setdefault("tolerance", None)
    if options["tolerance"] is not None and "matrix" not in given:
        options["matrix"] = "builds"
    if options["tls"]:
        if "against" not in given:
            options["against"] = wording.ETCD_GRPC
        _check_tls(options)
    with hosts_with(options["round_trip_s"], options["flush_s"], _own_command()) as hosts:
        return _bench(_plan({**options, "hosts": hosts}, given), options, as_json)


def _bench(plan: Plan, options: Mapping[str, Any], as_json: bool) -> int:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A cell may need a thousand connections, and a sharded cluster more.
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    wanted = run.stages(plan.cells, plan.systems, options["rounds"], matrix.is_able)
    files, seed = _files(options, plan)
    if uncompiled := compile_bytecode():
        files.add("remarks", uncompiled)
    if options["round_trip_s"]:
        files.add("remarks", RELAY_COST)
    for handicap in plan.handicaps:
        files.add("remarks", handicap)
    stages = run.remaining(wanted, files.taken)

    def make(system: str, nodes: int, folder: str) -> Contender:
        return plan.make(system, files.nodes / folder, nodes)

    async def measure(runner: Runner) -> None:
        if stages:
            async with machine_speed.calibrating(files) as calibrate:
                await MatrixRun(runner, stages, options["seconds"], calibrate).run()
        elif "overview" in plan.groups:
            async with machine_speed.calibrating(files) as calibrate:
                await calibrate()
        await measure_figures(runner, plan.systems, plan.groups, options["repetitions"])

    try:
        with showing_progress(as_json=as_json) as progress:
            notes = (
                *plan.missing,
                *plan.handicaps,
                *_load_warning(),
                *inexact(link_s=options["round_trip_s"], flush_s=options["flush_s"]),
                *_unsupported_cells(plan.cells, plan.systems),
                *_already_measured(wanted, stages),
            )
            for sentence in (*notes, *_time_estimates(stages, plan.groups, options)):
                progress.say(sentence)
            runner = Runner(make, files, progress, seed, options["seconds"])
            code = _execute(lambda: measure(runner), files, progress)
            if runner.broken:
                files.note("ended", f"broken off: {', '.join(runner.broken)}")
    finally:
        verdict = _conclude(files.path, options["tolerance"], as_json)
    return code or (BenchExit.TROUBLE if runner.broken else verdict)


def _files(options: Mapping[str, Any], plan: Plan) -> tuple[RunFiles, int]:
    """Create the run's files, or open those of ``--into``. Return them and the random seed. Raises HarnessError."""
    into = options["into"]
    if into is not None and options["out"] is not None:
        raise UsageError("--out starts a new run and --into adds to an existing one: give only one of them")
    earlier = recording.read(into) if into is not None else None
    drawn = earlier.seed if earlier else random.SystemRandom().randrange(SEEDS)
    seed = drawn if options["seed"] is None else options["seed"]
    began = datetime.now(UTC)
    out = into or options["out"] or Path("results") / began.strftime(f"%Y-%m-%d-%H%M%S-bench-{options['matrix']}")
    return RunFiles(out, _manifest(options, seed, plan), earlier), seed


def _already_measured(wanted: Sequence[MatrixStage], left: Sequence[MatrixStage]) -> Iterator[str]:
    """Yield a message if some samples are skipped because the run that ``--into`` continues already has them."""
    before, now = (sum(block.counts for stage in stages for block in stage.blocks) for stages in (wanted, left))
    if now < before:
        yield f"skipping {before - now} of {before} samples: the run already has their rounds"


def _load_warning() -> Iterator[str]:
    """Yield a warning if the machine is busy. Call it before any node starts, so that only other programs count."""
    load = os.getloadavg()[0]
    processors = os.cpu_count() or 1
    if load > OTHERS_PER_PROCESSOR * processors:
        yield (
            f"this machine is busy already (load average {load:.1f} on {counted(processors, 'CPU')}): "
            "ratios should hold, but rates and latencies will be worse"
        )


def _time_estimates(
    stages: Sequence[MatrixStage], groups: Mapping[str, FigureGroup], options: Mapping[str, Any]
) -> Iterator[str]:
    blocks = sum(len(stage.blocks) for stage in stages)
    minutes = run.estimate_s(stages, options["seconds"]) / 60
    if stages:
        rounds = counted(options["rounds"], "round")
        yield f"{blocks} samples of {options['seconds']:g} s ({rounds}, 1 warm-up): about {max(1.0, minutes):.0f} min"
    for name, group in groups.items():
        yield f"measuring {name}, {group.what}: about {math.ceil(group.minutes)} min" + (
            "" if options["matrix"] in ("events", "builds") else " with the default options"
        )


def _unsupported_cells(cells: Sequence[Cell], systems: Sequence[str]) -> list[str]:
    """Return a message for each system that does not support some of the cells."""
    lacks = {system: [matrix.name(cell) for cell in cells if not matrix.is_able(system, cell)] for system in systems}
    return [f"{system} does not support {', '.join(names)}: skipped" for system, names in lacks.items() if names]


def _execute(everything: Callable[[], Coroutine[Any, Any, None]], files: RunFiles, progress: Progress) -> int:
    files.note("ended", "broken off")
    try:
        signals.run(everything(), uvloop.new_event_loop)
    except KeyboardInterrupt:
        files.note("ended", "interrupted")
        progress.say(
            "interrupted: every process was stopped; what was measured is kept. The same command with --into "
            f"{files.path} instead of --out takes the remaining measurements"
        )
        return BenchExit.INTERRUPTED
    files.note("ended", "complete")
    return 0


def _conclude(out: Path, tolerance: float | None, as_json: bool) -> BenchExit:
    """Write the run's summary, and print the ratios to other builds and the run's directory.

    Returns the exit code. With a ``tolerance``, the code says whether this build is slower than that allows.
    """
    rows = []
    written = False
    try:
        rows = build_comparison.rows(recording.read(out), tolerance)
        summary.write(out)
        written = True
    except (HarnessError, OSError) as error:
        print(f"dkv-harness: the summary could not be written: {error}", file=sys.stderr)
    if as_json:
        print(json.dumps({"run": str(out)} | ({"builds": json.loads(msgspec.json.encode(rows))} if rows else {})))
    else:
        if ratios := build_comparison.text(rows, tolerance):
            print(ratios)
        if written:
            print(f"{out}/summary.md")
    return BenchExit.DONE if tolerance is None else build_comparison.exit_code(rows)


def _conditions(options: Mapping[str, Any]) -> str:
    """Describe what two runs must share for ``--into`` and ``compare``, as in "TLS, flush 2 ms"."""
    parts = ["TLS"] if options["tls"] else []
    if delays := conditions_in(options):
        parts.append(delays)
    return ", ".join(parts)


def _manifest(options: Mapping[str, Any], seed: int, plan: Plan) -> dict[str, Any]:
    return {
        "kind": "bench",
        **part(["dkv-harness"]),
        "seed": seed,
        "conditions": _conditions(options),
        "systems": list(plan.systems),
        "missing": list(plan.missing),
        "matrix": options["matrix"],
        "figures": options["figures"],
        "rounds": options["rounds"],
        "seconds": options["seconds"],
        "interleaving": "each round every system in turn, the others stopped (SIGSTOP); warm-ups, longer for a JVM",
        **plan.manifest,
    }
