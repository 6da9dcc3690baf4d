"""The memory of nodes whose store is full: ``python -m tests.benchmarks.full_store``.

Three nodes are filled to 97 % of their quota, small values in batches. Three threads then rewrite
the keys without a pause. Meanwhile a follower is frozen, when its log is long, until it needs a snapshot; it returns; a
fourth node joins; and a backup is taken. Each cell has the highest resident memory of any node during that step, and
the step's duration. The last has the most that a node still takes, at most a minute after all keys were deleted.

Each thread writes by HTTP through a node of its own, which forwards. While that is away, the thread uses the leader.
"""

import argparse
import asyncio
import base64
import http.client
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import msgspec
import uvloop

from dkv.client import AsyncClient, Client
from dkv.runtime.memory import parse_size
from dkv.store.quota import KEY_OVERHEAD_BYTES
from tests.benchmarks import callers
from tests.system.processes import PATIENCE_S, Process, cluster, leading

WRITERS = 3
ATTEMPTS_MAX = 100
STEP_S_MAX = 300
ROW_BYTES = 32
"""A key and its revisions, besides the value."""
EMPTY_MIB = 200
"""The wait after the deletion ends early below this."""


def dkv(*words):
    command = [sys.executable, "-m", "dkv", *map(str, words)]
    return subprocess.run(command, check=True, capture_output=True, timeout=STEP_S_MAX).stdout


class ProductionNode(Process):
    """A node with the settings of the Kubernetes example, and the files that ``make_secrets`` has made."""

    def __init__(self, folder, name, *flags, **options):
        flags += ("--tls-cert", f"{folder}/tls/{name}.pem", "--tls-key", f"{folder}/tls/{name}-key.pem")
        flags += ("--secret-file", f"{folder}/secret", "--gossip-key", f"{folder}/gossip.key", "--plain-http", "refuse")
        super().__init__(folder, name, *flags, **options)
        self.tls = callers.tls_of({"ca": folder / "tls" / "ca.pem"})
        self.token = (folder / "token").read_text().strip()

    def connect(self):
        connection = http.client.HTTPSConnection(self.ready["rest"], timeout=PATIENCE_S, context=self.tls)
        return connection, {"Authorization": f"Bearer {self.token}"}


def make_secrets(folder):
    """Return the credentials for clients. Nodes and commands get them from the environment."""
    os.umask(0o077)
    dkv("certs", folder / "tls", "n1", "n2", "n3", "n4")
    (folder / "token").write_bytes(dkv("token", "generate"))
    for name in ("secret", "gossip.key"):
        (folder / name).write_bytes(base64.b64encode(os.urandom(32)))
    os.environ.update(DKV_TLS_CA=f"{folder}/tls/ca.pem", DKV_TOKEN_FILE=f"{folder}/token")
    return {"ca": f"{folder}/tls/ca.pem", "token": (folder / "token").read_text().strip()}


def post(connection, headers, body):
    """Send a batch until it is served."""
    for _ in range(ATTEMPTS_MAX):
        try:
            connection.request("POST", "/", body, headers)
            reply = connection.getresponse()
            answer = reply.read()
            if reply.status == 200:
                return
        except OSError as error:  # The node closes a connection that was idle for long.
            answer = error
            connection.close()
        time.sleep(0.25)
    raise AssertionError(f"a batch is not served: {answer}")


def status(node):
    return node.ask("GET", "/status").json


def indexes(node, name):
    """That index of each of the node's replicas."""
    found = status(node)
    return {group["id"]: group[name] for group in found["groups"]}


class Run:
    def __init__(self, start, quota_bytes, groups, value_bytes, credentials=None):
        self.credentials = credentials or {}
        self.start = start
        self.flags = ["--state-bytes-max", str(quota_bytes), "--on-follower", "forward"]
        if groups > 1:
            self.flags += ["--groups", str(groups), "--replicas", "5"]
        self.nodes = cluster(start, 3, *self.flags)
        self.rests = [node.ready["rest"] for node in self.nodes]
        self.written_through = list(self.nodes)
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
    def writing(self):
        numbers = itertools.count()
        over = threading.Event()

        def write(place):
            with ExitStack() as stack:
                connections = {node: node.connect() for node in self.nodes}
                for connection, _ in connections.values():
                    stack.callback(connection.close)
                while not over.is_set():
                    self.written = number = next(numbers)
                    keys = [f"k/{{{number % self.batches}}}{each}" for each in range(self.batch_keys)]
                    batch = [{"cmd": "set", "key": key, "val": self.value} for key in keys]
                    post(*connections[self.written_through[place]], msgspec.json.encode(batch))

        with ThreadPoolExecutor(WRITERS) as pool:
            self.writers = [pool.submit(write, place) for place in range(WRITERS)]
            try:
                yield
            finally:
                over.set()

    async def set_singly(self, count):
        async def write(keys):
            for _ in keys:
                await client.set("k/single", "v" * 100)

        async with AsyncClient(self.rests, timeout=60, **self.credentials) as client:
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
        with self.writing():
            with self.step("filled"):
                self.wait(lambda: self.written >= self.batches)
            leader = leading(self.nodes)
            away = next(node for node in self.nodes if node is not leader)
            with self.step("rewritten"):
                sizes = []
                self.wait(lambda: sizes.append(status(away)["memory"]["parts"]["log_bytes"]) or self.is_long(sizes))
            with self.step("a follower is away"):
                self.written_through[self.nodes.index(away)] = leader
                moved = self.written + 5 * WRITERS
                self.wait(lambda: self.written >= moved)
                away.child.send_signal(signal.SIGSTOP)
                until = self.written + 0.75 * self.batches  # More than any log holds.
                self.wait(lambda: self.written >= until)
            with self.step("it returns"):
                away.child.send_signal(signal.SIGCONT)
                self.catch_up(away, leader)
                self.written_through = list(self.nodes)
            with self.step("a node joins"):
                self.nodes.append(self.start("n4", "--join", leader.ready["gossip"], *self.flags))
                self.catch_up(self.nodes[-1], leader)
            with self.step("a backup"):
                dkv("backup", "--nodes", ",".join(self.rests), leader.directory / "backup")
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


def measure(folder, quota_bytes, groups, value_bytes, singles, is_production):
    kind = ProductionNode if is_production else Process
    credentials = make_secrets(folder) if is_production else {}
    with ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(kind(folder, name, *flags, profile="lan", own_session=True)))
            return node.wait_ready() if wait else node

        run = Run(start, quota_bytes, groups, value_bytes, credentials)
        run.measure(stack.enter_context(Client(run.rests, timeout=60, **credentials)), singles)
        return run.cells


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "shapes", nargs="*", default=["1x1000000", "16x1000000", "1x100", "16x100"], help="GROUPSxBYTES"
    )
    parser.add_argument("--quota", type=parse_size, default=2**30 // 3, help="default: that of a node with 1 GiB")
    parser.add_argument("--singles", type=int, default=0, help="single sets at first; 200000 fill a table of ids")
    parser.add_argument("--production", action="store_true", help="with TLS, tokens and the other secrets")
    options = parser.parse_args()
    for number, shape in enumerate(options.shapes):
        with tempfile.TemporaryDirectory() as folder:
            row = measure(Path(folder), options.quota, *map(int, shape.split("x")), options.singles, options.production)
        if not number:
            callers.print_header(*row)
        callers.print_row(*row.values())


if __name__ == "__main__":
    main()
