"""Is the limit that Locust finds the cluster's? ``python -m tests.benchmarks.limit --beside OLD --out FOLDER``.

A build is a checkout or an unpacked wheel. This checkout and --beside take turns, each with its own nodes and Locust
users. Every sample is kept at once, so the same command goes on after an interruption. It has four parts:

search     `up 5` and --dkv-find-limit. This checkout's nodes then get the same mix from wrk, at their leader.
pause      --dkv-find-limit at a mock that serves 300 requests a second, and pauses for 0.7 s within the first step.
scans      `bench` with YCSB E: --compiled, this checkout, --beside and each --also, beside etcd by gRPC.
pipelined  `bench` with 256 sets or gets in flight, judged by `compare`.
"""

import argparse
import json
import os
import random
import re
import statistics
import subprocess
import tempfile
from collections import Counter, defaultdict
from pathlib import Path

import msgspec
from dkv_harness.bench.runner import in_turn
from dkv_harness.bench.traffic import DRAWS, Traffic
from dkv_harness.cluster.processes import builds
from dkv_harness.generators.dialects import LINEARIZABLE, DkvDialect, Request
from dkv_harness.load.clients import records
from dkv_harness.results import recording
from dkv_harness.results.percentiles import percentile
from dkv_harness.workloads import ycsb
from dkv_harness.workloads.zipf import Zipf

from tests.benchmarks import callers, known_capacity, wrk
from tests.benchmarks.request_costs import LOADTESTS, output_of, python_of, running

HERE = LOADTESTS.parent
ROUNDS = "rounds.jsonl"
STEP_S = 2
MIX = {"get": 62, "set": 32, "delete": 6}
"""What the three default users send together, in per cent."""
PAUSED = 170
"""At 100 requests a second, this one is in the measured part of the first step."""


def searched(build, first_per_s, *flags):
    """Run a search, and return its figures and the lines that it printed."""
    locustfile = output_of(*python_of(build), "-m", "dkv_harness", "loadtests").strip()
    locust = [*python_of(build), "-m", "locust", "-f", locustfile, "--headless", "--only-summary", "--dkv-find-limit"]
    told = output_of(*locust, "--dkv-rate", first_per_s, "--dkv-step-time", STEP_S, "--dkv-timeout", STEP_S, *flags)
    assert "\nlimit: " in told, told
    steps = re.findall(r"^ +(\d+) .* (\S+) +\d+ +(\d+)%  (held|missed)", told, re.MULTILINE)
    held = {int(rate): (p99, int(per_cent)) for rate, p99, per_cent, verdict in steps if verdict == "held"}
    missed = {int(rate) for rate, *_, verdict in steps if verdict == "missed"}
    assert held, told
    p99, per_cent = held[max(held)]
    figures = {
        "limit, a second": max(held),
        "highest rate below any miss": max((rate for rate in held if rate < min(missed)), default=0),
        "p99 at the limit, ms": float(p99),
        "Locust's µs for a request at the limit": per_cent * 1e4 / max(held),
    }
    lines = re.findall(r"^(?: +\d.*%  |limit).*", told, re.MULTILINE)
    return figures, [*dict.fromkeys(lines)]


def mixed_traffic():
    rng = random.Random(1)
    zipf = Zipf(10_000, ycsb.THETA)
    make = {
        "get": lambda key: DkvDialect().get(key, LINEARIZABLE),
        "set": lambda key: DkvDialect().set(key, "v" * 100),
        "delete": lambda key: Request("/", msgspec.json.encode({"cmd": "delete", "key": key})),
    }
    kinds = rng.choices([*MIX], [*MIX.values()], k=DRAWS)
    return Traffic(tuple(make[kind](records.key(zipf.draw(rng))) for kind in kinds), tuple(range(DRAWS)))


def under_wrk(url, folder):
    (folder / "traffic").write_bytes(wrk.encode(mixed_traffic(), url.partition("://")[2]))
    files = {"DKV_BENCH_TRAFFIC": str(folder / "traffic"), "DKV_BENCH_REPORT": str(folder / "report")}
    command = [wrk.find(), "-t1", "-c256", "-d3s", "-s", wrk.SCRIPT, url]
    subprocess.run(command, env=os.environ | files, stdout=subprocess.DEVNULL, timeout=60, check=True)
    report = msgspec.json.decode((folder / "report").read_bytes(), type=wrk.Report)
    assert not report.connect + report.read + report.write + report.timeout, "wrk lost requests"
    # wrk counts the 404 of a deleted key like a refusal. The mix leaves about a sixth of the keys deleted.
    assert report.status < report.requests / 6, f"{report.status} of {report.requests} requests got an error"
    return {
        "wrk, a second": report.requests * 1e6 / report.duration_us,
        "wrk's p99, ms": percentile(99, Counter(dict(report.latencies))) / 1e3,
    }


