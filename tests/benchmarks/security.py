"""``python -m tests.benchmarks.security FOLDER``: what tokens and TLS cost a cluster of three nodes.

Four clusters run side by side: a plain one, one that asks for tokens, one with TLS towards clients and between nodes,
and a second plain one, whose difference from the first is noise. wrk loads one leader at a time over 64 connections
that stay open, in short blocks whose order is shuffled each round. Ratios are taken within a round, so that what slows
the whole machine cancels out. FOLDER gets summary.md and samples.jsonl.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import operator
import os
import platform
import random
import re
import secrets
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NamedTuple
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import psutil
from dkv_harness.bench import wrk
from dkv_harness.bench.dialects import DkvDialect
from dkv_harness.bench.statistics import of_median
from dkv_harness.bench.traffic import Traffic, key

import dkv
from dkv.client import Client
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, Process, eventually

VARIANTS = ("plain", "plain again", "token", "TLS")
LOADS = {"sets": 1, "batches of 10": 10}
NODES, CONNECTIONS, KEYS, VALUE = 3, 64, 10_000, "v" * 100
BLOCK_S = 2
WARM_REQUESTS = 10 * CONNECTIONS
"""wrk connects anew for each block, and its handshakes take tenths of a second. Counting begins after so many."""
APPLIED = re.compile(r"^dkv_server_proposals_applied\S* (\S+)$", re.MULTILINE)


class Reading(NamedTuple):
    """The leader's counters at one moment."""

    sets: int
    at_s: float
    cpu_s: float


@dataclass(frozen=True)
class Block:
    """``is_sound``: no request failed, the leader stayed, and enough of the block was left after the warm-up."""

    round: int
    load: str
    variant: str
    sets: int
    failed: int
    duration_s: float
    leader_cpu_s: float
    wrk_cpu_s: float
    is_sound: bool

    @property
    def rate(self) -> float:
        return self.sets / self.duration_s

    @property
    def leader_us(self) -> float:
        return self.leader_cpu_s * 1e6 / self.sets


