"""``python -m tests.benchmarks.locust_users``: requests a second of one Locust process, ours beside a bare user.

100 users without think time, in turn on one cluster (A B C A B C …), each block in a new process. The bare
``FastHttpUser`` sends one ready-made get to the leader and checks nothing. Ours draw keys, route, check the answer and
keep their own histograms. The nodes share the machine and may be the limit, so the generator's processor time for a
request is shown too. Exits with 1 if our gets are not TARGET times the bare user's.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from dkv.client import Client

HARNESS = (sys.executable, "-m", "dkv_harness")

TARGET = 2.5
BARE, GETS = "bare FastHttpUser, get", "MixedUser, get"

BARE_USER = """
from locust import FastHttpUser, task

class Bare(FastHttpUser):
    @task
    def get(self):
        self.client.post("/", data='{"cmd":"get","key":"bare"}')
"""
METER = """
import json, time, gevent
from locust import events

@events.test_start.add_listener
def begin(environment, **_):
    def read():
        return environment.stats.total.num_requests, time.perf_counter(), time.process_time()

    def measure():
        gevent.sleep(1)  # Connections open, and the leader is found.
        before = read()
        gevent.sleep(%f)
        print("measured", json.dumps([b - a for a, b in zip(before, read())]), flush=True)
        environment.runner.quit()

    gevent.spawn(measure)
"""


def block(files: str, *flags: str) -> tuple[float, float]:
    """Requests a second, and the generator's microseconds for one. No request may fail."""
    command = [sys.executable, "-m", "locust", "-f", files, "--headless", "--only-summary", "-u", "100", "-r", "100"]
    done = subprocess.run([*command, *flags], capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    requests, seconds, cpu_s = json.loads(done.stdout.partition("measured ")[2].partition("\n")[0])
    return requests / seconds, cpu_s * 1e6 / requests


def leader_of(run_directory: str) -> str:
    """The leader's REST address."""
    status = subprocess.run([*HARNESS, "--dir", run_directory, "-o", "json", "status"], capture_output=True, text=True)
    report = json.loads(status.stdout.splitlines()[-1])
    nodes = report["nodes"]
    return next(str(node["url"]).removeprefix("http://") for node in nodes if node.get("role") == "leader")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.locust_users", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--nodes", type=int, default=1, help="one leaves a core of two to Locust")
    parser.add_argument("--port-offset", type=int, default=0, help="as of `up`")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        bare, meter, run = Path(directory, "bare.py"), Path(directory, "meter.py"), f"{directory}/run"
        bare.write_text(BARE_USER)
        meter.write_text(METER % options.seconds)
        up = ["up", str(options.nodes), "-d", "--port-offset", str(options.port_offset)]
        subprocess.run([*HARNESS, "--dir", run, *up], check=True, stdout=subprocess.DEVNULL)
        try:
            leader = f"http://{leader_of(run)}"
            ours = (f"loadtests/kv_mixed.py,{meter}", "--dkv-run-dir", run, "--dkv-think-time", "0")
            cases = {BARE: (f"{bare},{meter}", "-H", leader), GETS: (*ours, "--tags", "get"), "MixedUser": ours}
            with Client(leader) as client:  # The bare user fails on a missing key, and MixedUser deletes its own.
                client.set("bare", "x" * 100)
            measured: dict[str, list[tuple[float, float]]] = {case: [] for case in cases}
            for number in range(options.rounds):
                for case, arguments in cases.items():
                    measured[case].append(got := block(*arguments))
                    print(f"round {number + 1}  {case:24s} {got[0]:8.0f}/s {got[1]:6.0f} µs", flush=True)
        finally:
            subprocess.run([*HARNESS, "--dir", run, "down"], check=True, stdout=subprocess.DEVNULL)
    return 0 if report(measured) >= TARGET else 1


def report(measured: dict[str, list[tuple[float, float]]]) -> float:
    """Prints medians, with ratios taken round by round. Returns that of our gets."""
    print(f"\n{'':24s} {'requests/s':>10s} {'min-max':>13s} {'of bare':>8s} {'µs each':>8s} {'bare / it':>10s}")
    ratios = {}
    for case, blocks in measured.items():
        rates, costs = zip(*blocks, strict=True)
        pairs = list(zip(blocks, measured[BARE], strict=True))
        ratios[case] = statistics.median(ours[0] / bare[0] for ours, bare in pairs)
        cheaper = statistics.median(bare[1] / ours[1] for ours, bare in pairs)
        print(
            f"{case:24s} {statistics.median(rates):10.0f} {f'{min(rates):.0f}-{max(rates):.0f}':>13s} "
            f"{ratios[case]:8.2f} {statistics.median(costs):8.0f} {cheaper:10.2f}"
        )
    return ratios[GETS]


if __name__ == "__main__":
    sys.exit(main())
