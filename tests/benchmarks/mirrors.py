"""Measures mirrors at a running cluster: a fleet's start, the time to open a quiet mirror, and a lookup.

    dkv-harness up 3 -d && python -m tests.benchmarks.mirrors --instances 500

It writes its keys under ``bench/``, and deletes them at the end. Each instance is an ``AsyncClient`` with default
settings, and all open their mirrors at the same moment. The quiet mirror is opened while other keys are written.
"""

import asyncio
import multiprocessing
import resource
import statistics
import threading
import time
import timeit
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

import click

from dkv.client import AsyncClient, Client, DkvError, Set

PREFIX = "bench/mirrored/"
START_S = 5.0
"""The time for the fleet's processes to start, after which their instances begin together."""


async def _instance(keys: int) -> str:
    try:
        async with AsyncClient.from_env() as client, client.mirror(PREFIX) as mirror:
            return "loaded" if len(mirror) == keys else "incomplete"
    except DkvError as error:
        return error.code


def _run_instances(count: int, keys: int, at: float) -> list[str]:
    async def run() -> list[str]:
        await asyncio.sleep(at - time.time())
        return await asyncio.gather(*(_instance(keys) for _ in range(count)))

    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 10_000), most))
    return asyncio.run(run())


def start_fleet(instances: int, processes: int, keys: int) -> tuple[Counter[str], float]:
    at = time.time() + START_S
    with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        counts = [len(range(number, instances, processes)) for number in range(processes)]
        shares = [pool.submit(_run_instances, count, keys, at) for count in counts]
        return Counter(end for share in shares for end in share.result()), time.time() - at


def times_to_open_s(client: Client) -> list[float]:
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(0.005):
            client.set("bench/other", "1")

    writer = threading.Thread(target=write)
    writer.start()
    times_s = []
    try:
        for _ in range(20):
            began_at = time.monotonic()
            with client.mirror(PREFIX):
                times_s.append(time.monotonic() - began_at)
    finally:
        stop.set()
        writer.join()
    return times_s


@click.command()
@click.option("--instances", default=500, show_default=True)
@click.option("--processes", default=5, show_default=True)
@click.option("--keys", default=10_000, show_default=True)
def main(instances: int, processes: int, keys: int) -> None:
    with Client.from_env() as client:
        for first in range(0, keys, 1000):
            client.batch([Set(f"{PREFIX}{n}", "10.0.0.1:8080") for n in range(first, min(first + 1000, keys))])
        try:
            times_s = times_to_open_s(client)
            print(f"opening {keys} keys: median {statistics.median(times_s):.3f} s, at most {max(times_s):.3f} s")
            with client.mirror(PREFIX) as mirror:
                for lookup in ("mirror[key]", "mirror.get(key)", "key in mirror"):
                    names = {"mirror": mirror, "key": f"{PREFIX}0"}
                    print(f"{lookup}: {min(timeit.repeat(lookup, number=100_000, globals=names)) * 1e4:.0f} ns")
            ends, took_s = start_fleet(instances, processes, keys)
            print(f"{instances} instances in {processes} processes, after {took_s:.1f} s: {dict(ends)}")
        finally:
            client.delete_prefix("bench/")
    raise SystemExit(ends["loaded"] != instances)


if __name__ == "__main__":
    main()
