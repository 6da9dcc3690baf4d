"""The measurements of ``bench --figures`` that vary the number of nodes, the number of keys, or the request rate.

These compare one system with itself at different sizes, so the sizes must be measured close together in time. Every
size is therefore measured in each round. The load is sets of 16 bytes at the leader, on 64 connections.
"""

import asyncio
import random
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack

import msgspec

from dkv_harness.bench import matrix, traffic
from dkv_harness.bench.contenders import Contender
from dkv_harness.bench.matrix import BUSY, KEYS, MANY_KEYS
from dkv_harness.bench.openloop import LATE_MS_MAX
from dkv_harness.bench.run import load_settled, sample
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.errors import Undecided
from dkv_harness.results.measurements import Cell, Loop
from dkv_harness.results.statistics import p99_ms

NODES = (3, 5, 7)
SIZES = (KEYS, 100_000, MANY_KEYS)
SECONDS = 3.0
WARM_UP_S = 2.0
FILL_S_MAX = 240.0
"""The timeout for preloading one system's keys.

It is four times what the slowest system needs for a million keys on two cores.
"""


async def by_nodes(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the figure ``rate-by-nodes`` for each cluster size in NODES. Raises HarnessError."""
    await _measure(runner, systems, rounds, "rate-by-nodes", [(nodes, KEYS) for nodes in NODES])


async def by_keys(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the figure ``rate-by-keys`` for each number of keys in SIZES. Raises HarnessError."""
    able = [system for system in systems if system != "pysyncobj"]
    if len(able) < len(systems):
        runner.remark("pysyncobj has no batches: a million keys would take it half an hour, so these results omit it")
    await _measure(runner, able, rounds, "rate-by-keys", [(NODES[0], keys) for keys in SIZES])


async def _measure(
    runner: Runner, systems: Sequence[str], rounds: int, name: str, shapes: Sequence[tuple[int, int]]
) -> None:
    places: list[tuple[Contender, Cell]] = []
    async with AsyncExitStack() as stack:
        for nodes, keys in shapes:
            contenders = await stack.enter_async_context(runner.all_up(systems, nodes, f"{keys}-keys-grown"))
            for contender in contenders.values():
                cell = Cell(operation="set", target="leader", connections=BUSY, nodes=nodes, keys=keys)
                await _fill(runner, contender, cell)
                places.append((contender, cell))
        for number in range(rounds + 1):
            for contender, cell in in_turn(places, number):
                seconds = SECONDS if number else WARM_UP_S
                measured, _ = await load_settled(runner, contender, cell, number, seconds)
                if number:
                    counted = measured.counted
                    size = {"nodes": cell.nodes, "keys": cell.keys}
                    rate = counted.completed / counted.duration_s
                    note = f"p99 {p99_ms(counted.latencies):.2f} ms"
                    runner.figure(contender.name, name, number, rate, "/s", note=note, **size)


async def _fill(runner: Runner, contender: Contender, cell: Cell) -> None:
    if cell.keys > KEYS:
        runner.progress.say(f"loading {cell.keys:,} keys into {contender.name}")
    await contender.resume_all()
    try:
        async with asyncio.timeout(FILL_S_MAX):
            await contender.fill(cell.keys, traffic.Values(cell.value_bytes, random.Random(runner.seed)))
    except TimeoutError:
        raise Undecided(f"{contender.name} did not store {cell.keys:,} keys within {FILL_S_MAX:g} s") from None
    await contender.wait_settled()
    await contender.pause_all()


OFFERED_NODES = 3
CLOSED = Cell(operation="set", target="leader", connections=matrix.BUSY, nodes=OFFERED_NODES)
OPEN = msgspec.structs.replace(CLOSED, loop=Loop.OPEN)
CLOSED_S = 3.0
OFFERED_S = 4.0
SHARES = (0.25, 0.5, 0.75)
"""The fixed request rates at which latency is measured, as fractions of a system's maximum throughput.

At the maximum itself, the queue of requests would grow without bound.
"""
APART = 1.2
"""The minimum ratio between an extra request rate for a faster system and the highest rate that all systems get.

An extra rate that is closer than this is not measured.
"""


def rates(closed_per_s: Mapping[str, float]) -> dict[str, list[int]]:
    """Return the fixed request rates at which to measure each system, in ascending order.

    ``closed_per_s`` has each system's maximum throughput. All systems get the fractions SHARES of the slowest system's
    throughput, so that their latencies can be compared at the same rates. Faster systems also get these fractions of
    their own throughput.
    """
    slowest = min(closed_per_s.values())
    common = [_round(share * slowest) for share in SHARES]
    return {
        system: common + [_round(share * rate) for share in SHARES if share * rate > APART * common[-1]]
        for system, rate in closed_per_s.items()
    }


def _round(rate: float) -> int:
    """Round a rate to two significant digits, and to at least 1."""
    return max(1, int(float(f"{rate:.2g}")))


async def offered_rates(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the latency of sets at several fixed request rates, for the systems that allow it. Raises
    HarnessError.
    """
    able = [system for system in systems if matrix.is_able(system, OPEN)]
    async with runner.all_up(able, OFFERED_NODES, "offered") as contenders:
        closed: dict[str, float] = {}
        for system, contender in contenders.items():
            await contender.resume_all()
            await contender.fill(CLOSED.keys, traffic.Values(CLOSED.value_bytes, random.Random(runner.seed)))
            await contender.pause_all()
            measured, _ = await load_settled(runner, contender, CLOSED, 0, CLOSED_S)
            closed[system] = measured.counted.completed / measured.counted.duration_s
        offered = rates(closed)
        late: list[bool] = []
        for rate in sorted({rate for those in offered.values() for rate in those}):
            cell = msgspec.structs.replace(OPEN, offered_per_s=rate)
            before = max((number for _, known, number in runner.files.taken if known == cell), default=0)
            takers = [contenders[system] for system in able if rate in offered[system]]
            for number in range(before + 1, before + rounds + 1):
                late += [await _offer(runner, contender, cell, number) for contender in in_turn(takers, number)]
    if any(late):
        runner.remark(
            f"the open loop's generator was late in {sum(late)} of {len(late)} blocks: 1 of 100 operations was sent "
            f"more than {LATE_MS_MAX:g} ms after it could have been, so those latencies include its delay"
        )


async def _offer(runner: Runner, contender: Contender, cell: Cell, number: int) -> bool:
    """Send load at one fixed rate for OFFERED_S, and record the sample. Return whether the generator fell behind."""
    measured, started_s = await load_settled(runner, contender, cell, number, OFFERED_S)
    runner.sample(sample(contender, cell, number, started_s, measured))
    return bool(measured.counted.late)
