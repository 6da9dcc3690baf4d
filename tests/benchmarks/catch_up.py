"""How long a node takes to catch up during a flood: ``python -m tests.benchmarks.catch_up``.

A follower of three nodes misses 10 s of a flood with 256 requests in flight, and is started again. Then a fourth node
is added. Each time ends when that node answers a linearizable read of a new write within half a second.
"""

from __future__ import annotations

import argparse
import time
from contextlib import suppress
from urllib.request import urlopen

from dkv_harness.cluster.verbs import membership

from dkv.client import Client, Set
from tests.benchmarks import callers


def seconds_until_current(cluster, client, name, begin):
    began = time.monotonic()
    begin()
    (url,) = (node["url"] for node in cluster.nodes() if node["name"] == name)
    for number in range(100):
        client.set("new", str(number))
        with suppress(OSError), urlopen(f"{url}/v1/kv/new?raw", timeout=0.5) as reply:
            assert int(reply.read()) == number
            return time.monotonic() - began
    raise AssertionError(f"{name} has not caught up")


def measure(kind, options):
    with callers.three_nodes("--groups", options.groups) as cluster:
        leader, follower, _ = cluster.nodes()
        name, testbed = follower["name"], cluster.testbed
        with Client(leader["rest"], timeout=30) as client, testbed.operator.restoring():
            for first in range(0, options.keys, 1000):
                client.batch([Set(f"k/{first + each}", "v" * 1000) for each in range(1000)])
            cluster.run("kill", name)
            testbed.flood(kind, "256")
            time.sleep(10)
            began = time.time()
            back_s = seconds_until_current(cluster, client, name, lambda: testbed.start(name))
            new_s = seconds_until_current(cluster, client, "n4", lambda: membership.add(testbed, timeout_s=120))
            served = testbed.operator.floods[0].tally(began).succeeded
            callers.print_row(kind, back_s, new_s, served / (time.time() - began))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=["batches", "values"])
    parser.add_argument("--keys", type=int, default=100_000, help="how many keys of 1 KB the nodes hold besides")
    parser.add_argument("--groups", default="1")
    options = parser.parse_args()
    callers.print_header("flood", "a node that was away, s", "a new node, s", "the flood's successes a second")
    for kind in options.kinds:
        measure(kind, options)


if __name__ == "__main__":
    main()
