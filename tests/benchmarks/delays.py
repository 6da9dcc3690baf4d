"""How true the testbed's delays are: what each adds to the median of a lone request, at the leader and forwarded.

    python -m tests.benchmarks.delays

Three nodes run with ``--production``. Each delay is switched on and off in turn, so that noise meets both alike.
"""

import http.client
import json
import random
import statistics
import tempfile
import time
import timeit
from contextlib import closing
from functools import partial
from pathlib import Path

from dkv_harness.cluster import startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.definitions.simple_faults import SLOW_DISK, SLOW_LINK
from dkv_harness.cluster.verbs import partitions

DELAYS_MS = (0.25, 0.5, 1, 2, 8)
ROUNDS = 9
REQUESTS = 25
GET = {"cmd": "get", "key": "colour"}
SET = {"cmd": "set", "key": "colour", "val": "green"}


def median_ms(cluster, address, command):
    credentials = cluster.credentials
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {credentials.token}"}

    def ask():
        connection.request("POST", "/", json.dumps(command).encode(), headers)
        reply = connection.getresponse()
        body = reply.read()
        assert reply.status == 200, body

    with closing(http.client.HTTPSConnection(address, context=credentials.context(), timeout=10)) as connection:
        return 1000 * statistics.median(timeit.repeat(ask, number=1, repeat=REQUESTS))


def added_ms(set_delay, delay_ms, measure):
    differences_ms = []
    for _ in range(ROUNDS):
        set_delay(delay_ms)
        delayed_ms = measure()
        set_delay(0)
        differences_ms.append(delayed_ms - measure())
    return statistics.median(differences_ms)


def report(cluster):
    def round_trip(delay_ms):
        partitions.inject(cluster, SLOW_LINK, "all", f"{delay_ms / 2}ms")

    def flush(delay_ms):
        partitions.inject(cluster, SLOW_DISK, "all", f"{delay_ms}ms")

    survey = cluster.survey()
    leader = survey.leader.rest
    follower = next(member.rest for member in survey.members if member.rest != leader)
    print(f"{'ms added, by the delay asked for':44}" + "".join(f"{delay_ms:7.2f}" for delay_ms in DELAYS_MS))
    for title, set_delay, address, command, times in (
        ("round trip, a set", round_trip, leader, SET, 1),
        ("round trip, a get", round_trip, leader, GET, 1),
        ("round trip, each of a forwarded set's two", round_trip, follower, SET, 2),
        ("flush, a set", flush, leader, SET, 1),
    ):
        measure = partial(median_ms, cluster, address, command)
        print(f"{title:44}" + "".join(f"{added_ms(set_delay, ms, measure) / times:7.2f}" for ms in DELAYS_MS))


def main():
    with tempfile.TemporaryDirectory() as folder:
        run_dir = RunDir(Path(folder))
        prepared = startup.prepare(run_dir, ClusterSpec(production=True))
        supervisor = startup.launch(run_dir, prepared.held, attached=True)
        try:
            cluster = Cluster(run_dir, random.Random(), lambda _: None)
            startup.wait_serving(cluster, supervisor, time.time())
            report(cluster)
        finally:
            startup.give_up(supervisor, 5)


if __name__ == "__main__":
    main()
