"""Many waits of one ``AsyncClient`` on three nodes, beside plain HTTP: ``python -m tests.benchmarks.waits``.

In each round the waits begin together, stay open for a while, and are ended by one set. Meanwhile the client holds a
lock of 5 s and sets a key ten times a second.
"""

import argparse
import asyncio
import resource
import statistics
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from dkv.client import AsyncClient, Client, DkvError, LockLost
from tests.system.processes import PATIENCE_S, Process, cluster

PLAIN_DIALS_PER_S = 2000
"""Faster, and connections that the kernel has put off would count as the time of plain HTTP's answers."""


@dataclass
class Round:
    """``answers_s`` counts from the beginning of the set to the last answer."""

    answers: int = 0
    answers_s: float = 0.0
    processor_s: float = 0.0
    is_lock_kept: bool = False
    sets_s: list[float] = field(default_factory=list)
    failed_sets: list[str] = field(default_factory=list)

    def __str__(self):
        return (
            f"{self.answers:,} answers in {self.answers_s:.2f} s; lock {'kept' if self.is_lock_kept else 'LOST'}; "
            f"{len(self.failed_sets)} of {len(self.sets_s)} sets failed, slowest {max(self.sets_s):.2f} s; "
            f"{self.processor_s:.1f} s of this process's processor time in all"
        )


async def by_http(client, addresses, key, number):
    await asyncio.sleep(number / PLAIN_DIALS_PER_S)
    reader, writer = await asyncio.open_connection(*addresses[number % len(addresses)].split(":"))
    with closing(writer):
        writer.write(f"GET /v1/wait/{key}?timeout=600 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        return b" 200 " in await reader.readline()


async def by_client(client, addresses, key, number):
    return (await client.wait(key)).value == "done"


async def keep_setting(client, result):
    while not result.answers_s:
        began = time.monotonic()
        try:
            await client.set("other", "v")
        except DkvError as error:
            result.failed_sets.append(error.message)
        result.sets_s.append(time.monotonic() - began)
        await asyncio.sleep(0.1)


async def measure(addresses, wait, key, count, open_s, timeout_s=5.0):
    """One round. ``timeout_s`` is the timeout of the sets, and the lock's time to live."""
    result, used_s = Round(), time.process_time()
    with Client(addresses, PATIENCE_S) as other, suppress(LockLost):
        other.delete(key)
        async with AsyncClient(addresses, timeout_s) as client, client.lock(key, ttl=timeout_s):
            setting = asyncio.create_task(keep_setting(client, result))
            waits = [asyncio.create_task(wait(client, addresses, key, number)) for number in range(count)]
            await asyncio.sleep(open_s)
            began = time.monotonic()
            await asyncio.to_thread(other.set, key, "done")
            done, _ = await asyncio.wait(waits, timeout=PATIENCE_S)
            result.answers_s = time.monotonic() - began
            result.answers = sum(task.exception() is None and task.result() for task in done)
            await setting
        result.is_lock_kept = True
    result.processor_s = time.process_time() - used_s
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--waits", type=int, default=10_000)
    parser.add_argument("--open-s", type=float, default=15, help="for how long the waits stay open")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, options.waits + 4000), hard))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(Process(Path(folder), name, *flags)))
            return node.wait_ready() if wait else node

        addresses, ratios = [node.ready["rest"] for node in cluster(start, 3)], []
        for _ in range(options.rounds):
            plain, ours = (
                asyncio.run(measure(addresses, wait, wait.__name__, options.waits, options.open_s))
                for wait in (by_http, by_client)
            )
            print(f"plain HTTP:  {plain}\nAsyncClient: {ours}", *set(ours.failed_sets), sep="\n", flush=True)
            ratios.append(ours.answers_s / plain.answers_s)
        print(f"AsyncClient's answers took {statistics.median(ratios):.2f} times as long as those of plain HTTP")


if __name__ == "__main__":
    main()
