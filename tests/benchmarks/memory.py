"""The estimate behind ``--state-bytes-max`` beside a node's resident memory: ``python -m tests.benchmarks.memory``.

A node is filled until it refuses. The growth from half full to full leaves out what the process takes in any case.
"""

import argparse
import re
import tempfile
from contextlib import closing
from pathlib import Path

from dkv.client import Client, Set
from dkv.errors import NoSpace
from tests.system.processes import PATIENCE_S, Process

MIB = 2**20
SHAPES = ((16, None), (16, 3600), (100, None), (1000, None), (100_000, None))
"""A value's bytes and its time to live."""


def memory_mib(node: Process, field: str) -> float:
    found = re.search(rf"{field}:\s*(\d+) kB", Path(f"/proc/{node.child.pid}/status").read_text())
    assert found is not None
    return int(found[1]) / 1024


def fill(node: Process, limit_mib: int, value_bytes: int, ttl: int | None) -> str:
    """One row of the table."""
    batch, value = min(1000, MIB // 2 // value_bytes), "v" * value_bytes
    samples = [(0.0, memory_mib(node, "VmRSS"))]
    with Client(node.ready["rest"], PATIENCE_S) as client:
        for keys in range(0, 2 * limit_mib * MIB // value_bytes, batch):
            try:
                client.batch([Set(f"key/{number:012}", value, ttl=ttl) for number in range(keys, keys + batch)])
            except NoSpace:
                break
            samples.append((node.ask("GET", "/status").json["memory"]["used_bytes"] / MIB, memory_mib(node, "VmRSS")))
        else:
            raise SystemExit("The node took twice its limit and refused nothing.")
    half, full = samples[len(samples) // 2], samples[-1]
    return (
        f"| {value_bytes:,}{', with ttl' if ttl else ''} | {keys:,} | {full[0]:.0f} | {samples[0][1]:.0f} "
        f"| {full[1]:.0f} | {memory_mib(node, 'VmHWM'):.0f} | {(full[1] - half[1]) / (full[0] - half[0]):.2f} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit-mib", type=int, default=128)
    limit_mib = parser.parse_args().limit_mib
    print("| value, bytes | keys | estimate, MiB | resident: empty | full | peak | growth / estimate |")
    print("|---" * 7 + "|")
    for value_bytes, ttl in SHAPES:
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(Process(Path(directory), "n1", "--state-bytes-max", str(limit_mib * MIB))) as node,
        ):
            print(fill(node.wait_ready(), limit_mib, value_bytes, ttl), flush=True)


if __name__ == "__main__":
    main()
