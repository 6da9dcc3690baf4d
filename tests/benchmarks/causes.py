"""Counts how often a load test names the cause that was planted: ``python -m tests.benchmarks.causes``.

It needs an idle machine, and writable cgroups for the last case.
"""

import argparse
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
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
CONDITIONS = {
    "disk": ["--flush", "5ms"],
    "network": ["--round-trip", "10ms"],
    "other-programs": [],
    "load-generator": [],
    "node-cpu": ["--cpu", "0.1"],
}
BUSY_LOOPS = 6
RUN_S_MAX = 120


def module(folder, *words, check=True):
    subprocess.run([sys.executable, "-m", *words], cwd=folder, capture_output=True, timeout=RUN_S_MAX, check=check)


def named_causes(planted, options, up_flags):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(module, folder, "dkv_harness", "down")
        module(folder, "dkv_harness", "up", "3", "-d", *CONDITIONS[planted], *up_flags)
        users = USERS_FILE
        if planted == "load-generator":
            users = folder / "blocking.py"
            users.write_text(BLOCKING)
        if planted == "other-programs":
            loop = ["timeout", str(options.runs * RUN_S_MAX), "sh", "-c", "while :; do :; done"]
            for _ in range(BUSY_LOOPS):
                stack.callback(subprocess.Popen(loop, start_new_session=True).terminate)
        load = ["-f", str(users), "--headless", "-t", "4s", "--dkv-rate", options.rate, "--dkv-keys", "100"]
        for number in range(options.runs):
            module(folder, "locust", *load, "--dkv-out", str(number), check=False)
            (result,) = recording.read(folder / str(number)).results
            print(f"  {result.diagnosis.cause}: {result.diagnosis.sentence}", file=sys.stderr)
            if result.diagnosis.cause != planted:
                print(f"    {result.profile}", file=sys.stderr)
            yield result.diagnosis.cause


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags, such as --production, go to `up`.")
    parser.add_argument("--runs", type=int, default=10)
    parser.add_argument("--rate", default="500", help="requests per second; the nodes and Locust must fit the machine")
    parser.add_argument("--only", action="append", choices=CONDITIONS)
    options, up_flags = parser.parse_known_args()
    for planted in options.only or CONDITIONS:
        named = Counter(named_causes(planted, options, up_flags))
        print(f"{planted:16}{named[planted]} of {options.runs}", flush=True)


if __name__ == "__main__":
    main()
