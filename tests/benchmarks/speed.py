"""The README's table of speed: ``python -m tests.benchmarks.speed --out FOLDER``.

It runs `dkv-harness bench --figures overview` on loopback and between zones, with the installed dkv and the etcd on
PATH. With --plain, this checkout's source is measured too, on loopback. A site that FOLDER has is not measured again.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
from pathlib import Path

from dkv_harness.bench.overview import LOADS
from dkv_harness.bench.summary import markdown_table
from dkv_harness.results import recording, wording
from dkv_harness.results.wording import ETCD_GRPC, OURS

from tests.paths import ROOT

SITES = {"loopback": [], "zones": ["--round-trip", "1ms", "--flush", "2ms"]}
UNITS = {"rate": "per s", "mean": "mean ms", "p99": "p99 ms"}
TIMEOUT_S = 3600
PAGE = """# How fast is dkv beside etcd?

> With 64 clients on loopback, {ours} made {our_rate} sets a second, and {theirs} made {their_rate}.

Each figure is the median of its rounds, and is bold where dkv is behind.

{table}
The command is `python -m tests.benchmarks.speed`. The runs [on loopback](loopback/summary.md) and
[between zones](zones/summary.md) have the ranges, the ratios with their intervals, and the machine.
"""


def bench(site, options):
    """Return the site's run. ``-P`` lets Python find the installed dkv, even within a checkout."""
    command = [sys.executable, "-P", "-m", "dkv_harness", "bench", "--matrix", "none", "--figures", "overview"]
    command += ["--against", ETCD_GRPC, "--repetitions", options.rounds, "--seconds", options.seconds, *SITES[site]]
    if options.plain and site == "loopback":
        command += ["--build", os.path.relpath(ROOT)]
    folder = options.out / site
    if not folder.exists():
        done = subprocess.run([*command, "--out", folder], timeout=TIMEOUT_S, check=False)
        if done.returncode:
            sys.exit(done.returncode)
    run = recording.read(folder)
    if run.manifest["ended"] != "complete" or run.manifest["missing"]:
        sys.exit(f"{folder} is incomplete or lacks etcd: see its summary, delete it, and try again")
    return run


def median(run, system, name):
    return statistics.median(each.value for each in run.figures if (each.system, each.name) == (system, name))


def shown(run, system, name):
    """Return a figure with three digits, in bold if it is worse than etcd's."""
    value = median(run, system, name)
    lead = value - median(run, ETCD_GRPC, name)
    if not wording.figure_name(name).more_is_better:
        lead = -lead
    text = wording.number(float(f"{value:.3g}"))
    return f"**{text}**" if lead < 0 else text


def table(runs):
    head = [""]
    for site in runs:
        head += [f" {site}: dkv", " etcd"]
    rows = []
    for name, load in LOADS.items():
        units = "; ".join(UNITS[figure] for figure in load.figures)
        row = [f"{wording.OVERVIEW[name]} ({units})"]
        for run in runs.values():
            for system in (OURS, ETCD_GRPC):
                figures = [shown(run, system, f"{name}-{figure}") for figure in load.figures]
                row.append("; ".join(figures))
        rows.append(row)
    return markdown_table(head, rows)


def page(runs):
    run = runs["loopback"]
    versions = run.manifest["versions"]
    return PAGE.format(
        ours=versions[OURS].partition(",")[0],
        theirs=versions[ETCD_GRPC],
        our_rate=shown(run, OURS, "busy-set-rate"),
        their_rate=shown(run, ETCD_GRPC, "busy-set-rate"),
        table=table(runs),
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="the folder of the runs and their table")
    parser.add_argument("--plain", action="store_true", help="to learn what a compiled installation gains")
    parser.add_argument("--rounds", default="4")
    parser.add_argument("--seconds", default="1", help="of each round")
    options = parser.parse_args()
    text = page({site: bench(site, options) for site in SITES})
    (options.out / "summary.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
