"""The memory of nodes whose store is full: ``python -m tests.benchmarks.full_store``.

Three nodes are filled to 97 % of their quota by the Python client, small values in batches. Three threads then rewrite
the keys without a pause. Meanwhile a follower is frozen, when its log is long, until it needs a snapshot; it returns; a
fourth node joins; and a backup is taken. Each cell has the highest resident memory of any node during that step, and
the step's duration. The last has the most that a node still takes, at most a minute after all keys were deleted.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import uvloop

from dkv.client import AsyncClient, Client, Set
from dkv.runtime.memory import parse_size
from dkv.store.quota import KEY_OVERHEAD_BYTES
from tests.benchmarks import callers
from tests.system.processes import Process, cluster, leading

WRITERS = 3
STEP_S_MAX = 300
ROW_BYTES = 32
"""A key and its revisions, besides the value."""
EMPTY_MIB = 200
"""The wait after the deletion ends early below this."""


def status(node):
    return node.ask("GET", "/status").json


def indexes(node, name):
    """That index of each of the node's replicas."""
    found = status(node)
    return {group["id"]: group[name] for group in found["groups"]}


class Run:
    def __init__(self, start, quota_bytes, groups, value_bytes):
        self.start = start
        self.flags = ["--state-bytes-max", str(quota_bytes)]
        if groups > 1:
            self.flags += ["--groups", str(groups), "--replicas", "5"]
        self.nodes = cluster(start, 3, *self.flags)
        self.rests = [node.ready["rest"] for node in self.nodes]
        self.groups = groups
        self.value = "v" * value_bytes
        self.batch_keys = max(1, min(1000, 100_000 // value_bytes))
        self.batches = int(0.97 * quota_bytes / (value_bytes + ROW_BYTES + KEY_OVERHEAD_BYTES) / self.batch_keys)
        self.written = 0
        self.writers = []
        self.cells = {"groups": groups, "value, bytes": value_bytes}

    def wait(self, is_done):
        deadline = time.monotonic() + STEP_S_MAX
        while not is_done():
            assert time.monotonic() < deadline, f"a step did not end, after {self.cells}"
            for writer in self.writers:
                assert not writer.done(), writer.exception()
            time.sleep(0.25)

    @contextmanager
    def step(self, name):
        for node in self.nodes:
            Path(f"/proc/{node.child.pid}/clear_refs").write_text("5")  # Resets the peak.
        began = time.monotonic()
        yield
        peaks = self.memory_mib("VmHWM")
        self.cells[name] = f"{max(peaks)} ({time.monotonic() - began:.0f} s)"
        print(
            f"{name}: {self.cells[name]}, of {peaks}; {self.written} requests, {self.snapshots()} snapshots",
            file=sys.stderr,
        )

    def snapshots(self):
        return sum(node.output().count("installed a snapshot") for node in self.nodes)

    def memory_mib(self, field):
        return [callers.memory_mib(node.child.pid, field) for node in self.nodes]

    @contextmanager
    def writing(self, client):
        numbers = itertools.count()
        over = threading.Event()

        def write():
            while not over.is_set():
                self.written = number = next(numbers)
                tag = number % self.batches
                client.batch([Set(f"k/{{{tag}}}{each}", self.value) for each in range(self.batch_keys)])

        with ThreadPoolExecutor(WRITERS) as pool:
            self.writers = [pool.submit(write) for _ in range(WRITERS)]
            try:
                yield
            finally:
                over.set()

    async def set_singly(self, count):
        async def write(keys):
            for _ in keys:
                await client.set("k/single", "v" * 100)

        async with AsyncClient(self.rests, timeout=60) as client:
            keys = iter(range(count))
            await asyncio.gather(*(write(keys) for _ in range(256)))

    def catch_up(self, node, other):
        """Wait until the node has what the other had committed, twice: the first may be the snapshot alone."""
        for _ in range(2):
            wanted = indexes(other, "commit_index")
            self.wait(lambda wanted=wanted: has_reached(indexes(node, "applied_index"), wanted))

    def measure(self, client, singles=0):
        self.wait(lambda: self.groups == 1 or is_spread(status(self.nodes[0]), self.groups))
        uvloop.run(self.set_singly(singles))
        with self.writing(client):
            with self.step("filled"):
                self.wait(lambda: self.written >= self.batches)
            leader = leading(self.nodes)
            away = next(node for node in self.nodes if node is not leader)
            with self.step("rewritten"):
                sizes = []
                self.wait(lambda: sizes.append(status(away)["memory"]["parts"]["log_bytes"]) or self.is_long(sizes))
            with self.step("a follower is away"):
                away.child.send_signal(signal.SIGSTOP)
                until = self.written + 0.75 * self.batches  # More than any log holds.
                self.wait(lambda: self.written >= until)
            with self.step("it returns"):
                away.child.send_signal(signal.SIGCONT)
                self.catch_up(away, leader)
            with self.step("a node joins"):
                self.nodes.append(self.start("n4", "--join", leader.ready["gossip"], *self.flags))
                self.catch_up(self.nodes[-1], leader)
            with self.step("a backup"):
                command = ["dkv", "backup", "--nodes", ",".join(self.rests), str(leader.directory / "backup")]
                subprocess.run([sys.executable, "-m", *command], check=True, capture_output=True, timeout=STEP_S_MAX)
        self.writers = []
        self.cells["snapshots"] = self.snapshots()
        self.cells["keys, MiB"] = status(leader)["memory"]["used_bytes"] >> 20
        client.delete_prefix("k/")
        began = time.monotonic()
        self.wait(lambda: max(self.memory_mib("VmRSS")) < EMPTY_MIB or time.monotonic() > began + 60)
        self.cells["all is deleted"] = f"{max(self.memory_mib('VmRSS'))} ({time.monotonic() - began:.0f} s)"

    def is_long(self, sizes):
        """Whether the follower's log is near its longest, or most keys were rewritten without that."""
        rewritten = self.written / self.batches - 1
        return rewritten > 0.75 or (rewritten > 0.25 and sizes[-1] > 0.8 * max(sizes))


def has_reached(found, wanted):
    return all(found.get(group, 0) >= index for group, index in wanted.items())


def is_spread(found, groups):
    return [group["slots"] >= 256 // groups for group in found["groups"]] == [True] * groups


def measure(folder, quota_bytes, groups, value_bytes, singles):
    with ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(Process(folder, name, *flags, profile="lan", own_session=True)))
            return node.wait_ready() if wait else node

        run = Run(start, quota_bytes, groups, value_bytes)
        run.measure(stack.enter_context(Client(run.rests, timeout=60)), singles)
        return run.cells


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "shapes", nargs="*", default=["1x1000000", "16x1000000", "1x100", "16x100"], help="GROUPSxBYTES"
    )
    parser.add_argument("--quota", type=parse_size, default=2**30 // 3, help="default: that of a node with 1 GiB")
    parser.add_argument("--singles", type=int, default=0, help="single sets at first; 200000 fill a table of ids")
    options = parser.parse_args()
    for number, shape in enumerate(options.shapes):
        with tempfile.TemporaryDirectory() as folder:
            row = measure(Path(folder), options.quota, *map(int, shape.split("x")), options.singles)
        if not number:
            callers.print_header(*row)
        callers.print_row(*row.values())


if __name__ == "__main__":
    main()
