"""``python -m tests.benchmarks.judging FOLDER NAME=PROGRAM…``: how fast builds of the testbed judge, in turn.

Each PROGRAM is the ``dkv-harness`` of an installation, and ratios are to the first. FOLDER gets summary.md.
"""

from __future__ import annotations

import argparse
import json
import operator
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from dkv_harness.history import files
from dkv_harness.history.events import Header

from tests.benchmarks.checker import keyed

OPERATIONS, KEYS, CLIENTS = 1_000_000, 1000, 10
CHAOS = "chaos --nodes 5 --time 10 --rate 8000 --clients 100 --faults none --seed 1"
"""More is planned than any build does, so the rate is what it can do."""
RUN_S_MAX = 600


def run(program: str, words: str, folder: Path | str) -> str:
    """Any verdict but valid ends the benchmark."""
    done = subprocess.run([program, *words.split()], cwd=folder, capture_output=True, text=True, timeout=RUN_S_MAX)
    if done.returncode:
        sys.exit(f"{program} {words} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def version(program: str) -> str:
    """By the ``dkv`` beside it, since the testbed of 0.1 does not tell."""
    return run(str(Path(program).with_name("dkv")), "--version", ".")


def check_s(program: str, history: Path) -> float:
    began_s = time.monotonic()
    run(program, f"check {history.name}", history.parent)
    return time.monotonic() - began_s


def live(program: str) -> tuple[float, float]:
    """Operations a second, and the seconds of the whole command: a judge that falls behind shows in the latter."""
    with tempfile.TemporaryDirectory() as folder:
        began_s = time.monotonic()
        run(program, f"{CHAOS} --out run", folder)
        verdict = json.loads(Path(folder, "run", "verdict.json").read_text())
        return verdict["statistics"]["operations_per_s"], time.monotonic() - began_s


def spread(values: Sequence[float], style: str) -> str:
    return f"{median(values):{style}} ({min(values):{style}} to {max(values):{style}})"


def row(name: str, rounds: Sequence[Sequence[float]], first: Sequence[Sequence[float]]) -> str:
    (checks_s, rates, whole_s), (first_s, first_rates, _) = zip(*rounds, strict=True), zip(*first, strict=True)
    cells = [name, spread(checks_s, ".1f"), spread([*map(operator.truediv, checks_s, first_s)], ".2f")]
    cells += [spread(rates, ",.0f"), spread([*map(operator.truediv, rates, first_rates)], ".2f")]
    return f"| {' | '.join(cells)} | {median(whole_s):.1f} |\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.judging", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("builds", nargs="+", metavar="NAME=PROGRAM")
    parser.add_argument("--rounds", type=int, default=5, help="of some 40 s for each build (5)")
    options = parser.parse_args()
    programs = {name: os.path.abspath(path) for name, _, path in (each.partition("=") for each in options.builds)}
    versions = "; ".join(f"{name}: {version(program)}" for name, program in programs.items())
    taken: dict[str, list[Sequence[float]]] = {name: [] for name in programs}
    with tempfile.TemporaryDirectory() as folder:
        history = Path(folder, "history.jsonl")
        files.write(history, Header(), keyed(KEYS, OPERATIONS, CLIENTS, unknown=0.002))
        for number in range(1, options.rounds + 1):
            for name in list(programs)[:: 1 if number % 2 else -1]:
                print(f"round {number} of {options.rounds}: {name}", file=sys.stderr)
                taken[name].append((check_s(programs[name], history), *live(programs[name])))
    first = next(iter(taken.values()))
    text = f"""# How fast the testbed judges

The time to check {OPERATIONS:,} operations, and the operations a second of a chaos run, for several builds.

`python -m tests.benchmarks.judging`, {options.rounds} rounds in turn on {os.cpu_count()} cores. {versions}.
The history is of registers, with {KEYS:,} keys and {CLIENTS} clients. The run is `{CHAOS}`.
Figures are medians with their ranges. Ratios are to the first build, round by round.

| build | `check`, s | ratio | `chaos`, operations/s | ratio | `chaos` from start to verdict, s |
|---|--:|--:|--:|--:|--:|
{"".join(row(name, rounds, first) for name, rounds in taken.items())}"""
    options.folder.mkdir(parents=True, exist_ok=True)
    (options.folder / "summary.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
