"""Counts how often a load test names the right cause: ``python -m tests.benchmarks.causes``.

The five planted causes must be named every time. In the ordinary situations of ``--situations``, an unclear cause is
no error, but a misleading one is. It needs an idle machine, and for the situation ``quota`` writable cgroups.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from dkv_harness.measure.locust_words import USERS_FILE
from dkv_harness.results import recording

BLOCKING = """
import time
from gevent.monkey import get_original
from locust import task
from dkv_harness.load.dkv_users import KvUser

class Blocking(KvUser):
    second = 0

    @task
    def write(self):
        self.set()
        if Blocking.second != int(time.time()):
            Blocking.second = int(time.time())
            get_original("time", "sleep")(0.3)
"""
BUSY_LOOPS = 6
RUN_S_MAX = 120
QUOTA = 0.4


@dataclass(frozen=True)
class Situation:
    """The flags of ``up``, the testbed's commands after it, and the flags of Locust.

    ``right`` has the right answers. Each is a cause, then "@node" or "@event" if the diagnosis must name one.
    """

    right: str
    up: str = ""
    commands: str = ""
    load: str = "--dkv-rate {rate}"
    has_quota: bool = False
    is_pinned: bool = False
    is_remote: bool = False


PLANTED = {
    "disk": Situation("disk", "--flush 5ms"),
    "network": Situation("network", "--round-trip 10ms"),
    "other-programs": Situation("other-programs"),
    "load-generator": Situation("load-generator"),
    "node-cpu": Situation("node-cpu", "--cpu 0.1"),
}
SITUATIONS = {
    "slow-cpu": Situation("node-cpu", commands="slow-cpu all 30%"),
    "quota": Situation("node-cpu", has_quota=True),
    "one-core": Situation("node-cpu", load="-u 16 -r 16 --dkv-read-share 0 --dkv-think-time 0", is_pinned=True),
    "large-writes": Situation("node-cpu disk", load="--dkv-rate 40 --dkv-read-share 0 --dkv-value-size 500KB"),
    "stale-reads": Situation(
        "unclear node-cpu load-generator",
        "--round-trip 1ms",
        load="--dkv-rate 200 --dkv-read-share 1 --dkv-level none --dkv-value-size 200KB",
    ),
    "slow-follower": Situation(
        "network@node", "--flush 2ms", "slow-link follower 50ms", "--dkv-rate {rate} --dkv-reads spread"
    ),
    "slow-disk": Situation("disk@node network", "--groups 3 --round-trip 2ms", "slow-disk n2 20ms"),
    "pause": Situation(
        "unclear@event", "--flush 2ms", load="--dkv-rate {rate} --dkv-events 'pause leader; resume all'"
    ),
    "remote": Situation("node-cpu unclear", "--cpu 0.15", is_remote=True),
    "no-fault": Situation("unclear"),
    "healed": Situation("unclear", commands="slow-link follower 50ms; heal"),
}


def module(folder, *words, check=True, before=None):
    command = [sys.executable, "-m", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, timeout=RUN_S_MAX, check=check, preexec_fn=before)


def add_busy_loops(stack, count, seconds):
    loop = ["timeout", str(seconds), "sh", "-c", "while :; do :; done"]
    for _ in range(count):
        stack.callback(subprocess.Popen(loop, start_new_session=True).terminate)


def add_quota(stack):
    """Create a cgroup with a quota, as a container has. Return a function by which a new process enters it."""
    top = Path("/sys/fs/cgroup")
    is_v1 = (top / "cpu").is_dir()
    group = (top / "cpu" if is_v1 else top) / f"dkv-causes-{os.getpid()}"
    group.mkdir()
    stack.callback(group.rmdir)
    (group / ("cpu.cfs_quota_us" if is_v1 else "cpu.max")).write_text(str(round(QUOTA * 100_000)))
    return lambda: (group / "cgroup.procs").write_text("0")


def start(stack, folder, situation, up_flags):
    """Start the cluster. Return Locust's flags for it, and what its process must do first."""
    enter = add_quota(stack) if situation.has_quota else None
    stack.callback(module, folder, "dkv_harness", "down")
    module(folder, "dkv_harness", "up", "3", "-d", *situation.up.split(), *up_flags, before=enter)
    for command in filter(None, situation.commands.split(";")):
        module(folder, "dkv_harness", *command.split())
    nodes = json.loads(module(folder, "dkv_harness", "status", "-o", "json", check=False).stdout)["nodes"]
    for node in nodes if situation.is_pinned else ():
        for thread in os.listdir(f"/proc/{node['pid']}/task"):
            os.sched_setaffinity(int(thread), {min(os.sched_getaffinity(0))})
    return ["--host", nodes[0]["url"], "--dkv-run-dir", "none"] if situation.is_remote else [], enter


def results(name, situation, options, up_flags):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        target, enter = start(stack, folder, situation, up_flags)
        users = USERS_FILE
        if name == "load-generator":
            users = folder / "blocking.py"
            users.write_text(BLOCKING)
        if name == "other-programs":
            add_busy_loops(stack, BUSY_LOOPS, options.runs * RUN_S_MAX)
        load = ["-f", str(users), "--headless", "--dkv-keys", "100", *target]
        load += shlex.split(situation.load.format(rate=options.rate))
        if "--dkv-events" not in load:
            load += ["-t", "4s" if name in PLANTED else "8s"]
        for number in range(options.runs):
            module(folder, "locust", *load, "--dkv-out", str(number), check=False, before=enter)
            yield from recording.read(folder / str(number)).results


def grade(diagnosis, situation):
    answers = {diagnosis.cause.value}
    answers |= {f"{diagnosis.cause}@{place}" for place in ("node", "event") if getattr(diagnosis, place)}
    if answers.intersection(situation.right.split()):
        return "right"
    if diagnosis.cause == "other-programs":
        return "disturbed by other programs"
    return "unclear" if diagnosis.cause == "unclear" else "WRONG"


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags, such as --production, go to `up`.")
    parser.add_argument("--situations", action="store_true", help="the ordinary situations, and not the planted causes")
    parser.add_argument("--runs", type=int, default=10)
    parser.add_argument("--rate", default="500", help="requests per second; the nodes and Locust must fit the machine")
    parser.add_argument("--only", action="append", choices=PLANTED | SITUATIONS)
    options, up_flags = parser.parse_known_args()
    for name in options.only or (SITUATIONS if options.situations else PLANTED):
        situation = (PLANTED | SITUATIONS)[name]
        grades = Counter()
        for result in results(name, situation, options, up_flags):
            graded = grade(result.diagnosis, situation)
            grades[graded] += 1
            print(f"  {result.diagnosis.cause}: {result.diagnosis.sentence}", flush=True)
            if graded != "right":
                print(f"    {result.profile}", file=sys.stderr)
        print(f"{name:16}" + ", ".join(f"{count} {graded}" for graded, count in grades.items()), flush=True)


if __name__ == "__main__":
    main()
