"""How two builds serve a few concurrent writers, and the loads that waiting for writers could slow down.

    python -m tests.benchmarks.writers NEW/bin/dkv OLD/bin/dkv

Each round starts a cluster of each build, and loads them in alternating slices. A ratio above 1 means that the new
build is better: in throughput, or in the median latency of the open loop. Values have 1 KB, and there are 1,000 keys.
"""

import argparse
import asyncio
import json
import random
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import uvloop

from tests.system.testbed import Testbed

ZONES = ("--round-trip", "1ms", "--flush", "2ms")


class Connection:
    """A minimal HTTP client, so that the load generator leaves the CPU to the nodes."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def ask(self, method, path, body=b""):
        head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        self.writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        head = await self.reader.readuntil(b"\r\n\r\n")
        reply = await self.reader.readexactly(int(head.lower().partition(b"content-length:")[2].split()[0]))
        assert head[9:12] in (b"200", b"404", b"409"), reply
        return reply


async def write(connection, value=b"v" * 1000, keys=1000):
    await connection.ask(
        "POST", "/?forward=1", b'{"cmd":"set","key":"%d","val":"%b"}' % (random.randrange(keys), value)
    )


async def write_and_pause(connection, mean_s):
    await write(connection)
    await asyncio.sleep(random.expovariate(1 / mean_s))


async def read_and_set(connection):
    key = str(random.randrange(1000))
    row = json.loads(await connection.ask("GET", f"/v1/kv/{key}"))
    command = {"cmd": "set", "key": key, "val": "v" * 1000, "cas": row.get("revision") or 0}
    await connection.ask("POST", "/", json.dumps(command).encode())


async def lock(connection):
    holder = random.randbytes(8).hex()
    grant = await connection.ask("PUT", f"/v1/locks/one?id={holder}&ttl=30&wait=20")
    assert "token" in json.loads(grant), grant
    await connection.ask("DELETE", f"/v1/locks/one?id={holder}")


async def closed_loop(operation, connections, seconds):
    """Return the throughput."""
    began = time.monotonic()

    async def client(connection):
        count = 0
        while time.monotonic() < began + seconds:
            await operation(connection)
            count += 1
        return count / (time.monotonic() - began)

    return sum(await asyncio.gather(*map(client, connections)))


async def open_loop(rate_per_s, connections, seconds):
    """Return the inverse of the median latency, under Poisson arrivals."""
    began = time.monotonic()
    latencies_s = []

    async def client(connection):
        due = began
        while (due := due + random.expovariate(rate_per_s / len(connections))) < began + seconds:
            await asyncio.sleep(due - time.monotonic())
            sent_at = time.monotonic()
            await write(connection)
            latencies_s.append(time.monotonic() - sent_at)

    await asyncio.gather(*map(client, connections))
    return 1 / statistics.median(latencies_s)


WRITES = partial(closed_loop, write)
LARGE_WRITES = partial(closed_loop, partial(write, value=b"v" * 64_000, keys=64))
LOADS = {
    ZONES: {
        "1 writer": (1, WRITES),
        "4 writers": (4, WRITES),
        "16 writers": (16, WRITES),
        "64 writers": (64, WRITES),
        "16 writers through a follower": (16, WRITES),
        "open loop, 500 per second": (128, partial(open_loop, 500)),
        "4 writers that pause for 3 ms": (4, partial(closed_loop, partial(write_and_pause, mean_s=0.003))),
        "16 writers that pause for 10 ms": (16, partial(closed_loop, partial(write_and_pause, mean_s=0.01))),
        "4 clients, read and compare-and-set": (4, partial(closed_loop, read_and_set)),
        "4 clients, one lock": (4, partial(closed_loop, lock)),
        "4 writers of 64 KB": (4, LARGE_WRITES),
        "16 writers of 64 KB": (16, LARGE_WRITES),
    },
    (*ZONES, "--groups", "3"): {"three groups, 4 writers": (4, WRITES), "three groups, 32 writers": (32, WRITES)},
    (): {
        "loopback, 4 writers": (4, WRITES),
        "loopback, 64 writers": (64, WRITES),
        "loopback, 16 writers of 64 KB": (16, LARGE_WRITES),
    },
}


async def ratio(testbeds, name, clients, load, options):
    """Return the median ratio of pairs of slices. The first pair is a warm-up."""
    pools = []
    for testbed in testbeds:
        leader = testbed.healthy().rest
        address = next(each for each in testbed.addresses if (each != leader) == ("follower" in name))
        pools.append([Connection(*await asyncio.open_connection(*address.split(":"))) for _ in range(clients)])
    ratios = []
    for pair in range(options.pairs + 1):
        results = {side: await load(pools[side], options.seconds) for side in (pair % 2, 1 - pair % 2)}
        ratios.append(results[0] / results[1])
    for connection in pools[0] + pools[1]:
        connection.writer.close()
    return statistics.median(ratios[1:])


def one_round(flags, loads, options):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        testbeds = [Testbed(Path(folder, side)) for side in ("new", "old")]
        for testbed, program in zip(testbeds, (options.new, options.old), strict=True):
            stack.callback(testbed.down)
            testbed.verb("up", "3", "-d", *flags, "--node-command", f"{program} serve --on-slow-leader stay")
        return {name: uvloop.run(ratio(testbeds, name, *load, options)) for name, load in loads.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("new")
    parser.add_argument("old")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--pairs", type=int, default=4, help="of slices, in each round")
    parser.add_argument("--seconds", type=float, default=0.5, help="of a slice")
    parser.add_argument("--only", nargs="*", default=[""], help="parts of the loads' names")
    options = parser.parse_args()
    for flags, offered in LOADS.items():
        loads = {name: load for name, load in offered.items() if any(part in name for part in options.only)}
        ratios = defaultdict(list)
        for _ in range(options.rounds if loads else 0):
            for name, value in one_round(flags, loads, options).items():
                ratios[name].append(value)
        for name, values in ratios.items():
            print(f"{name:40}{statistics.median(values):5.2f}  [{min(values):.2f}, {max(values):.2f}]", flush=True)


if __name__ == "__main__":
    main()
