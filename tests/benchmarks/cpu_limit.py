"""Measures ``--cpu``: ``python -m tests.benchmarks.cpu_limit``.

It prints the share that a saturated node gets, and what the load test's own polling adds to the p99 under the limit.
"""

import argparse
import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path

from dkv_harness.measure.locust_words import USERS_FILE
from dkv_harness.results import causes, recording

from tests.benchmarks.causes import module

NO_POLLING = """
from dkv_harness.load.cluster import dkv_cluster, polling

polling.conditions = polling.usage = polling.metrics = lambda *_: None
dkv_cluster.DkvCluster.follow_members = dkv_cluster.DkvCluster.follow_health = lambda _: None
"""


def load(folder, name, *words, users=str(USERS_FILE)):
    module(folder, "locust", "-f", users, "--headless", "--dkv-keys", "100", "--dkv-out", name, *words)
    (result,) = recording.read(folder / name).results
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags, such as --production, go to `up`.")
    parser.add_argument("--cpu", default="0.15")
    parser.add_argument("--rate", default="100")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seconds", default="15")
    options, up_flags = parser.parse_known_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "no_polling.py").write_text(NO_POLLING)
        stack.callback(module, folder, "dkv_harness", "down")
        module(folder, "dkv_harness", "up", "3", "-d", "--cpu", options.cpu, *up_flags)
        users = {"with polling": str(USERS_FILE), "without": f"{USERS_FILE},no_polling.py"}
        tails_ms = {name: [] for name in users}
        for number in range(options.rounds):
            for name in sorted(users, reverse=bool(number % 2)):
                words = ("--dkv-rate", options.rate, "-t", options.seconds)
                result = load(folder, f"{name} {number}", *words, users=users[name])
                tails_ms[name].append(result.all.percentile_ms(99))
        for name, values in tails_ms.items():
            print(f"p99 {name}: {statistics.median(values):.1f} ms, of {', '.join(f'{ms:.1f}' for ms in values)}")
        module(folder, "dkv_harness", "down")
        module(folder, "dkv_harness", "clean")
        module(folder, "dkv_harness", "up", "1", "-d", "--cpu", options.cpu, *up_flags)  # One of three would hand over.
        saturated = load(folder, "saturated", "-u", "32", "-r", "32", "-t", "10", "--dkv-think-time", "0")
        name, node = causes.busiest_node(saturated.profile.nodes)
        print(f"saturated: {name} used {node.cpu} of a core, and was throttled {node.throttled:.0%} of the time")


if __name__ == "__main__":
    main()
