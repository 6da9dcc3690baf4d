"""What ``dkv-harness bench --matrix shards`` does: options in, a run directory and an exit code out."""

from __future__ import annotations

import json
import random
import resource
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import uvloop

from dkv.errors import BenchExit
from dkv_harness import signals
from dkv_harness.bench import commands, plots, recording
from dkv_harness.bench.progress import watching
from dkv_harness.bench.recording import RunFiles
from dkv_harness.bench.shards.nodes import ShardedNodes
from dkv_harness.bench.shards.page import Page
from dkv_harness.bench.shards.trials import BEFORE, ONE, PARTS, SHAPES, Trials
from dkv_harness.bench.workbench import Workbench
from dkv_harness.cluster.builds import builds, part, this_build
from dkv_harness.errors import Refused, UsageError, how_to_install

BLOCK_S = 3
NOT_TAKEN = ("against", "figures", "repetitions", "into", "etcd")


def bench(given: Sequence[str], *, as_json: bool, **options: Any) -> int:
    """``given`` names the options that somebody typed. Raises HarnessError."""
    _check(given, options)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # Each client may connect to each node.
    ours = this_build(options["node_command"])
    systems = dict.fromkeys((ONE, *SHAPES), ours)
    if options["build"]:
        (systems[BEFORE],) = builds(options["build"])
    seed = random.SystemRandom().randrange(commands.SEEDS) if options["seed"] is None else options["seed"]
    rounds, block_s = options["rounds"], options["seconds"] if "seconds" in given else BLOCK_S
    out = options["out"] or Path("results") / datetime.now(UTC).strftime("%Y-%m-%d-%H%M%S-bench-shards")
    manifest = {"kind": "bench", **part(["dkv-harness"]), "matrix": "shards", "ended": "broken off"}
    files = RunFiles(out, manifest | {"seed": seed, "rounds": rounds, "seconds": block_s})
    files.note("versions", {"dkv": ours.version})
    if uncompiled := commands.keep():
        files.add("remarks", uncompiled)

    def make(system: str, nodes: int, room: str) -> ShardedNodes:
        return ShardedNodes(files.nodes / room, nodes, replace(systems[system], name=system), options["port_offset"])

    try:
        with watching(as_json=as_json) as watch:
            workbench = Workbench(make, files, watch, seed)
            parts = list(dict.fromkeys(options["only"] or PARTS))
            trials = Trials(workbench, list(systems), rounds, block_s)
            signals.run(_measure(workbench, trials, parts), uvloop.new_event_loop)
        files.note("ended", f"broken off: {', '.join(workbench.broken)}" if workbench.broken else "complete")
        return BenchExit.TROUBLE if workbench.broken else BenchExit.DONE
    except KeyboardInterrupt:
        files.note("ended", "interrupted")
        return BenchExit.INTERRUPTED
    finally:
        write_page(out)
        print(json.dumps({"run": str(out)}) if as_json else out / "summary.md")


def _check(given: Sequence[str], options: dict[str, Any]) -> None:
    if useless := [name for name in NOT_TAKEN if name in given]:
        raise UsageError(f"--matrix shards compares dkv with itself in one run: leave out --{useless[0]}")
    if strangers := [name for name in options["only"] if name not in PARTS]:
        raise UsageError(f"--matrix shards has no part called {strangers[0]!r}: there are {', '.join(PARTS)}")
    if len(options["build"]) > 1:
        raise UsageError("--matrix shards takes one --build: the version that one group is compared with")
    if find_spec("matplotlib") is None:
        raise Refused(f"plots are drawn by matplotlib, which is not installed: {how_to_install('bench')}")


async def _measure(workbench: Workbench, trials: Trials, parts: Sequence[str]) -> None:
    for place, name in enumerate(parts):
        workbench.watch.begin(name, sum(PARTS[later][1] for later in parts[place:]))
        async with workbench.part(name):
            await PARTS[name][0](trials)
        workbench.watch.say(f"{name} ended after {workbench.elapsed_s:.0f} s of the run")


def write_page(out: Path) -> None:
    """Of whatever the run there has measured."""
    page = Page(recording.read(out))
    recording.keep(out / "summary.md", page.text().encode())
    for chart in page.charts():
        (out / "plots").mkdir(exist_ok=True)
        recording.keep(out / "plots" / f"{chart.stem}.svg", plots.svg(chart).encode())
