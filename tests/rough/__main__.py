"""``python -m tests.rough``: does a node survive rough connections, and do its descriptors and memory level off?"""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.rough.soak import soaking

SAMPLES = 10
GROWTH_MAX = 0.05
"""By how much the memory of the second half may exceed that of the first. With 100,000 connections, that is about 100
bytes for each.
"""


def main() -> int:
    """Print a table of samples. Exit code 1 if the node ended, counted an error, or holds more and more."""
    parser = argparse.ArgumentParser(prog="python -m tests.rough", description=__doc__)
    parser.add_argument("--connections", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--secured", action="store_true", help="with TLS and tokens")
    options = parser.parse_args()
    print("| connections | descriptors | memory, MiB | errors |\n|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as path, soaking(Path(path), options.seed, is_secured=options.secured) as soak:
        samples = []
        for count in (0, *[options.connections // SAMPLES] * SAMPLES):
            soak.send(count)
            samples.append(last := soak.at_rest())
            memory_mib = last.memory_bytes / 2**20
            print(f"| {last.connections:,} | {last.descriptors} | {memory_mib:.1f} | {last.errors} |", flush=True)
        wrong = [line for line in soak.node.output().splitlines() if '"traceback"' in line]
    memory_bytes, half = [each.memory_bytes for each in samples], SAMPLES // 2 + 1
    if max(memory_bytes[half:]) > max(memory_bytes[:half]) * (1 + GROWTH_MAX):
        wrong.append("the memory has not levelled off")
    print("", *wrong or [f"The node runs and has levelled off. {soak.answered:,} callers read their answer."], sep="\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
