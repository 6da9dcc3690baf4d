"""The measurements of ``bench --figures`` that cover cluster start-up, elections and membership changes.

``first-write`` times a cluster's start, and ``failover`` times the recovery from a leader's death. ``calm`` counts
needless elections, and ``install`` measures how a node joins. The systems take turns after every start or kill.
"""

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
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.verbs import membership
from dkv_harness.results.measurements import Cell
from dkv_harness.results.statistics import p99_ms
from dkv_harness.results.wording import OURS

SIZES = (3, 5)


async def first_writes(runner: Runner, systems: Sequence[str], starts: int) -> None:
    """Measure ``first-write``, the time from launching a cluster to its first acknowledged write. Raises HarnessError.

    The time begins when the testbed's supervisor process starts. It starts all nodes at once, except for dkv, whose
    founding node is started first, as in ``dkv-harness up``.
    """
    for nodes in SIZES:
        for start in range(1, starts + 1):
            for system in in_turn(systems, start):
                async with runner.up(system, nodes, f"start-{start}") as contender:
                    value = contender.first_write_s
                runner.figure(system, "first-write", start, value, "s", nodes=nodes)


NODES = 3
ATTEMPT_EVERY_S = 0.01
"""How often a write is tried at each node during a failover. The measured time is accurate to this interval.

More frequent attempts would slow down the election.
"""


async def failovers(runner: Runner, systems: Sequence[str], kills: int) -> None:
    """Measure ``failover``, the time that an idle cluster needs to recover from a killed leader. Raises HarnessError.

    The time runs from just before the SIGKILL to the first acknowledgement of a write that began after the leader was
    gone. The killed node is then restarted, and the cluster becomes stable before the next kill.
    """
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


CALM_CELL = Cell(operation="set", target="leader", connections=256, nodes=NODES)
CALM_S = 600.0
CALM_BLOCK_S = 20.0


async def false_elections(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure ``false-elections``, the increase of dkv's Raft term under full load without faults. Raises
    HarnessError.
    """
    if OURS not in systems:
        return
    for number in range(1, rounds + 1):
        async with runner.up(OURS, NODES, "calm") as contender:
            rng = random.Random(f"{runner.seed} {number}")
            await contender.fill(CALM_CELL.keys, traffic.Values(CALM_CELL.value_bytes, rng))
            first = leader = await contender.wait_settled()
            began = time.monotonic()
            sets = 0
            while (left_s := CALM_S - (time.monotonic() - began)) > 0:
                runner.progress.begin(f"{OURS}: elections under full load", left_s)
                sets += (await load(contender, leader, CALM_CELL, rng, min(CALM_BLOCK_S, left_s + 1))).counted.completed
                leader = await contender.wait_settled()
        note = f"{sets:,} sets in {CALM_S:g} s at 256 connections"
        moved = float(leader.term - first.term)
        runner.figure(OURS, "false-elections", number, moved, "", nodes=NODES, note=note)


INSTALL_NODES = 3
INSTALL_KEYS = 1_000_000
INSTALL_VALUE_BYTES = 100
INSTALL_CELL = Cell(
    operation="set",
    target="leader",
    connections=BUSY,
    nodes=INSTALL_NODES,
    keys=INSTALL_KEYS,
    value_bytes=INSTALL_VALUE_BYTES,
)
USUAL_S = 6.0
"""The duration of the baseline load before the join."""
INSTALL_BLOCK_S = 1.0
"""The duration of each period of load while a node joins. Such periods repeat until the join is complete.

The period is short because the whole last period is measured, including its part after the join.
"""
JOIN_S_MAX = 300.0


async def installs(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure ``install-time`` and ``install-p99-ratio``. Raises HarnessError.

    A cluster with a million keys serves sets while a fourth node starts, installs a snapshot and becomes a voter. Only
    dkv is measured, since every other system has its own procedure for adding members.
    """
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
    """Returns the p99 in ms before and during a join, and the join's duration in seconds."""
    cluster = Cluster(contender.system.run_dir, random.Random(), lambda _: None)
    leader = await contender.wait_settled()
    usual = await load(contender, leader, INSTALL_CELL, rng, USUAL_S)
    began = time.monotonic()
    joining = asyncio.create_task(asyncio.to_thread(_join, cluster))
    during = await _latencies_until_joined(contender, leader, rng, joining)
    newcomer, ended = await joining
    await asyncio.to_thread(membership.leave, cluster, newcomer)
    return p99_ms(usual.counted.latencies), p99_ms(during), ended - began


def _join(cluster: Cluster) -> tuple[str, float]:
    """Add a node. Returns its name, and the time at which it became a voter."""
    membership.add(cluster, timeout_s=JOIN_S_MAX)
    ended = time.monotonic()
    return cluster.survey().names[-1], ended


async def _latencies_until_joined(
    contender: Contender, leader: Leader, rng: random.Random, joining: asyncio.Task[tuple[str, float]]
) -> Counter[int]:
    """Run short periods of load until the node has joined, at least once. Return the number of requests by latency in
    µs.
    """
    latencies: Counter[int] = Counter()
    while True:
        latencies.update((await load(contender, leader, INSTALL_CELL, rng, INSTALL_BLOCK_S)).counted.latencies)
        if joining.done():
            return latencies
