"""These groups of ``bench --figures`` time what happens to a cluster's members.

They are ``first-write`` (a start), ``failover`` (a leader's death), ``calm`` (needless elections) and ``install`` (a
node joins). Systems take turns, start by start and kill by kill.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial

from dkv_harness.bench import traffic
from dkv_harness.bench.contenders import Contender, Leader
from dkv_harness.bench.matrix import BUSY
from dkv_harness.bench.run import measure as load
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.cluster import membership
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.measures.measurements import Cell
from dkv_harness.measures.statistics import p99_ms
from dkv_harness.measures.wording import OURS

# Start of N nodes, from nothing → the first acknowledged write, start by start, the systems in turn.
#
# The stopwatch starts as the supervisor is, which starts the nodes: all of them at once, but dkv's founder ahead of
# the others, as ``dkv-harness up`` does it.


SIZES = (3, 5)


async def first_writes(runner: Runner, systems: Sequence[str], starts: int) -> None:
    """Figures ``first-write``. Raises HarnessError."""
    for nodes in SIZES:
        for start in range(1, starts + 1):
            for system in in_turn(systems, start):
                async with runner.up(system, nodes, f"start-{start}") as contender:
                    value = contender.first_write_s
                runner.figure(system, "first-write", start, value, "s", nodes=nodes)


# From just before the leader's SIGKILL to the first acknowledgement of a write that began after the leader was gone.
#
# Nothing else loads the cluster. The dead node then comes back, and the cluster settles before the next kill.


NODES = 3
ATTEMPT_EVERY_S = 0.01
"""At one node: the error is up to this. Shorter, and attempts would compete with the election for cores."""


async def failovers(runner: Runner, systems: Sequence[str], kills: int) -> None:
    """Figures ``failover``. Raises HarnessError."""
    async with runner.all_up(systems, NODES, "failover") as contenders:
        for kill in range(1, kills + 1):
            for system in in_turn(systems, kill):
                value = await runner.retry_after_stalls(f"kill {kill} of {system}", partial(_kill, contenders[system]))
                note = "the dead node's clients reset, no other load"
                runner.figure(system, "failover", kill, value, "s", nodes=NODES, note=note)


async def _kill(contender: Contender) -> float:
    leader = await contender.resume_all()
    others = [name for name in contender.system.nodes if name != leader.name]
    began = time.monotonic()
    await contender.system.kill([leader.name])
    acknowledged = await contender.first_acknowledged(others, ATTEMPT_EVERY_S)
    await contender.system.launch([leader.name])
    await contender.wait_settled()
    await contender.pause_all()
    return acknowledged - began


# Elections that nobody needed: how often the term moves while a cluster has all the load it can take. dkv alone.


CALM_CELL = Cell(operation="set", target="leader", connections=256, nodes=NODES)
CALM_S, CALM_BLOCK_S = 600.0, 20.0


async def false_elections(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Figures ``false-elections``. Raises HarnessError."""
    if OURS not in systems:
        return
    for number in range(1, rounds + 1):
        async with runner.up(OURS, NODES, "calm") as contender:
            rng = random.Random(f"{runner.seed} {number}")
            await contender.fill(CALM_CELL.keys, traffic.Values(CALM_CELL.value_bytes, rng))
            first = leader = await contender.wait_settled()
            began, sets = time.monotonic(), 0
            while (left_s := CALM_S - (time.monotonic() - began)) > 0:
                runner.progress.begin(f"{OURS}: elections under full load", left_s)
                sets += (await load(contender, leader, CALM_CELL, rng, min(CALM_BLOCK_S, left_s + 1))).counted.completed
                leader = await contender.wait_settled()
        note = f"{sets:,} sets in {CALM_S:g} s at 256 connections"
        moved = float(leader.term - first.term)
        runner.figure(OURS, "false-elections", number, moved, "", nodes=NODES, note=note)


# What it costs those who write that a snapshot is installed at a node which has nothing: dkv alone.
#
# A cluster of a million keys serves sets at the leader, 64 connections: blocks without a pause while a fourth node
# joins, from its start until it votes, and before that one for comparison. The peers are not measured: adding a
# member to them is another procedure for each, and nobody asked for the ratio of two ratios.


INSTALL_NODES, INSTALL_KEYS, INSTALL_VALUE_BYTES = 3, 1_000_000, 100
INSTALL_CELL = Cell(
    operation="set",
    target="leader",
    connections=BUSY,
    nodes=INSTALL_NODES,
    keys=INSTALL_KEYS,
    value_bytes=INSTALL_VALUE_BYTES,
)
USUAL_S, INSTALL_BLOCK_S = 6.0, 1.0
"""Short blocks while it goes on: what of the last one lies behind the end counts as well."""
JOIN_S_MAX = 300.0


async def installs(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Figures ``install-time``, ``install-p99-ratio``. Raises HarnessError."""
    if OURS not in systems:
        return
    async with runner.up(OURS, INSTALL_NODES, "install") as contender:
        runner.progress.say(f"loading {INSTALL_KEYS:,} keys into {OURS}")
        await contender.fill(INSTALL_KEYS, traffic.Values(INSTALL_VALUE_BYTES, random.Random(runner.seed)))
        for number in range(1, rounds + 1):
            usual_ms, during_ms, took_s = await _install(contender, random.Random(f"{runner.seed} {number}"))
            more = {
                "nodes": INSTALL_NODES,
                "keys": INSTALL_KEYS,
                "note": f"p99 {during_ms:.2f} ms beside {usual_ms:.2f} ms",
            }
            runner.figure(OURS, "install-time", number, took_s, "s", **more)
            runner.figure(OURS, "install-p99-ratio", number, during_ms / usual_ms if usual_ms else 0.0, "×", **more)


async def _install(contender: Contender, rng: random.Random) -> tuple[float, float, float]:
    """p99 (ms) without and with it, and how long it took (s)."""
    cluster = Cluster(contender.system.run_dir, random.Random(), lambda _: None)
    leader = await contender.wait_settled()
    usual = await load(contender, leader, INSTALL_CELL, rng, USUAL_S)
    began = time.monotonic()
    joining = asyncio.create_task(asyncio.to_thread(_join, cluster))
    during = await _loaded(contender, leader, rng, joining)
    newcomer, ended = await joining
    await asyncio.to_thread(membership.leave, cluster, newcomer)
    return p99_ms(usual.counted.latencies), p99_ms(during), ended - began


def _join(cluster: Cluster) -> tuple[str, float]:
    """Its name, and when it voted."""
    membership.add(cluster, timeout_s=JOIN_S_MAX)
    ended = time.monotonic()
    return cluster.survey().names[-1], ended


async def _loaded(
    contender: Contender, leader: Leader, rng: random.Random, joining: asyncio.Task[tuple[str, float]]
) -> Counter[int]:
    """Latencies of all blocks until it has joined, of one at least."""
    latencies: Counter[int] = Counter()
    while True:
        latencies.update((await load(contender, leader, INSTALL_CELL, rng, INSTALL_BLOCK_S)).counted.latencies)
        if joining.done():
            return latencies