class Variant:
    """One cluster, which ``stack`` ends."""

    def __init__(self, name: str, stack: ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pki = Pki(folder / "pki") if name == "TLS" else None
        root = secrets.token_hex(16) if name == "token" else None
        self.name, self._scheme = name, "https" if pki else "http"
        self._opener = build_opener(ProxyHandler({}), HTTPSHandler(context=pki and pki.trusting()))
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
        token = self._client.create_token("bench", read=["k"], write=["k"]) if root else ""
        self._traffic = {load: traffic(size, token) for load, size in LOADS.items()}

    def measure(self, number: int, load: str) -> Block:
        self._client.set(key(0), VALUE)  # This waits for a leader.
        leader = self._client.status()["leader"]["rest"]
        before = self._client.status(leader)
        with ThreadPoolExecutor(1) as pool:
            end_s = time.monotonic() + BLOCK_S  # wrk begins a little later, so it still runs then.
            loading = pool.submit(
                asyncio.run, wrk.load([leader], CONNECTIONS, self._traffic[load], BLOCK_S, self._scheme)
            )
            warm = self._read(leader).sets + WARM_REQUESTS * LOADS[load]
            while (first := self._read(leader)).sets < warm and first.at_s < end_s:
                time.sleep(0.05)
            time.sleep(max(end_s - time.monotonic(), 0))
            sets, duration_s, cpu_s = map(operator.sub, self._read(leader), first)
            counted = loading.result()
        after = self._client.status(leader)
        has_led = before["role"] == after["role"] == "leader" and before["term"] == after["term"]
        is_sound = has_led and not counted.failed and sets > 0 and duration_s >= BLOCK_S / 4
        return Block(number, load, self.name, sets, counted.failed, duration_s, cpu_s, counted.cpu_s, is_sound)

    def _read(self, leader: str) -> Reading:
        with self._opener.open(f"{self._scheme}://{leader}/metrics", timeout=PATIENCE_S) as reply:
            (applied,) = APPLIED.findall(reply.read().decode())
        return Reading(int(float(applied)), time.monotonic(), sum(psutil.Process(self._pids[leader]).cpu_times()[:2]))


def traffic(size: int, token: str) -> Traffic:
    dialect, pairs = DkvDialect(), [(key(number), VALUE) for number in range(KEYS)]
    made = [
        dialect.set(*pairs[at]) if size == 1 else dialect.batch(pairs[at : at + size]) for at in range(0, KEYS, size)
    ]
    return Traffic(tuple(replace(request, token=token) for request in made), tuple(range(len(made))))


def rounds(variants: Sequence[Variant], until_s: float, *, with_batches: bool) -> Iterator[Block]:
    """Two rounds of sets to one of batches, as long as a whole round fits."""
    rng, (sets, batches) = random.Random(1), LOADS
    for variant in variants:
        variant.measure(0, batches)  # This writes the keys for the first time, and does not count.
    number, round_s = 0, 0.0
    while (began_s := time.monotonic()) + round_s < until_s:
        number += 1
        load = batches if with_batches and number % 3 == 2 else sets
        print(f"round {number}: {load}, {until_s - began_s:.0f} s left", file=sys.stderr)
        for variant in rng.sample(variants, len(variants)):
            yield variant.measure(number, load)
        round_s = time.monotonic() - began_s


def ratio(values: Sequence[float]) -> str:
    interval = of_median(values, random.Random(1))
    spread = f"{interval.low:.3f} to {interval.high:.3f}" if interval.says_something else "too few rounds"
    return f"{statistics.median(values):.3f} ({spread})"


def rows(blocks: Sequence[Block]) -> Iterator[str]:
    plain = {block.round: block for block in blocks if block.variant == "plain" and block.is_sound}
    paired = [block for block in blocks if block.is_sound and block.round in plain]
    for load in LOADS:
        for variant in VARIANTS:
            ours = [block for block in paired if (block.load, block.variant) == (load, variant)]
            if not any((block.load, block.variant) == (load, variant) for block in blocks):
                continue
            cells = [load, variant, str(len(ours))]
            for of, style in ((lambda block: block.rate, ",.0f"), (lambda block: block.leader_us, ".1f")):
                ratios = [of(block) / of(plain[block.round]) for block in ours]
                cells.append(format(statistics.median(map(of, ours)), style) if ours else "")
                cells.append(ratio(ratios) if ours and variant != "plain" else "")
            yield f"| {' | '.join(cells)} |"


def summary(blocks: Sequence[Block], flags: str, load_before: float) -> str:
    table = "\n".join(rows(blocks))
    return f"""# What tokens and TLS cost

`python -m tests.benchmarks.security FOLDER {flags}` on {os.cpu_count()} cores ({platform.machine()}),
which wrk and all nodes share; dkv {dkv.BUILD}, {ssl.OPENSSL_VERSION},
Python {platform.python_version()}, {wrk.version()}.
The load average was {load_before:.1f} before it began.

{NODES} nodes, {CONNECTIONS} connections to the leader, {KEYS:,} keys of {len(VALUE)} bytes,
blocks of {BLOCK_S} s in turn.
The token is not the root token and has rights on one prefix. TLS is on towards clients and between nodes.
Sets are counted at the leader after a block's first {WARM_REQUESTS} requests, which leaves the handshakes out.
"plain again" is a second plain cluster and shows the noise.

| load | cluster | rounds | sets/s | rate / plain | leader's processor, µs a set | processor / plain |
|---|---|--:|--:|---|--:|---|
{table}

Figures are medians. Ratios are taken within each round and have a 95 % bootstrap interval. Left out for a failed
request, a change of leader or too slow a start: {sum(not block.is_sound for block in blocks)} of {len(blocks)} blocks.
All are in `samples.jsonl`.
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.security", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--seconds", type=int, default=235, help="for the whole run (235)")
    parser.add_argument("--tls", action="store_true", help="only single sets with and without TLS: more rounds of them")
    options = parser.parse_args()
    names = ("plain", "TLS") if options.tls else VARIANTS
    wrk.find()
    options.folder.mkdir(parents=True, exist_ok=True)
    until_s, load_before, blocks = time.monotonic() + options.seconds, os.getloadavg()[0], []
    with ExitStack() as stack, (options.folder / "samples.jsonl").open("w") as samples:
        print(f"starting {len(names)} clusters", file=sys.stderr)
        with ThreadPoolExecutor() as pool:
            variants = list(pool.map(lambda name: Variant(name, stack), names))
        for block in rounds(variants, until_s, with_batches=not options.tls):
            blocks.append(block)
            print(json.dumps(asdict(block)), file=samples, flush=True)
    if not blocks:
        sys.exit("The time was up before the first round; give it more --seconds.")
    text = summary(blocks, f"--seconds {options.seconds}{' --tls' * options.tls}", load_before)
    (options.folder / "summary.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
