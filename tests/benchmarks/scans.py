"""``python -m tests.benchmarks.scans``: what pages cost, and what the order of keys costs a set.

Pages: with ``--keys`` keys of 100 bytes at one node, the first page of 100 and one from the middle, beside linearizable
gets, in turn over connections that stay open.

Order: wrk saturates three real nodes with sets of new random keys, while a client reads 50 pages a second at the
leader. Two clusters differ by more than the order costs, so one cluster is both sides: all its nodes keep the order in
one tenth of a second and none in the next (``switching_node``). Pages of the first kind of slot come from among the new
keys, and those of the second from keys that rest, so that all sorting falls on one side. Both lie scattered in memory,
so that fetching a page's rows costs the same on both sides. Checkpoints are off.
Chunks of the order are all divided at about the same time, once for each doubling of the keys. So a round goes on until
it has ordered as many keys as were there.
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import operator
import os
import random
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import dkv
from dkv.client import Client
from tests.benchmarks import wrk
from tests.benchmarks.recovery import BATCH, NEVER, cluster, fill
from tests.benchmarks.switching_node import SLOT_S, Mark, keeps_order, marks
from tests.system.testbed import PATIENCE_S, Testbed

RESTING_KEYS = 100_000
PAGES_PER_S = 50
WARM_UP_S = 2
LOAD_S_MAX = 900
NEW_KEYS = """
function request()
  local key = string.format("%07x%07x", math.random(0, 0xfffffff), math.random(0, 0xfffffff))
  local body = '{"cmd":"set","key":"' .. key .. '","val":"xxxxxxxxxxxxxxxx"}'
  return "POST / HTTP/1.1\\r\\nHost: dkv\\r\\nContent-Length: " .. #body .. "\\r\\n\\r\\n" .. body
