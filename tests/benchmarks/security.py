"""``python -m tests.benchmarks.security FOLDER``: what tokens and TLS cost a cluster of three nodes.

Four clusters run side by side: a plain one, one that asks for tokens, one with TLS towards clients and between nodes,
and a second plain one, whose difference from the first is noise. Each has a wrk whose 64 connections stay open, and
which is stopped except in its slots.

Two kinds of noise are larger than what a token costs. A shared machine changes its speed from one second to the next,
so slots are short and shuffled. And two clusters of one kind differ for as long as they live, so each round has new
ones, and intervals are taken over the rounds. FOLDER gets summary.md and samples.jsonl.
"""

import argparse
import json
import os
import platform
import random
import secrets
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import msgspec
import psutil
from dkv_harness.bench.traffic import Traffic, key
from dkv_harness.cluster.processes.process import die_with_parent
from dkv_harness.generators.dialects import DkvDialect

import dkv
from dkv.client import Client
from tests.benchmarks import wrk
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually

PLAIN = "plain"
VARIANTS = (PLAIN, "plain again", "token", "TLS")
NODES, CONNECTIONS, KEYS, VALUE = 3, 64, 10_000, "v" * 100
SLOT_S, SLOTS = 0.1, 30
"""Of each cluster in a round. A slot has some thousand requests, so the 64 at its edges hardly count."""
REST_S = 0.01
"""After a slot: what is under way gets its answer before another cluster's turn."""
WARM_UP_S = 1.0
"""For the handshakes, and to write each key for the first time."""
ROUND_S_MAX = 120
SCRIPT = f"""
dofile({str(wrk.SCRIPT)!r})
local report = done
function done(summary) report(summary, {{}}) end
"""
"""Without latencies: those of a wrk that is stopped mean nothing, and it takes half a minute to list them."""


@dataclass
class Sample:
    """The sums over a cluster's slots in one round. ``is_sound``: no request failed, and the leader stayed."""

    round: int
    variant: str
    sets: int = 0
    duration_s: float = 0.0
    leader_cpu_s: float = 0.0
    wrk_cpu_s: float = 0.0
    is_sound: bool = False


class Variant:
    """One cluster and its load, which ``stack`` ends."""

    def __init__(self, name: str, batch: int, stack: ExitStack) -> None:
        self._folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pki = Pki(folder / "pki") if name == "TLS" else None
        root = secrets.token_hex(16) if name == "token" else None
        self.name, self._batch, self._scheme, self._stack = name, batch, "https" if pki else "http", stack
        common = ["--groups", "1"]
        if root:
            (folder / "root").touch(0o600)
            (folder / "root").write_text(root)
            common += ["--token-file", str(folder / "root")]
        nodes: list[Process] = []
        for number in range(1, NODES + 1):
            join = ["--join", nodes[0].ready["gossip"]] if nodes else []
            node = Process(
                folder, f"n{number}", *common, *join, *(pki.flags(f"n{number}") if pki else ()), profile="lan"
            )
            stack.callback(node.close)
            nodes.append(node.wait_ready())
        self._pids = {node.ready["rest"]: node.child.pid for node in nodes}
        self._client = stack.enter_context(Client(list(self._pids), PATIENCE_S, token=root, ca=pki and pki.ca))
        eventually(lambda: len(self._client.status()["voters"]), NODES)
        self._token = self._client.create_token("bench", read=["k"], write=["k"]) if root else ""

    def warm_up(self) -> None:
        self._client.set(key(0), VALUE)  # This waits for a leader.
        self._address = self._client.status()["leader"]["rest"]
        self._term = self._client.status(self._address)["term"]
        script, requests = self._folder / "load.lua", self._folder / "traffic"
        script.write_text(SCRIPT)
        requests.write_bytes(wrk.encode(traffic(self._batch, self._token), self._address))
        options = ["-t1", f"-c{CONNECTIONS}", f"-d{ROUND_S_MAX}s", "--timeout", f"{ROUND_S_MAX}s", "-s", script]
        self._child = subprocess.Popen(
            [wrk.find(), *options, f"{self._scheme}://{self._address}"],
            stdout=subprocess.DEVNULL,
            env={**os.environ, "DKV_BENCH_TRAFFIC": str(requests), "DKV_BENCH_REPORT": str(self._folder / "report")},
            preexec_fn=die_with_parent(os.getpid()),  # A wrk that is stopped would never reach its own end.
        )
        self._stack.enter_context(self._child)
        self._stack.callback(self._child.kill)
        self._leader, self._wrk = psutil.Process(self._pids[self._address]), psutil.Process(self._child.pid)
        time.sleep(WARM_UP_S)
        self._wrk.suspend()

    def take_slot(self, sample: Sample) -> None:
        """wrk makes one call of ``write`` for a request, with TLS too, and the kernel counts these calls."""
        writes, leader_s, wrk_s = self._wrk.io_counters().write_count, cpu_s(self._leader), cpu_s(self._wrk)
        began_s = time.monotonic()
        self._wrk.resume()
        time.sleep(SLOT_S)
        self._wrk.suspend()
        sample.duration_s += time.monotonic() - began_s
        time.sleep(REST_S)
        sample.sets += (self._wrk.io_counters().write_count - writes) * self._batch
        sample.leader_cpu_s += cpu_s(self._leader) - leader_s
        sample.wrk_cpu_s += cpu_s(self._wrk) - wrk_s

    def end(self) -> bool:
        """Whether all was sound."""
        writes = self._wrk.io_counters().write_count
        self._wrk.resume()
        time.sleep(SLOT_S)  # Only its main thread may get the signal, which is so once that sleeps again.
        self._wrk.send_signal(signal.SIGINT)
        self._child.wait(PATIENCE_S)
        report = msgspec.json.decode((self._folder / "report").read_bytes(), type=wrk.Report)
        failed = report.status + report.connect + report.read + report.write + report.timeout
        # Each connection has one request without an answer, and two or three writes of its handshake.
        assert failed or writes <= report.requests + 4 * CONNECTIONS, f"{writes} writes, {report.requests} requests"
        status = self._client.status(self._address)
        return not failed and (status["role"], status["term"]) == ("leader", self._term)


