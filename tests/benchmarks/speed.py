"""The README's table of speed: ``python -m tests.benchmarks.speed --out FOLDER``.

It runs `dkv-harness bench --figures overview` on loopback, on loopback with TLS, and between zones, with the installed
dkv and the etcd on PATH. With --plain, this checkout's source is measured too, on loopback. A site that FOLDER has is
not measured again.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from random import Random

from dkv_harness.bench.summary import markdown_table
from dkv_harness.results import recording, wording
from dkv_harness.results.changes import MATTERS
from dkv_harness.results.statistics import ROUNDS_WANTED, figure_pairs, figure_ratios, of_median, ratio
from dkv_harness.results.wording import ETCD_GRPC, OURS

from tests.paths import ROOT

SITES = {"loopback": [], "tls": ["--tls"], "zones": ["--round-trip", "1ms", "--flush", "2ms"]}
ROWS = {
    "lone-set-mean": "Write latency, 1 client (mean, ms)",
    "lone-get-mean": "Read latency, 1 client (mean, ms)",
    "get-among-sets-mean": "Read latency under 8 writers (mean, ms)",
    "get-among-sets-p99": "Read latency under 8 writers (p99, ms)",
    "few-set-rate": "Write throughput, 4 clients (requests/s)",
    "busy-set-rate": "Write throughput (requests/s)",
    "busy-set-p99": "Write latency (p99, ms)",
    "busy-get-rate": "Read throughput (requests/s)",
    "busy-get-p99": "Read latency (p99, ms)",
    "follower-set-rate": "Write throughput via a follower (requests/s)",
    "follower-set-p99": "Write latency via a follower (p99, ms)",
    "large-set-rate": "Write throughput, 64 KiB values (requests/s)",
    "large-set-p99": "Write latency, 64 KiB values (p99, ms)",
}
TIMEOUT_S = 3600
IDLE_LOAD_MAX = 0.5
IDLE_WAIT_S = 180
"""The load average of a run on two cores falls below IDLE_LOAD_MAX within this time."""
PAGE = """# How fast is dkv compared with etcd?

> With 64 clients on loopback, {ours} served {our_rate} writes per second, and {theirs} served {their_rate}.

Each result is the median of its rounds, with 64 clients and 1 KiB values unless noted. **Bold** marks where dkv is
behind. ≈ marks a difference within the noise: it is under {matters:.0%}, or the ratio's confidence interval includes 1.

{table}
In the next table, a ratio above 1 means that dkv is ahead. It is dkv's throughput over etcd's, or etcd's latency over
dkv's. Each is the median of the rounds' own ratios, so it can differ from the ratio of the medians above.

{ratio_table}
Processor: {processor}.

The command is `python -m tests.benchmarks.speed`. The runs [on loopback](loopback/summary.md), with {ours},
[on loopback with TLS](tls/summary.md), with {ours_with_tls}, and
[between zones](zones/summary.md), with {ours_in_zones}, have the ranges, the ratios with their intervals,
and the machine.
"""


def wait_until_idle():
    """Wait for a low load average, so that each run's summary can show that the machine was idle before it."""
    print(f"waiting up to {IDLE_WAIT_S} s for a load average below {IDLE_LOAD_MAX}", file=sys.stderr)
    for _ in range(IDLE_WAIT_S):
        if os.getloadavg()[0] < IDLE_LOAD_MAX:
            return
        time.sleep(1)


def bench(site, options):
    """Return the site's run. ``-P`` lets Python find the installed dkv, even within a checkout."""
    command = [sys.executable, "-P", "-m", "dkv_harness", "bench", "--matrix", "none", "--figures", "overview"]
    command += ["--against", ETCD_GRPC, "--repetitions", options.rounds, "--seconds", options.seconds, *SITES[site]]
    if options.plain and site == "loopback":
        command += ["--build", os.path.relpath(ROOT)]
    folder = options.out / site
    if not folder.exists():
        wait_until_idle()
        done = subprocess.run([*command, "--out", folder], timeout=TIMEOUT_S, check=False)
        if done.returncode:
            sys.exit(done.returncode)
    run = recording.read(folder)
    if run.manifest["ended"] != "complete" or run.manifest["missing"]:
        sys.exit(f"{folder} is incomplete or lacks etcd: see its summary, delete it, and try again")
    return run