def search_at_nodes(build):
    with running(build, 5) as (run_dir, nodes):
        figures, lines = searched(build, 1000, "--dkv-run-dir", run_dir)
        if build == HERE:
            figures |= under_wrk(nodes[0]["url"], run_dir.parent)
            figures["limit, % of wrk's rate"] = 100 * figures["limit, a second"] / figures["wrk, a second"]
            status = json.loads(
                output_of(*python_of(build), "-m", "dkv_harness", "--dir", run_dir, "-o", "json", "status")
            )
            leaders = [node["url"] for node in status["nodes"] if node["role"] == "leader"]
            assert leaders == [nodes[0]["url"]], "the leader has changed, and wrk counts a redirect as a success"
    return figures, lines


def search_at_mock(build):
    with known_capacity.serving(known_capacity.Queue(PAUSED)) as url:
        figures, lines = searched(build, 100, "--host", url)
    found = figures["limit, a second"]
    return {"limit, a second": found, "error, %": 100 * abs(found / known_capacity.CAPACITY_PER_S - 1)}, lines


def in_rounds(part, measure, options):
    """Measure the rounds that the folder lacks, and print the table of all."""
    path = options.out / ROUNDS
    path.touch()
    rows = [row for row in recording.lines(path.read_bytes(), dict) if row["part"] == part]
    sides = {"this": HERE, "beside": options.beside}
    for number in range(1, options.rounds + 1):
        for side in in_turn([*sides], number):
            if any((row["round"], row["side"]) == (number, side) for row in rows):
                continue
            figures, lines = measure(sides[side])
            print(f"{part}, round {number}, {side}:", *lines, sep="\n", flush=True)
            commit = builds.git(sides[side] / "dkv")
            rows.append(
                {"part": part, "round": number, "side": side, "git": commit, "figures": figures, "lines": lines}
            )
            recording.write_atomically(path, path.read_bytes() + msgspec.json.encode(rows[-1]) + b"\n")
    values = defaultdict(lambda: {side: [] for side in sides})
    for row in rows:
        for name, value in row["figures"].items():
            values[name][row["side"]].append(value)
    callers.print_header(part, *sides, "ratio")
    for name, by_side in values.items():
        ratios = [ours / other for ours, other in zip(*by_side.values(), strict=False) if other]
        callers.print_row(name, *(spread(each, ",.0f") for each in by_side.values()), spread(ratios, ".2f"))


def spread(values, form):
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})" if values else ""


def bench(build, part, options, *flags):
    where = "--into" if (options.out / part / recording.MANIFEST).exists() else "--out"
    command = [*python_of(build), "-m", "dkv_harness", "bench", where, part, "--rounds", options.rounds, "--seconds", 1]
    subprocess.run([*map(str, [*command, *flags])], cwd=options.out, timeout=3600, check=True)


def scans(options):
    first, *others = filter(None, [options.compiled, HERE, options.beside, *options.also])
    more = [word for build in others for word in ("--build", build)]
    bench(first, "scans", options, "--matrix", "ycsb", "--only", "ycsb-e*", "--against", "etcd-grpc", *more)


def pipelined(options):
    cells = ["--only", "set@leader 256c", "--only", "get-linearizable@leader 256c"]
    bench(HERE, "pipelined", options, *cells, "--against", "none", "--build", options.beside)
    run = recording.read(options.out / "pipelined")
    with tempfile.TemporaryDirectory() as folder:  # ``compare`` pairs the rounds of two runs with one manifest.
        sides = [recording.RunFiles(Path(folder, side), {**run.manifest}) for side in ("beside", "this")]
        for sample in run.samples:
            sides[sample.system == "dkv"].sample(msgspec.structs.replace(sample, system="dkv"))
        print(output_of(*python_of(HERE), "-m", "dkv_harness", "compare", *(side.path for side in sides)))


PARTS = {
    "search": lambda options: in_rounds("search", search_at_nodes, options),
    "pause": lambda options: in_rounds("pause", search_at_mock, options),
    "scans": scans,
    "pipelined": pipelined,
}


def absolute(text):
    return Path(text).resolve()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--beside", type=absolute, required=True, help="the build to compare with")
    parser.add_argument("--compiled", type=absolute, help="for `scans`: an unpacked wheel of this checkout")
    parser.add_argument("--also", type=absolute, action="append", default=[], help="for `scans`: a further build")
    parser.add_argument("--out", type=absolute, required=True, help="the folder of the samples")
    parser.add_argument("--only", choices=PARTS, action="append", help="may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    for part in options.only or PARTS:
        PARTS[part](options)


if __name__ == "__main__":
    main()
