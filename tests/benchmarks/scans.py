"""``python -m tests.benchmarks.scans``: what pages cost, and what the order of keys costs a set.

With ``--keys`` keys of 100 bytes at one node: the first page of 100, and one from the middle, beside linearizable gets,
in turn over connections that stay open.

The order is a hundredth of a set, which a whole cluster drowns. So it is measured where it stands: entries of 64 new
keys applied to a state of as many keys, with the order and without, in turn, while pages are read from anywhere; by
processor time. What a whole set costs three nodes, with new keys from 32 connections, comes from a cluster in the same
run, and each of its nodes applies it once.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import http.client
import json
import random
import statistics
import time
from unittest import mock

import psutil

from dkv.client import AsyncClient
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.key_order import KeyOrder
from dkv.kv.state_machine import KeyValue
from tests.benchmarks.recovery import cluster, fill
from tests.system.testbed import Testbed

NEVER = 1 << 40
ROUNDS = 5
ENTRY_KEYS = 64
"""What as many connections make."""
ENTRIES = 400
ENTRIES_PER_PAGE = 10
"""Between two pages: some 50 pages a second at the highest rate of writes."""
SETS = 20_000
CONNECTIONS = 32


def pages(address: str, keys: int) -> None:
    """Milliseconds, as a client sees them."""
    targets = {
        "linearizable get": f"/v1/kv/key{keys // 2:08d}",
        "first page of 100": "/v1/kv?limit=100",
        "page of 100 in the middle": f"/v1/kv?limit=100&after=key{keys // 2:08d}",
        "first page of 1000": "/v1/kv?limit=1000",
    }
    connections = {case: http.client.HTTPConnection(address) for case in targets}
    took: dict[str, list[float]] = {case: [] for case in targets}
    for _ in range(300):
        for case, target in targets.items():
            began = time.perf_counter()
            connections[case].request("GET", target)
            assert connections[case].getresponse().read()
            took[case].append((time.perf_counter() - began) * 1000)
    get = statistics.median(took["linearizable get"])
    print(f"{'':28s} {'p50 ms':>7s} {'p90 ms':>7s} {'gets':>6s}")
    for case, times in took.items():
        p90 = sorted(times)[len(times) * 9 // 10]
        print(f"{case:28s} {statistics.median(times):7.2f} {p90:7.2f} {statistics.median(times) / get:6.1f}")
        connections[case].close()


def apply_us(keys: int) -> tuple[float, float]:
    """Microseconds of processor time for a new key: without the order, and what it adds."""
    rng = random.Random(1)
    gc.set_threshold(50_000, 20, 50)  # as a node has it
    ordered, plain = KeyValue(), KeyValue()

    def entry() -> bytes:
        return encode_batch(Batch(1, [Command(Op.SET, f"{rng.getrandbits(60):015x}", "x" * 16) for _ in range(64)]))

    def run(machine: KeyValue, payloads: list[bytes], *, with_order: bool) -> float:
        spent = 0.0
        for place, payload in enumerate(payloads):
            began = time.process_time()
            machine.apply(machine.applied_index + 1, payload)
            spent += time.process_time() - began
            if with_order and place % ENTRIES_PER_PAGE == 0:
                # Sorting what a page comes to is the order's cost too; reading the rows is not.
                first = f"{rng.getrandbits(60):015x}"
                began = time.process_time()
                next(machine._rows.order.slices(first, None, 100), None)
                spent += time.process_time() - began
        return spent * 1e6 / len(payloads) / ENTRY_KEYS

    def without_order() -> mock._patch[object]:
        return mock.patch.object(KeyOrder, "settle", lambda self, with_rows: self.fresh.clear())

    for _ in range(keys // ENTRY_KEYS):
        payload = entry()
        ordered.apply(ordered.applied_index + 1, payload)
        with without_order():
            plain.apply(plain.applied_index + 1, payload)
    gc.collect()
    gc.freeze()
    ratios: list[tuple[float, float]] = []
    for _ in range(ROUNDS):
        payloads = [entry() for _ in range(ENTRIES)]
        with without_order():
            bare = run(plain, payloads, with_order=False)
        ratios.append((bare, run(ordered, payloads, with_order=True) - bare))
    bare, more = (statistics.median(column) for column in zip(*ratios, strict=True))
    return bare, more


def whole_set_us(testbed: Testbed) -> float:
    """Processor time of all nodes for a set of a new key."""
    leader = testbed.healthy().rest
    processes = [psutil.Process(member.pid) for member in testbed.survey().members]

    def spent() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    async def write() -> None:
        async with AsyncClient([leader], timeout=60, idempotent=False) as client:

            async def some(first: int) -> None:
                for number in range(first, SETS, CONNECTIONS):
                    await client.set(f"{number * 7919 % SETS:08d}", "x" * 16)

            await asyncio.gather(*map(some, range(CONNECTIONS)))

    before = spent()
    asyncio.run(write())
    return (spent() - before) * 1e6 / SETS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.scans", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--only", choices=("pages", "order"))
    options = parser.parse_args()
    if options.only != "order":
        with cluster(1, checkpoint_entries=NEVER, checkpoint_bytes=NEVER) as testbed:
            address = testbed.healthy().rest
            print(f"{options.keys} keys filled in {fill(address, options.keys):.0f} s", flush=True)
            pages(address, options.keys)
    if options.only != "pages":
        bare, more = apply_us(options.keys)
        with cluster(3, checkpoint_entries=NEVER, checkpoint_bytes=NEVER) as testbed:
            whole = whole_set_us(testbed)
        facts = {"apply_us": bare, "order_us": more, "whole_set_us": whole, "share": 3 * more / whole}
        print(json.dumps({name: round(value, 4) for name, value in facts.items()}))


if __name__ == "__main__":
    main()
