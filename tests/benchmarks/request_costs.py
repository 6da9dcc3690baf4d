"""What a request costs, beside another build: ``python -m tests.benchmarks.request_costs --build A --beside B``.

A build is a checkout or an unpacked wheel, and brings its own nodes, testbed and Locust users. The two take turns, and
each ratio is the median of the rounds' ratios. There are three parts:

moderate    `up 5`, and Locust with an event at a moderate rate: the processor time of the nodes and of Locust for a
            request, and the p99 of the quiet window.
fault-port  The rate of sets at three nodes of --build with a fault port and no fault, beside three without one.
pipelined   The rates of pipelined sets and gets at three nodes without a fault port.
"""

import argparse
import asyncio
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from dkv_harness.bench import closed_loop
from dkv_harness.bench.traffic import Traffic
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.generators.dialects import LINEARIZABLE, DkvDialect

from tests.benchmarks import callers

LOADTESTS = Path(__file__).parents[2] / "loadtests"
KEYS = [f"key{number:05}" for number in range(1000)]
SETS = [DkvDialect().set(key, "v" * 16) for key in KEYS]
GETS = [DkvDialect().get(key, LINEARIZABLE) for key in KEYS]
CONNECTIONS_MAX = 4
MS_IN = {"µs": 0.001, "ms": 1, "s": 1000}

METER = """
import json, time, gevent, psutil
from locust import events

@events.test_start.add_listener
def begin(environment, **_):
    nodes = [psutil.Process(pid) for pid in {pids}]

    def read():
        return environment.stats.total.num_requests, sum(sum(n.cpu_times()[:2]) for n in nodes), time.process_time()

    def measure():
        for _ in range(600):
            if environment.stats.total.num_requests < {rate}:  # The keys are written, and the users warm up.
                gevent.sleep(0.1)
        before = read()
        gevent.sleep({seconds})
        print("measured", json.dumps([b - a for a, b in zip(before, read())]), flush=True)

    gevent.spawn(measure)
"""


def python_of(build):
    """The command that starts a Python which imports the build, as do the processes that it starts."""
    return ["env", f"PYTHONPATH={build}{os.pathsep}{build / 'harness'}", "PYTHONSAFEPATH=1", sys.executable]


def output_of(*command):
    with tempfile.TemporaryDirectory() as empty:  # Locust imports from the working directory first.
        done = subprocess.run([*map(str, command)], capture_output=True, text=True, timeout=600, cwd=empty)
    assert done.stdout, f"{command}: {done.stderr}"
    return done.stdout


@contextmanager
def running(build, count, *flags):
    """A cluster of the build: its run directory, and its nodes with the leader first."""
    with tempfile.TemporaryDirectory() as folder:
        harness = [*python_of(build), "-m", "dkv_harness", "--dir", f"{folder}/run", "-o", "json"]
        output_of(*harness, "up", count, "--detach", "--force", *flags)
        try:
            nodes = json.loads(output_of(*harness, "status"))["nodes"]
            yield Path(folder, "run"), sorted(nodes, key=lambda node: node["role"] != "leader")
        finally:
            output_of(*harness, "down")


def under_locust(build, rate, seconds):
    with running(build, 5) as (run_dir, nodes):
        meter = run_dir.with_name("meter.py")
        meter.write_text(METER.format(pids=[node["pid"] for node in nodes], rate=rate, seconds=seconds))
        locust = [*python_of(build), "-m", "locust", "-f", f"{LOADTESTS},{meter}", "--headless"]
        events = ["--dkv-rate", rate, "--dkv-event-time", seconds + 1, "--dkv-events", "heal"]
        told = output_of(*locust, "--dkv-run-dir", run_dir, *events, "MixedUser")  # Older builds mix differently.
    assert "measured " in told, told
    requests, nodes_s, locust_s = json.loads(told.partition("measured ")[2].partition("\n")[0])
    quiet = next(line for line in told.splitlines() if line.split()[:1] == ["quiet"])
    number, unit = re.findall(r"([\d.]+) (µs|ms|s)\b", quiet)[3]  # After its start and the two stalls.
    return {
        "nodes, µs for a request": nodes_s * 1e6 / requests,
        "Locust, µs for a request": locust_s * 1e6 / requests,
        "p99 of the quiet window, ms": float(number) * MS_IN[unit],
        "requests a second": requests / seconds,
    }


def rate_at(nodes, requests, in_flight, seconds):
    leader, traffic = nodes[0]["url"].partition("://")[2], Traffic(tuple(requests), tuple(range(len(requests))))
    connections = min(in_flight, CONNECTIONS_MAX)
    result = asyncio.run(closed_loop.load(Http1Wire, [leader], in_flight, connections, traffic, seconds))
    assert not result.failed, f"{result.failed} requests failed"
    return result.completed / result.duration_s


def compare(names, measure, rounds):
    """Print a table of ``measure(0)`` beside ``measure(1)``, which go first in turn."""
    pairs = [{side: measure(side) for side in (number % 2, 1 - number % 2)} for number in range(rounds)]
    callers.print_header("", *names, "ratio", "its range")
    for figure in pairs[0][0]:
        ratios = [pair[0][figure] / pair[1][figure] for pair in pairs]
        medians = [statistics.median(pair[side][figure] for pair in pairs) for side in (0, 1)]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        callers.print_row(figure, *medians, f"{statistics.median(ratios):.2f}", spread)
    print(flush=True)


def moderate(builds, names, options):
    compare(names, lambda side: under_locust(builds[side], options.rate, options.window), options.rounds)


def fault_port(builds, _, options):
    with running(builds[0], 3) as (_, hooked), running(builds[0], 3, "--no-fault-port") as (_, bare):

        def measure(side):
            nodes = (hooked, bare)[side]
            return {f"sets a second, {n} in flight": rate_at(nodes, SETS, n, options.seconds) for n in (1, 256)}

        compare(("with a fault port", "without"), measure, options.rounds)


def pipelined(builds, names, options):
    with running(builds[0], 3, "--no-fault-port") as (_, ours), running(builds[1], 3, "--no-fault-port") as (_, other):

        def measure(side):
            nodes = (ours, other)[side]
            loads = {"sets": SETS, "gets": GETS}.items()
            return {
                f"{name} a second, 256 in flight": rate_at(nodes, each, 256, options.seconds) for name, each in loads
            }

        compare(names, measure, options.rounds)


PARTS = {"moderate": moderate, "fault-port": fault_port, "pipelined": pipelined}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--build", type=Path, default=LOADTESTS.parent, help="default: this checkout")
    parser.add_argument("--beside", type=Path, required=True, help="the build to compare with")
    parser.add_argument("--only", choices=PARTS, action="append", help="may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rate", type=int, default=500, help="of `moderate`, in requests a second")
    parser.add_argument("--window", type=int, default=10, help="of `moderate`, in seconds")
    parser.add_argument("--seconds", type=float, default=2, help="of one sample of a rate")
    options = parser.parse_args()
    builds = [options.build.resolve(), options.beside.resolve()]
    names = [output_of(*python_of(build), "-c", "import dkv; print(dkv.BUILD)").strip() for build in builds]
    for part in options.only or PARTS:
        PARTS[part](builds, names, options)


if __name__ == "__main__":
    main()
