"""What bursts of uploads cost a cluster of three and a modest program: ``python -m tests.benchmarks.bursts``.

All senders are connected to the leader, and set one value at the same moment. A sender that is refused returns when it
is told to. Any other answer, and a broken connection, is a failure. The modest program is another process: it holds
locks of 5 s, and makes 50 sets a second. Five times a second it also probes ``/livez`` on a new connection.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from multiprocessing import get_context

import uvloop

from dkv.client import AsyncClient, LockLost
from dkv.node.process import allow_open_files
from tests.benchmarks import callers

BURST_S_MAX = 180.0


async def send(address, stream, request, ends):
    reader, writer = stream
    try:
        async with asyncio.timeout(BURST_S_MAX):
            while True:
                writer.write(request)
                await writer.drain()
                head = await reader.readuntil(b"\r\n\r\n")
                answer = json.loads(await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0])))
                ends[answer.get("code", "served")] += 1
                if answer.get("code") != "BUSY":
                    return
                if b"Connection: close" in head:
                    writer.close()
                await asyncio.sleep(answer["retry_after_s"])
                if writer.is_closing():
                    reader, writer = await asyncio.open_connection(*address)
    except (OSError, EOFError) as error:
        ends[type(error).__name__] += 1
    finally:
        writer.close()


def burst(rest, senders, value_bytes):
    """Return how often each answer came."""
    head = b"PUT /v1/kv/report?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % value_bytes
    request = head + b"x" * value_bytes
    address = rest.split(":")
    ends = Counter()

    async def run():
        streams = [await asyncio.open_connection(*address) for _ in range(senders)]
        await asyncio.sleep(0.5)
        await asyncio.gather(*(send(address, stream, request, ends) for stream in streams))

    uvloop.run(run())
    return ends


async def beside(begin, nodes, locks):
    """Run the modest program during a burst. Return the burst's answers, and the tallies of sets and probes."""
    async with AsyncClient(nodes) as client, callers.plain_session(force_close=True) as session:
        try:
            async with AsyncExitStack() as stack:
                for number in range(locks):
                    await stack.enter_async_context(client.lock(f"modest/{number}", ttl=5))
                ends = begin()
                tallies = asyncio.gather(
                    callers.steadily(lambda _: client.set("modest", "v"), 50, ends.done),
                    callers.steadily(lambda _: callers.ask(session, f"http://{nodes[0]}/livez"), 5, ends.done),
                )
                await asyncio.shield(tallies)
        except LockLost:
            (await tallies)[0].failures["lock lost"] += 1
        return ends.result(), *await tallies


def measure(cluster, pool, senders, value_bytes, locks):
    nodes = cluster.nodes()
    rests = [node["rest"] for node in nodes]
    began = time.monotonic()
    ends, sets, probes = uvloop.run(beside(lambda: pool.submit(burst, rests[0], senders, value_bytes), rests, locks))
    return {
        "senders": senders,
        "bytes": value_bytes,
        "seconds": time.monotonic() - began,
        "elections": cluster.nodes()[0]["term"] - nodes[0]["term"],
        "served": ends.pop("served", 0),
        "refusals": ends.pop("BUSY", 0),
        "failures": dict(ends) or 0,
        "modest: failures, lost locks": dict(sets.failures + probes.failures) or 0,
        "median set, ms": sets.quantile_ms(0.5),
        "p99": sets.quantile_ms(0.99),
        "slowest probe": probes.quantile_ms(1),
        "leader's peak, MiB": callers.memory_mib(nodes[0]["pid"], "VmHWM"),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="*", default=["4000x100000", "1000x1000000"], help="SENDERSxBYTES")
    parser.add_argument("--bursts", type=int, default=5, help="of each shape")
    parser.add_argument("--locks", type=int, default=1, help="how many the modest program holds")
    parser.add_argument("--quota", default="33%", help="the nodes' --state-bytes-max")
    parser.add_argument("--build", help=callers.BUILD_HELP)
    options = parser.parse_args()
    allow_open_files()
    command = callers.node_command(options.build, "--state-bytes-max", options.quota)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool, callers.three_nodes("--node-command", command) as nodes:
        pool.submit(int).result()
        for number, shape in enumerate(shape for shape in options.shapes for _ in range(options.bursts)):
            row = measure(nodes, pool, *map(int, shape.split("x")), options.locks)
            if not number:
                callers.print_header(*row)
            callers.print_row(*row.values())


if __name__ == "__main__":
    main()
