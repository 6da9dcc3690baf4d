"""``python -m tests.benchmarks.prefix_deletion``: how long nodes stand still while a large prefix is deleted.

Three real nodes with default settings get ``--keys`` keys of 100 bytes in random order, which scatters them in memory.
All are deleted by their prefix. Then other keys are written until the history of changes has forgotten the deleted
ones, for only then is the last of their memory given back. Each node times the passes of its loop (``timed_node``).

The exit code is 1 if a pass took more than 25 ms of processor time from the deletion on. The wall clock stands beside
it, and says something about dkv only where each node has a core to itself.
"""

from __future__ import annotations

import argparse
import os
import random
import shlex
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from dkv.client import Client
from dkv.kv.history import CHANGES_MAX, SEGMENT_CHANGES
from tests.benchmarks.recovery import status, wait
from tests.benchmarks.timed_node import passes
from tests.system.testbed import PATIENCE_S, Testbed

STALL_MS_MAX = 25.0
REST_S = 3.0
IDLE = "idle, before"

Phases = dict[str, tuple[float, float]]


def write(client: Client, keys: Sequence[str], batch: int) -> None:
    for first in range(0, len(keys), batch):
        commands = [{"cmd": "set", "key": key, "val": key.zfill(89)} for key in keys[first : first + batch]]
        client.batch(commands, idempotent=False)


def delete(testbed: Testbed, count: int) -> Phases:
    """Fill, delete and write again; when each phase began and ended."""
    keys = [f"key{number:08d}" for number in range(count)]
    random.Random(1).shuffle(keys)
    addresses = testbed.addresses
    with Client([testbed.healthy().rest], timeout=PATIENCE_S) as client:
        print(f"writing {count:,} keys", flush=True)
        write(client, keys, 1000)
        testbed.digests()
        time.sleep(2 * REST_S)
        began_s = time.monotonic()
        assert client.delete_prefix("key") == count
        print(f"deleted in {(time.monotonic() - began_s) * 1000:.0f} ms", flush=True)
        wait("all rows to be gone", lambda: all(status(address)["state_bytes"] < 10_000 for address in addresses))
        print(f"cleared in {time.monotonic() - began_s:.1f} s", flush=True)
        time.sleep(REST_S)
        cleared_s = time.monotonic()
        checkpoints = [status(address)["checkpoint_index"] for address in addresses]
        write(client, [f"other{number % 100}" for number in range(CHANGES_MAX + 5 * SEGMENT_CHANGES)], 100)
        end_s = time.monotonic() + 1
        time.sleep(REST_S)  # The nodes' buffers reach their files.
        after = zip(map(status, addresses), checkpoints, strict=True)
        print("wrote a checkpoint afterwards:", *(now["id"] for now, old in after if now["checkpoint_index"] > old))
    assert len({digest.digest for digest in testbed.digests()}) == 1, "the nodes' states differ"
    return {IDLE: (began_s - REST_S, began_s), "deleting": (began_s, cleared_s), "writing, after": (cleared_s, end_s)}


def report(testbed: Testbed, folder: Path, phases: Phases) -> float:
    """Print the table; the longest pass from the deletion on, in milliseconds of processor time."""
    leader, longest_ms = testbed.healthy(), 0.0
    print(f"{'':36}{'processor ms':>16}{'wall clock ms':>16}")
    print(f"{'phase':16}{'node':12}{'passes':>8}{'p99':>8}{'max':>8}{'p99':>8}{'max':>8}")
    for phase, (from_s, to_s) in phases.items():
        for member in testbed.survey().members:
            inside = [each for each in passes(folder, member.pid) if from_s <= each.end_s < to_s]
            spent = sorted(each.processor_s * 1000 for each in inside)
            wall = sorted(each.wall_s * 1000 for each in inside)
            figures = "".join(f"{ms[len(ms) * 99 // 100]:8.1f}{ms[-1]:8.1f}" for ms in (spent, wall))
            role = "leader" if member.name == leader.name else "follower"
            print(f"{phase:16}{member.name + ' ' + role:12}{len(inside):8}{figures}")
            if phase != IDLE:
                longest_ms = max(longest_ms, spent[-1])
    return longest_ms


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.prefix_deletion", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        command = shlex.join([sys.executable, "-m", "tests.benchmarks.timed_node", folder, "serve"])
        testbed = Testbed(Path(folder, "run"), command, {"PYTHONPATH": str(Path(__file__).parents[2])})
        try:
            testbed.up(options.nodes)
            longest_ms = report(testbed, Path(folder), delete(testbed, options.keys))
        finally:
            testbed.down()
    print(
        f"longest pass: {longest_ms:.1f} ms of processor time (limit {STALL_MS_MAX:.0f}); load {os.getloadavg()[0]:.1f}"
    )
    sys.exit(longest_ms > STALL_MS_MAX)


if __name__ == "__main__":
    main()
