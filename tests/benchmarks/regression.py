"""Checks the verdicts of ``bench --build --tolerance 10%``: ``python -m tests.benchmarks.regression slower``.

``slower`` measures a copy of dkv that wastes CPU time against this checkout, and ``equal`` an unchanged copy.
``truth`` measures the slower copy's real loss with another tool and method: wrk, in long runs on one cluster at a time.
"""

import argparse
import json
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks.causes import add_busy_loops
from tests.paths import ROOT

WASTE = """
import signal as _signal, time as _time
_since_s = _time.process_time()
def _waste(*_):
    global _since_s
    now_s = _time.process_time()
    until_s = _time.thread_time() + {share} * (now_s - _since_s)
    while _time.thread_time() < until_s:
        pass
    _since_s = _time.process_time()
    _signal.setitimer(_signal.ITIMER_PROF, 0.001)
_signal.signal(_signal.SIGPROF, _waste)
_signal.siginterrupt(_signal.SIGPROF, False)
_signal.setitimer(_signal.ITIMER_PROF, 0.001)
import atexit as _atexit
_atexit.register(_signal.signal, _signal.SIGPROF, _signal.SIG_IGN)
"""
"""After each few milliseconds of CPU time, the process spins for a share of that time."""
WASTED_SHARE = 0.25
"""A node then needs 1.25 times the CPU time, so one that is short of CPU has 0.8 times the throughput."""
REQUESTS = {"set": {"cmd": "set", "key": "k", "val": "v" * 16}, "get": {"cmd": "get", "key": "k"}}
WRK_S = 3
RUN_S_MAX = 600


def node_command(folder, wasted_share):
    """Copy dkv into the folder, and return the command that starts a node of the copy."""
    shutil.copytree(ROOT / "dkv", folder / "dkv", ignore=shutil.ignore_patterns("docs"))
    if wasted_share:
        with (folder / "dkv" / "__init__.py").open("a") as file:
            file.write(WASTE.format(share=wasted_share))
    subprocess.run([sys.executable, "-m", "compileall", "-q", folder], timeout=RUN_S_MAX, check=True)
    return shlex.join(["env", f"PYTHONPATH={folder}", sys.executable, "-P", "-m", "dkv", "serve"])


def harness(folder, *words):
    command = [sys.executable, "-m", "dkv_harness", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)


def compare(folder, command, runs, flags):
    for number in range(runs):
        began_s = time.monotonic()
        words = ["--build", str(ROOT), "--node-command", command, "--tolerance", "10%", "--out", str(number), *flags]
        done = harness(folder, "bench", *words)
        print(done.stdout.partition("\n\n")[2] + done.stderr, end="")
        print(f"exit code {done.returncode} after {time.monotonic() - began_s:.0f} s\n", flush=True)


def throughputs(folder, command):
    """Return the requests per second of 64 connections at the leader of a new cluster."""
    found = {}
    try:
        harness(folder, "up", "3", "-d", "--node-command", command).check_returncode()
        nodes = json.loads(harness(folder, "status", "-o", "json").stdout)["nodes"]
        (url,) = [node["url"] for node in nodes if node["role"] == "leader"]
        for name, request in REQUESTS.items():
            script = folder / "request.lua"
            script.write_text(f"wrk.method = 'POST'\nwrk.body = '{json.dumps(request)}'\n")
            wrk = ["wrk", "-t1", "-c64", f"-d{WRK_S}", "-s", script, url]
            said = subprocess.run(wrk, capture_output=True, text=True, timeout=RUN_S_MAX, check=True).stdout
            assert "Non-2xx" not in said, said
            found[name] = float(said.partition("Requests/sec:")[2].split()[0])
    finally:
        harness(folder, "down")
        harness(folder, "clean")
    return found


def truth(folder, slower, runs):
    equal = node_command(folder / "equal", 0)
    pairs = [(throughputs(folder, slower), throughputs(folder, equal)) for _ in range(runs)]
    for name in REQUESTS:
        ratios = sorted(ours[name] / theirs[name] for ours, theirs in pairs)
        print(f"{name}: {statistics.median(ratios):.2f} of the throughput ({ratios[0]:.2f} to {ratios[-1]:.2f})")


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other flags go to `bench`.")
    parser.add_argument("what", choices=("slower", "equal", "truth"))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--busy-loops", type=int, default=0, help="other programs that run meanwhile")
    parser.add_argument("--waste", type=float, default=WASTED_SHARE, help="the slower copy's share of extra CPU time")
    options, flags = parser.parse_known_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = node_command(folder / "copy", 0 if options.what == "equal" else options.waste)
        add_busy_loops(stack, options.busy_loops, options.runs * RUN_S_MAX)
        if options.what == "truth":
            truth(folder, command, options.runs)
        else:
            compare(folder, command, options.runs, flags)


if __name__ == "__main__":
    main()