end
"""

Pair = tuple[Mark, Mark]
"""What the counters grew by in a slot with the order, and in the one without it beside it."""


def pages(address: str, keys: int) -> None:
    """Milliseconds, as a client sees them."""
    targets = {
        "linearizable get": f"/v1/kv/key{keys // 2:08d}",
        "first page of 100": "/v1/kv?limit=100",
        "page of 100 in the middle": f"/v1/kv?limit=100&after=key{keys // 2:08d}",
        "first page of 1000": "/v1/kv?limit=1000",
    }
    connections = {case: http.client.HTTPConnection(address) for case in targets}
    took: dict[str, list[float]] = {case: [] for case in targets}
    for _ in range(300):
        for case, target in targets.items():
            began = time.perf_counter()
            connections[case].request("GET", target)
            assert connections[case].getresponse().read()
            took[case].append((time.perf_counter() - began) * 1000)
    get = statistics.median(took["linearizable get"])
    print(f"{'':28s} {'p50 ms':>7s} {'p90 ms':>7s} {'gets':>6s}")
    for case, times in took.items():
        p90 = sorted(times)[len(times) * 9 // 10]
        print(f"{case:28s} {statistics.median(times):7.2f} {p90:7.2f} {statistics.median(times) / get:6.1f}")
        connections[case].close()


def scatter(address: str, keys: int, rng: random.Random) -> None:
    """Keys like those that wrk adds, and among them those that rest."""
    names = [f"{rng.getrandbits(56):014x}" for _ in range(keys)] + [f"key{each:011d}" for each in range(RESTING_KEYS)]
    rng.shuffle(names)
    with Client([address], timeout=PATIENCE_S) as client:
        for first in range(0, len(names), BATCH):
            sets = [{"cmd": "set", "key": name, "val": "x" * 16} for name in names[first : first + BATCH]]
            client.batch(sets, idempotent=False)


def load(address: str, folder: Path, is_done: Callable[[], bool], rng: random.Random) -> range:
    """Write and read; returns the first slot of each pair that counts."""
    (folder / "load.lua").write_text(NEW_KEYS)
    (folder / "begin").touch()
    command = [wrk.find(), "-t1", "-c64", f"-d{LOAD_S_MAX}s", "-s", folder / "load.lua", f"http://{address}"]
    began_s = time.monotonic() + WARM_UP_S
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as writer,
        closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as reader,
        ExitStack() as stack,
    ):
        stack.callback(writer.kill)  # After a failure nobody waits for the rest of its time.
        for number in itertools.count():
            if number % PAGES_PER_S == 0 and is_done():
                break
            assert writer.poll() is None, f"the keys did not double in {LOAD_S_MAX} s; give it fewer --keys"
            time.sleep((0.5 - time.monotonic() * PAGES_PER_S) % 1 / PAGES_PER_S)  # This avoids the edges of slots.
            among_new = keeps_order(int(time.monotonic() / SLOT_S))
            after = f"{rng.getrandbits(56):014x}" if among_new else f"key{rng.randrange(RESTING_KEYS - 100):011d}"
            reader.request("GET", f"/v1/kv?limit=100&after={after}")
            page = reader.getresponse().read()
            assert page.count(b'"key":') == 100, page
        ended_s = time.monotonic()
        writer.send_signal(signal.SIGINT)
        told = writer.communicate(timeout=PATIENCE_S)[0]
    assert not (writer.returncode or "Non-2xx" in told or "errors" in told), told  # noqa: PT018
    return range(int(began_s / SLOT_S) // 2 * 2, int(ended_s / SLOT_S) - 2, 2)


def paired(nodes: Sequence[dict[int, Mark]], firsts: range) -> list[Pair]:
    """The counters are those of the first node, and the processor time is that of all."""

    def grown(slot: int) -> Mark:
        each = [Mark(*map(operator.sub, node[slot + 1], node[slot])) for node in nodes]
        return each[0]._replace(processor_s=sum(mark.processor_s for mark in each))

    whole = [first for first in firsts if all(first + step in node for node in nodes for step in range(3))]
    return [(grown(first + (not keeps_order(first))), grown(first + keeps_order(first))) for first in whole]


def row(what: str, of: Callable[[Mark], float], pairs: Sequence[Pair], rng: random.Random) -> str:
    """By sums, because the order works in bursts that a median would leave out."""

    def sides(some: Sequence[Pair]) -> list[float]:
        return [of(Mark(*map(sum, zip(*side, strict=True)))) for side in zip(*some, strict=True)]

    drawn = sorted(operator.truediv(*sides(rng.choices(pairs, k=len(pairs)))) for _ in range(1000))
    kept, bare = sides(pairs)
    return f"{what:32}{kept:10,.1f}{bare:10,.1f}  {kept / bare:.3f} ({drawn[25]:.3f} to {drawn[-26]:.3f})"


def one_doubling(folder: Path, keys: int, rng: random.Random) -> list[Pair]:
    config = folder / "dkv.toml"
    config.write_text(f"[raft_options]\ncheckpoint_entries = {NEVER}\ncheckpoint_bytes = {NEVER}\n")
    command = [sys.executable, "-m", "tests.benchmarks.switching_node", str(folder), "serve", "--config", str(config)]
    testbed = Testbed(
        folder / "run", shlex.join(["env", "DKV_GROUPS=1", *command]), {"PYTHONPATH": str(Path(__file__).parents[2])}
    )
    try:
        testbed.up(3)
        print(f"writing {keys:,} keys, then measuring until as many more are ordered", file=sys.stderr)
        scatter(testbed.healthy().rest, keys, rng)
        leader = testbed.healthy()

        def has_doubled() -> bool:
            return (folder / str(leader.pid)).exists() and any(
                mark.ordered >= 2 * keys + RESTING_KEYS for mark in marks(folder, leader.pid).values()
            )

        firsts = load(leader.rest, folder, has_doubled, rng)
        assert testbed.healthy().pid == leader.pid, "the leadership moved; measure again"
        pids = sorted((member.pid for member in testbed.survey().members), key=lambda pid: pid != leader.pid)
        return paired([marks(folder, pid) for pid in pids], firsts)
    finally:
        testbed.down()


def order(keys: int, rounds: int) -> None:
    rng, pairs = random.Random(1), []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as folder:
            pairs += one_doubling(Path(folder), keys, rng)
    kept, bare = (Mark(*map(sum, zip(*side, strict=True))) for side in zip(*pairs, strict=True))
    print(f"{dkv.FORM} form, {rounds} rounds, {len(pairs)} pairs of slots, load average {os.getloadavg()[0]:.1f}")
    print(f"{'':32}{'order':>10}{'none':>10}  ratio (95 %)")
    print(f"{'new keys':32}{kept.keys:10,.0f}{bare.keys:10,.0f}")
    print(f"{'of which were ordered':32}{kept.ordered / kept.keys:10.1%}{bare.ordered / bare.keys:10.1%}")
    print(row("sets a second", lambda mark: mark.keys / mark.at_s, pairs, rng))
    print(row("µs a set, all nodes", lambda mark: mark.processor_s * 1e6 / mark.keys, pairs, rng))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.scans", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="written beforehand (1,000,000)")
    parser.add_argument("--rounds", type=int, default=1, help="doublings for the order, each with a new cluster (1)")
    parser.add_argument("--only", choices=("pages", "order"))
    options = parser.parse_args()
    if options.only != "order":
        with cluster(1, checkpoint_entries=NEVER, checkpoint_bytes=NEVER) as testbed:
            address = testbed.healthy().rest
            print(f"{options.keys} keys filled in {fill(address, options.keys):.0f} s", flush=True)
            pages(address, options.keys)
    if options.only != "pages":
        order(options.keys, options.rounds)


if __name__ == "__main__":
    main()
