"""What counters, counts, folders and ephemeral keys cost on three nodes: ``python -m tests.benchmarks.recipes``."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import signal
import statistics
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path

import uvloop

from dkv.client import AsyncClient, Client, DkvError, Set
from tests.system.processes import Process, cluster, leading

FOLDERS = 100
FLOOD_TASKS = 2000


async def rate(call, tasks, seconds):
    done, began = 0, time.monotonic()

    async def repeat():
        nonlocal done
        while time.monotonic() < began + seconds:
            with suppress(DkvError):
                await call()
                done += 1

    await asyncio.gather(*(repeat() for _ in range(tasks)))
    return done / (time.monotonic() - began)


async def increments(addresses):
    async with AsyncClient(addresses) as client:
        calls = (lambda: client.incr("counter"), lambda: client.set("register", "1"))
        rounds = [[await rate(call, 64, 1) for call in calls] for _ in range(9)]
    ratio = statistics.median(incr / sets for incr, sets in rounds)
    print(f"increments by 64 tasks: {statistics.median(incr for incr, _ in rounds):,.0f}/s, {ratio:.2f} of sets")


def counts(addresses, keys):
    def seconds(call, wanted):
        began = time.monotonic()
        assert call() == wanted
        return time.monotonic() - began

    with Client(addresses, timeout=60) as client:
        for first in range(0, keys, 1000):
            client.batch([Set(f"k/{n % FOLDERS}/{n}", "v") for n in range(first, min(first + 1000, keys))])
        times = {
            "count": [seconds(lambda: client.count("k/"), keys) for _ in range(9)],
            "folders": [seconds(lambda: len(list(client.keys("k/", delimiter="/"))), FOLDERS) for _ in range(9)],
        }
        scan_s = seconds(lambda: sum(1 for _ in client.scan("k/")), keys)
        print(f"scan of {keys:,} keys: {scan_s:.1f} s")
        for name, each in times.items():
            print(f"{name}: 1/{scan_s / statistics.median(each):,.0f} of that; slowest 1/{scan_s / max(each):,.0f}")


def flood(addresses, seconds):
    async def run():
        async with AsyncClient(addresses) as client:
            print(f"flood: {await rate(lambda: client.set('flood', 'v' * 100), FLOOD_TASKS, seconds):,.0f} sets/s")

    uvloop.run(run())


async def ephemeral_keys(addresses, nodes, count):
    async with AsyncClient(addresses, timeout=60) as client, AsyncExitStack() as stack:
        keys = [client.ephemeral(f"up/{number}", "v", ttl=10) for number in range(count)]
        await asyncio.gather(*map(stack.enter_async_context, keys))
        first, used_s = {(key.key, key.revision) for key in keys}, time.process_time()
        flooder = multiprocessing.get_context("spawn").Process(target=flood, args=(addresses, 30))
        flooder.start()
        await asyncio.sleep(12)
        leading(nodes).end(signal.SIGKILL)
        await asyncio.sleep(23)
        share = (time.process_time() - used_s) / 35
        flooder.join()
        expired = first - {(item.key, item.revision) async for item in client.scan("up/")}
        print(f"{count:,} ephemeral keys, flood and killed leader: {len(expired)} expired, {share:.1%} of a core")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--groups", default="1")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--ephemeral", type=int, default=5000)
    parser.add_argument("--only", action="append", choices=("increments", "counts", "ephemeral"))
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(Process(Path(folder), name, *flags)))
            return node.wait_ready() if wait else node

        nodes = cluster(start, 3, "--groups", options.groups)
        addresses = [node.ready["rest"] for node in nodes]
        parts = {
            "increments": lambda: uvloop.run(increments(addresses)),
            "counts": lambda: counts(addresses, options.keys),
            "ephemeral": lambda: uvloop.run(ephemeral_keys(addresses, nodes, options.ephemeral)),
        }
        for name in options.only or parts:
            parts[name]()


if __name__ == "__main__":
    main()
