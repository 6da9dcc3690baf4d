"""``python -m tests.benchmarks.backups``: time and peak memory of backup, check, restore and recover.

One node holds ``--keys`` keys of 100 bytes. Each command is a process of its own, so its time includes its start, which
``dkv backup --help`` shows. ``cp`` and ``sync`` of the same file show what the disk takes.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import psutil

from dkv.client import Client
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process

DKV = (sys.executable, "-m", "dkv")
SAMPLE_S = 0.005
COMMAND_S_MAX = 600.0


def fill(address: str, keys: int, batch: int = 1000) -> None:
    """Write keys of 100 bytes."""
    with Client([address], timeout=PATIENCE_S) as client:
        for first in range(0, keys, batch):
            numbers = range(first, min(first + batch, keys))
            client.batch([{"cmd": "set", "key": f"key{n:08d}", "val": f"{n:089d}"} for n in numbers], idempotent=False)


def resident_mb(pid: int) -> float:
    with suppress(psutil.NoSuchProcess):
        return float(psutil.Process(pid).memory_info().rss) / 1e6
    return 0.0


def processor_s(node: Process | None) -> tuple[float, float]:
    """Of the commands that have ended, and of the node."""
    return sum(psutil.Process().cpu_times()[2:4]), sum(psutil.Process(node.child.pid).cpu_times()[:2]) if node else 0.0


def measure(name: str, *command: object, node: Process | None = None) -> None:
    """Prints a line of the table. Memory is sampled, because a child's ``ru_maxrss`` begins at its parent's."""
    peak_mb, before_s = 0.0, processor_s(node)
    before_mb = node_mb = resident_mb(node.child.pid) if node else 0.0
    began = time.monotonic()
    with subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL) as child:
        while child.poll() is None and time.monotonic() - began < COMMAND_S_MAX:
            time.sleep(SAMPLE_S)
            peak_mb = max(peak_mb, resident_mb(child.pid))
            node_mb = max(node_mb, resident_mb(node.child.pid) if node else 0.0)
        child.kill()
    assert child.returncode == 0, f"{name} ended with {child.returncode}"
    own_s, node_s = (now - then for now, then in zip(processor_s(node), before_s, strict=True))
    growth = f"{node_s:12.2f}{node_mb - before_mb:15.0f}" if node else ""
    print(f"{name:38s}{time.monotonic() - began:8.2f}{own_s:7.2f}{peak_mb:9.0f}{growth}", flush=True)


def longest_set_s(rest: str, *command: str) -> float:
    """Of one client that writes for as long as the command runs."""
    longest_s, give_up = 0.0, time.monotonic() + COMMAND_S_MAX
    with Client(rest) as client, subprocess.Popen(command, stdout=subprocess.DEVNULL) as child:
        while child.poll() is None and (began := time.monotonic()) < give_up:
            client.set("key00000000", "x")
            longest_s = max(longest_s, time.monotonic() - began)
        child.kill()
    assert child.returncode == 0, f"the command ended with {child.returncode}"
    return longest_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--groups", type=int, default=1)
    arguments = parser.parse_args()
    keys, groups = arguments.keys, arguments.groups
    with tempfile.TemporaryDirectory() as folder:
        home, file = Path(folder), Path(folder, "backup")
        with closing(Process(home, "n1", "--groups", str(groups))) as node:
            rest = node.wait_ready().ready["rest"]
            if groups > 1:
                with Client(rest) as client:
                    settle(client)
            fill(rest, keys)
            print(f"{'':38s}{'seconds':>8s}{'CPU s':>7s}{'peak MB':>9s}{'node CPU s':>12s}{'node grows MB':>15s}")
            measure("dkv backup --help", *DKV, "backup", "--help")
            measure("dkv backup", *DKV, "backup", file, "-n", rest, node=node)
            longest_s = longest_set_s(rest, *DKV, "backup", str(home / "second"), "-n", rest)
            print(f"{'the longest set beside another one':38s}{longest_s:8.3f}")
        measure("cp and sync", "sh", "-c", 'cp "$0" "$1" && sync "$1"', file, home / "copy")
        measure("dkv backup --check", *DKV, "backup", "--check", file)
        measure("dkv restore", *DKV, "restore", file, "--data-dir", home / "n2", "--id", "n2")
        measure("dkv recover", *DKV, "recover", "--data-dir", home / "n1", "--yes")
        for name, kind in (("n2", "restored"), ("n1", "recovered")):
            began = time.monotonic()
            with closing(Process(home, name, "--groups", "1")) as node:
                assert node.wait_ready().ask("GET", "/status").json["keys"] == keys
                print(f"{f'the {kind} node gets ready':38s}{time.monotonic() - began:8.2f}{processor_s(node)[1]:7.2f}")
        print(f"{keys:,} keys, a backup of {file.stat().st_size / 1e6:.0f} MB, load {psutil.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
