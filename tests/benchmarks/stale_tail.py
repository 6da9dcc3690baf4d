"""How often episodes catch a follower that commits its stale tail: ``python -m tests.benchmarks.stale_tail [SEED …]``.

The nodes take the leader's commit index without limiting it to the entries just received (Raft Figure 2, step 5). That
shows only if a follower needs several appends to catch up, which depends on timing. Each seed gets at most 80 s.
"""

import json
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.paths import ROOT

MUTANT = "commit-not-limited"
SEEDS = ("1", "2", "3", "4", "5")
TIME_S = 80
TIMEOUT_S = 300


def verdict_of(seed):
    node = shlex.join([sys.executable, "-m", "tests.zoo.node", "--mutant", MUTANT, "serve"])
    command = [sys.executable, "-m", "dkv_harness", "chaos", "--episodes", "--time", str(TIME_S), "--seed", seed]
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "run")
        command += ["--node-command", node, "--out", out, "-o", "json"]
        subprocess.run(command, cwd=ROOT, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, check=False)
        return json.loads((out / "verdict.json").read_text())


def main():
    seeds = sys.argv[1:] or SEEDS
    found = 0
    for seed in seeds:
        verdict = verdict_of(seed)
        found += verdict["validity"] == "invalid"
        elapsed_s = verdict["statistics"]["elapsed_s"]
        print(
            f"seed {seed}: {verdict['validity']:<7} after {elapsed_s:3.0f} s  {verdict['sentence'][:160]}", flush=True
        )
    print(f"{found} of {len(seeds)} seeds found a violation")


if __name__ == "__main__":
    main()
