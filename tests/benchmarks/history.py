"""What the history of kept keys costs: the throughput of sets, and the stalls that its commands cause.

    python -m tests.benchmarks.history NEW/bin/dkv OLD/bin/dkv

Throughput: each round starts three nodes of each build, and loads them in alternating slices with 64 writers of 1 KB
values over 1,000 keys. The new build has 64 rules. A ratio is its throughput divided by that of the old build.

Stalls: one writer sets an unkept key without a pause, while each command runs on 200,000 versions.
"""

import argparse
import asyncio
import json
import random
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import uvloop

from dkv.client import Client, Set
from dkv.kv.versions.recording import DELETED_BYTES_MAX, DELETED_KEYS_MAX
from dkv.kv.versions.rules import RULES_MAX
from tests.benchmarks.writers import Connection, closed_loop
from tests.system.testbed import Testbed

WRITERS = 64
BATCH_KEYS = 100
VALUE = b"v" * 1000


async def write(prefix, connection):
    await connection.ask(
        "POST", "/", b'{"cmd":"set","key":"%b%d","val":"%b"}' % (prefix, random.randrange(1000), VALUE)
    )


async def write_batch(bodies, connection):
    await connection.ask("POST", "/", random.choice(bodies))


def batches(prefix):
    def batch(first):
        return [{"cmd": "set", "key": f"{prefix}{first + place}", "val": "v" * 100} for place in range(BATCH_KEYS)]

    return [json.dumps(batch(first)).encode() for first in range(0, 10_000, BATCH_KEYS)]


LOADS = {
    "sets outside kept prefixes": partial(write, b"31-other/"),
    "batches outside": partial(write_batch, batches("31-other/")),
    "sets inside": partial(write, b"31/"),
    "batches inside": partial(write_batch, batches("31/")),
}
"""The loads outside come first, since the versions of the others make the new build's checkpoints larger."""


@contextmanager
def running(program, *options):
    with tempfile.TemporaryDirectory() as folder:
        testbed = Testbed(Path(folder) / "run")
        try:
            testbed.verb("up", "3", "-d", "--node-command", f"{program} serve", *options)
            yield testbed
        finally:
            testbed.down()


async def connect(address):
    host, _, port = address.partition(":")
    return Connection(*await asyncio.open_connection(host, int(port)))


async def throughput(address, operation, seconds):
    connections = [await connect(address) for _ in range(WRITERS)]
    try:
        return await closed_loop(operation, connections, seconds)
    finally:
        for each in connections:
            each.writer.close()


def compare(new, old, rounds, seconds):
    ratios = defaultdict(list)
    for _ in range(rounds):
        with ExitStack() as stack:
            leaders = [stack.enter_context(running(program)).healthy().rest for program in (new, old)]
            with Client(leaders[0]) as client:
                for number in range(RULES_MAX):
                    client.keep_history(f"{number:02}/", 86_400)
            for name, operation in LOADS.items():
                sums = [0.0, 0.0]
                for build in (0, 1, 1, 0, 0, 1, 1, 0):
                    sums[build] += uvloop.run(throughput(leaders[build], operation, seconds))
                ratios[name].append(sums[0] / sums[1])
    for name, each in ratios.items():
        print(f"{name:28} {statistics.median(each):5.2f}  ({min(each):.2f} to {max(each):.2f})")


async def longest_wait_s(address, command):
    """Run the command, and return the longest time that a set took meanwhile and in the two seconds after it."""
    connection = await connect(address)
    running_command = asyncio.ensure_future(asyncio.to_thread(command))
    running_command.add_done_callback(lambda _: ends.append(time.monotonic() + 2))
    ends, longest_s = [], 0.0
    while not ends or time.monotonic() < ends[0]:
        began = time.monotonic()
        await connection.ask("PUT", "/v1/kv/other?forward=1", b'"v"')
        longest_s = max(longest_s, time.monotonic() - began)
    connection.writer.close()
    await running_command
    return longest_s


def stalls(program, groups):
    with running(program, "--groups", str(groups)) as testbed, Client(testbed.addresses, 60) as client:
        leader = testbed.healthy().rest
        large = "v" * (DELETED_BYTES_MAX // DELETED_KEYS_MAX - 20)
        for first in range(0, DELETED_KEYS_MAX, 100):
            client.batch([Set(f"d/{first + place}", large) for place in range(100)])
        client.keep_history("d/", 86_400)
        since = client.keep_history("c/", 86_400).complete_from.isoformat()
        for number in range(200):
            client.batch([Set(f"c/{number % 2}/{place}", "v" * 100) for place in range(1000)])
        times_s = []
        for place in range(21):
            began = time.monotonic()
            assert len(client.changes(f"c/0/{place}")) == 100
            times_s.append(time.monotonic() - began)
        print(f"\n{groups} group(s): one key's history takes {1000 * statistics.median(times_s):.0f} ms. Longest wait:")
        for words in (
            "count c/",
            "history on e/ --keep 1d",
            "history show c/ --prefix --limit 10",
            f"export c/ --at {since}",
            "delete --prefix d/",
            "history purge c/ --prefix",
            "history off c/",
        ):
            command = [program, *words.split(), "-n", leader]
            run = partial(subprocess.run, command, check=True, capture_output=True)
            print(f"  {words.partition(' --at')[0]:40} {1000 * uvloop.run(longest_wait_s(leader, run)):4.0f} ms")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("new")
    parser.add_argument("old")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.7, help="the length of one slice")
    arguments = parser.parse_args()
    compare(arguments.new, arguments.old, arguments.rounds, arguments.seconds)
    for groups in (1, 3):
        stalls(arguments.new, groups)


if __name__ == "__main__":
    main()
