"""``python -m tests.benchmarks.instructions [BUILD…]``: instructions that the state machine takes to apply a set.

They are counted by valgrind, so a busy machine does not change them; waits for memory are not in them. A BUILD is a
folder or a wheel with another version of dkv. Each count is the difference between two processes that prepare the same
entries, of which only one applies them.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.state_machine import KeyValue

SETS = 8192
KEYS = 1024
CASES = {
    "old keys, 64 an entry": (64, KEYS, False),
    "old keys, 1 an entry": (1, KEYS, False),
    "new keys, 64 an entry": (64, 1 << 20, False),
    "old keys with ids, 64 an entry": (64, KEYS, True),
}
"""Sets in an entry, distinct keys, and whether the commands have ids."""


def work(case: str, *, applies: bool) -> None:
    per_entry, keys, has_ids = CASES[case]
    gc.disable()
    machine = KeyValue()
    machine.apply(1, encode_batch(Batch(1, [Command(Op.SET, "\0feature-level", "2")])))
    for index in (2, 3):
        machine.apply(index, encode_batch(Batch(1, [Command(Op.SET, f"k{n:07d}", "v") for n in range(KEYS)])))
    sets = [Command(Op.SET, f"k{n * 7919 % keys:07d}", "v" * 100, id=str(n) * has_ids) for n in range(SETS)]
    payloads = [encode_batch(Batch(1, sets[first : first + per_entry])) for first in range(0, SETS, per_entry)]
    for index, payload in enumerate(payloads if applies else (), 1000):
        machine.apply(index, payload)
    os._exit(0)  # Freeing the state is no part of a set.


def count(build: Path, case: str, *, applies: bool) -> int:
    script = f"import runpy; runpy.run_path({__file__!r})['work']({case!r}, applies={applies})"
    valgrind = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={os.devnull}"]
    environ = {**os.environ, "PYTHONPATH": str(build), "PYTHONHASHSEED": "1"}
    command = [*valgrind, sys.executable, "-B", "-P", "-c", script]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=True, timeout=600)
    return int(re.findall(r"I\s+refs:\s+([\d,]+)", done.stderr)[0].replace(",", ""))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.instructions", description=__doc__)
    parser.add_argument("builds", nargs="*", type=Path, metavar="BUILD")
    builds = [Path(__file__).parents[2], *parser.parse_args().builds]
    if shutil.which("valgrind") is None:
        parser.error("valgrind is not on PATH")
    for build in builds:
        if not (build.is_file() or (build / "dkv" / "kv").is_dir()):
            parser.error(f"{build} is neither a wheel nor a folder with the package dkv")
    for build in builds:
        print(build)
        for case in CASES:
            each = (count(build, case, applies=True) - count(build, case, applies=False)) / SETS
            print(f"  {case:32}{each:8,.0f}", flush=True)


if __name__ == "__main__":
    main()