def cpu_s(process: psutil.Process) -> float:
    """Of all its threads, by its processor-time clock (``clock_getcpuclockid``): /proc counts in steps of 10 ms."""
    return time.clock_gettime(~process.pid << 3 | 2)


def traffic(size: int, token: str) -> Traffic:
    dialect, pairs = DkvDialect(), [(key(number), VALUE) for number in range(KEYS)]
    made = [
        dialect.set(*pairs[at]) if size == 1 else dialect.batch(pairs[at : at + size]) for at in range(0, KEYS, size)
    ]
    return Traffic(tuple(replace(request, token=token) for request in made), tuple(range(len(made))))


def one_round(number: int, names: Sequence[str], batch: int) -> list[Sample]:
    rng = random.Random(number)
    with ExitStack() as stack:
        with ThreadPoolExecutor() as pool:
            variants = list(pool.map(lambda name: Variant(name, batch, stack), rng.sample(names, len(names))))
        for variant in variants:
            variant.warm_up()
        samples = {variant: Sample(number, variant.name) for variant in variants}
        for _ in range(SLOTS):
            for variant in rng.sample(variants, len(variants)):
                variant.take_slot(samples[variant])
        for variant, sample in samples.items():
            sample.is_sound = variant.end()
    return list(samples.values())


def ratio(values: Sequence[float]) -> str:
    rng = random.Random(1)
    drawn = sorted(statistics.geometric_mean(rng.choices(values, k=len(values))) for _ in range(1000))
    spread = f"{drawn[25]:.3f} to {drawn[-26]:.3f}" if len(values) >= 5 else "too few rounds"
    return f"{statistics.geometric_mean(values):.3f} ({spread})"


FIGURES: tuple[tuple[Callable[[Sample], float], str], ...] = (
    (lambda sample: sample.sets / sample.duration_s, ",.0f"),
    (lambda sample: sample.leader_cpu_s * 1e6 / sample.sets, ".1f"),
    (lambda sample: sample.wrk_cpu_s * 1e6 / sample.sets, ".1f"),
)


def rows(samples: Sequence[Sample]) -> Iterator[str]:
    plain = {sample.round: sample for sample in samples if sample.variant == PLAIN and sample.is_sound}
    for variant in VARIANTS:
        ours = [sample for sample in samples if sample.variant == variant and sample.is_sound and sample.round in plain]
        if ours:
            cells = [variant, str(len(ours))]
            for of, style in FIGURES:
                cells.append(format(statistics.median(map(of, ours)), style))
                cells.append("" if variant == PLAIN else ratio([of(each) / of(plain[each.round]) for each in ours]))
            yield f"| {' | '.join(cells)} |"


def summary(samples: Sequence[Sample], batch: int, flags: str, load_before: float) -> str:
    table = "\n".join(rows(samples))
    return f"""# What tokens and TLS cost

> {"Single sets" if batch == 1 else f"Batches of {batch}"} with a token and with TLS, beside plain clusters.

`python -m tests.benchmarks.security FOLDER{flags}` on {os.cpu_count()} cores ({platform.machine()}),
which wrk and all nodes share; dkv {dkv.BUILD}, {ssl.OPENSSL_VERSION},
Python {platform.python_version()}, {wrk.version()}.
The load average was {load_before:.1f} before it began.

{NODES} nodes, {CONNECTIONS} connections to the leader that stay open, {KEYS:,} keys of {len(VALUE)} bytes.
Each round starts new clusters and loads each for {SLOTS} slots of {SLOT_S} s, in shuffled order.
The token is not the root token and has rights on one prefix. TLS is on towards clients and between nodes.
"plain again" is a second plain cluster and shows the noise.

| cluster | rounds | sets/s | rate / plain | leader's processor, µs a set | / plain | wrk's, µs a set | / plain |
|---|--:|--:|---|--:|---|--:|---|
{table}

Figures are medians of the rounds. Ratios are taken within a round, and stand as their geometric mean with a 95 %
bootstrap interval. Left out for a failed request or a change of leader:
{sum(not sample.is_sound for sample in samples)} of {len(samples)} samples. All are in `samples.jsonl`.
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.security", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--rounds", type=int, default=20, help="of about 25 s each (20)")
    parser.add_argument("--batch", type=int, default=1, help="sets in a request (1)")
    parser.add_argument("--only", choices=VARIANTS[1:], help="this one beside the plain cluster")
    options = parser.parse_args()
    names = (PLAIN, options.only) if options.only else VARIANTS
    wrk.find()
    options.folder.mkdir(parents=True, exist_ok=True)
    load_before, samples = os.getloadavg()[0], []
    with (options.folder / "samples.jsonl").open("w") as kept:
        for number in range(1, options.rounds + 1):
            print(f"round {number} of {options.rounds}", file=sys.stderr)
            for sample in one_round(number, names, options.batch):
                samples.append(sample)
                print(json.dumps(asdict(sample)), file=kept, flush=True)
    flags = f" --rounds {options.rounds} --batch {options.batch}" + f" --only {options.only}" * bool(options.only)
    text = summary(samples, options.batch, flags, load_before)
    (options.folder / "summary.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