def rounds(run, system, name):
    return [each for each in run.figures if (each.system, each.name) == (system, name)]


def median(figures):
    """Format the median with three significant digits."""
    value = statistics.median(each.value for each in figures)
    return wording.number(float(f"{value:.3g}"))


def marked(ours, theirs):
    """Format dkv's median, with its mark."""
    return with_mark(median(ours), ours, theirs)


def marked_ratio(ours, theirs):
    """Format the median of the rounds' ratios, with its mark. A ratio above 1 means that dkv is ahead."""
    if wording.figure_name(ours[0].name).more_is_better:
        pairs = figure_pairs(ours, theirs)
    else:
        pairs = figure_pairs(theirs, ours)
    value = statistics.median(ratio(*pair) for pair in pairs)
    return with_mark(f"{value:.2f}", ours, theirs)


def with_mark(text, ours, theirs):
    """Return the text with ≈ if dkv's difference from etcd is within the noise, or else in bold if dkv is behind."""
    ratios = figure_ratios(ours, theirs)
    if ratios is None or abs(ratios.median - 1) < MATTERS or of_median(ratios.values, Random(0)).holds(1):
        return f"≈ {text}"
    is_higher = ratios.median > 1
    is_better = is_higher == wording.figure_name(ours[0].name).more_is_better
    return text if is_better else f"**{text}**"


def table(runs):
    head = [""]
    for site in runs:
        head += [f" {site}: dkv", " etcd"]
    rows = []
    for name, label in ROWS.items():
        row = [label]
        for run in runs.values():
            ours, theirs = rounds(run, OURS, name), rounds(run, ETCD_GRPC, name)
            row += [marked(ours, theirs), median(theirs)]
        rows.append(row)
    return markdown_table(head, rows)


def ratio_table(runs):
    head = ["", *(f" {site}" for site in runs)]
    rows = []
    for name, label in ROWS.items():
        cells = [marked_ratio(rounds(run, OURS, name), rounds(run, ETCD_GRPC, name)) for run in runs.values()]
        rows.append([without_unit(label), *cells])
    return markdown_table(head, rows)


def without_unit(label):
    return label.replace(", ms)", ")").removesuffix(" (requests/s)")


def processor(runs):
    """Name the runs' CPU model, or each site's if they differ."""
    models = {site: run.cpu_model or "not recorded" for site, run in runs.items()}
    if len(set(models.values())) == 1:
        return models["loopback"]
    return "; ".join(f"{model} for `{site}`" for site, model in models.items())


def page(runs):
    run = runs["loopback"]
    versions = run.manifest["versions"]
    return PAGE.format(
        ours=versions[OURS].partition(",")[0],
        ours_with_tls=runs["tls"].manifest["versions"][OURS].partition(",")[0],
        ours_in_zones=runs["zones"].manifest["versions"][OURS].partition(",")[0],
        theirs=versions[ETCD_GRPC],
        our_rate=median(rounds(run, OURS, "busy-set-rate")),
        their_rate=median(rounds(run, ETCD_GRPC, "busy-set-rate")),
        matters=MATTERS,
        table=table(runs),
        ratio_table=ratio_table(runs),
        processor=processor(runs),
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="the folder of the runs and their table")
    parser.add_argument("--plain", action="store_true", help="to learn what a compiled installation gains")
    parser.add_argument("--rounds", default=str(ROUNDS_WANTED))
    parser.add_argument("--seconds", default="5", help="of each round")
    options = parser.parse_args()
    text = page({site: bench(site, options) for site in SITES})
    (options.out / "summary.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
