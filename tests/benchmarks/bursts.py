"""What bursts of uploads cost a cluster of three: elections, a lock of 5 s, and the latency of a modest program.

    python -m tests.benchmarks.bursts SENDERS VALUE_BYTES BURSTS

All senders are connected to the leader, and set one value at the same moment. One that is refused returns when it is
told to. Any other failure ends a sender.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from multiprocessing import get_context
from pathlib import Path

import uvloop

from dkv.node.process import allow_open_files
from tests.system.processes import Process, cluster, leading

BURST_S_MAX = 90.0
LOCK = "/v1/locks/modest?id=a&ttl=5&forward=1"


async def send(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, request: bytes, ends: Counter[str]) -> None:
    try:
        async with asyncio.timeout(BURST_S_MAX):
            while True:
                writer.write(request)
                head = await reader.readuntil(b"\r\n\r\n")
                answer = json.loads(await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0])))
                ends[answer.get("code", "served")] += 1
                if "retry_after_s" not in answer:
                    return
                await writer.drain()
                await asyncio.sleep(answer["retry_after_s"])
    except (OSError, EOFError, RuntimeError) as error:
        ends[type(error).__name__] += 1
    finally:
        writer.close()


def burst(rest: str, senders: int, value_bytes: int) -> dict[str, int]:
    head = b"PUT /v1/kv/report?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % value_bytes
    request = head + b"x" * value_bytes
    ends = Counter[str]()

    async def run() -> None:
        streams = [await asyncio.open_connection(*rest.split(":")) for _ in range(senders)]
        await asyncio.sleep(0.5)
        await asyncio.gather(*(send(*each, request, ends) for each in streams))

    uvloop.run(run())
    return dict(ends)


def measure(nodes: list[Process], pool: ProcessPoolExecutor, senders: int, value_bytes: int) -> str:
    leader = leading(nodes)
    term = leader.ask("GET", "/status").json["term"]
    token = leader.settled("PUT", LOCK).json["token"]
    began = time.monotonic()
    ends = pool.submit(burst, leader.ready["rest"], senders, value_bytes)
    times_s = []
    renewals = Counter[str]()
    while not ends.done():
        asked = time.monotonic()
        renewals[leader.ask("PUT", f"{LOCK}&token={token}").json.get("code", "served")] += 1
        times_s.append(time.monotonic() - asked)
        time.sleep(0.05)
    elections = leading(nodes).ask("GET", "/status").json["term"] - term
    return (
        f"{time.monotonic() - began:.0f} s, {elections} elections; uploads {ends.result()}; "
        f"renewals {dict(renewals)}, p99 {1000 * sorted(times_s)[len(times_s) * 99 // 100]:.0f} ms"
    )


def main(senders: int, value_bytes: int, bursts: int) -> None:
    allow_open_files()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:

        def start(name: str, *flags: str, wait: bool = True) -> Process:
            node = stack.enter_context(closing(Process(Path(folder), name, *flags)))
            return node.wait_ready() if wait else node

        nodes = cluster(start, 3, "--on-slow-leader", "stay")
        pool = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn")))
        for _ in range(bursts):
            print(measure(nodes, pool, senders, value_bytes), flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
