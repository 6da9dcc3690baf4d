"""The measurements of ``bench --figures`` that cover the throughput of dkv's clients, for this and other builds.

``pipelining`` compares one connection with many. ``clients`` measures 1 and 8 plain HTTP clients, and one
``AsyncClient`` with many tasks. ``import`` times ``dkv import``. A build given with ``--build`` is measured with its
own client library and its own ``dkv`` command.
"""

import itertools
import json
import random
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from dkv_harness.bench import generator_process, traffic
from dkv_harness.bench.contenders import Leader, counted_at
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.matrix import BUSY, KEYS
from dkv_harness.bench.run import WARM_UP, load_settled
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.errors import HarnessError
from dkv_harness.generators.dialects import LINEARIZABLE
from dkv_harness.results.measurements import Cell
from dkv_harness.results.wording import OURS, is_other_build

NODES = 3
VALUE_BYTES = 16
TASKS = 256
IMPORTED_KEYS = 150_000
"""The number of new keys that ``dkv import`` loads in each round of the benchmark.

With this many, the command's start-up takes at most a tenth of the measured time.
"""
IMPORT_S = 120.0
CLIENT_LOAD = Path(__file__).with_name("client_load.py")

Rate = Callable[[Runner, DkvNodes, int], Awaitable[float]]
"""A function that measures a cluster's throughput in the round with the given number.

The nodes are paused before and after the call.
"""

COMMANDS_METRIC = "dkv_server_proposals_applied_total"
"""The server metric against which the number of writes that a client reports is checked."""
KEYS_METRIC = "dkv_kv_keys"
"""The server metric that confirms the number of imported keys.

It grows by that number, because all imported keys are new. The count of commands cannot be used, since a transaction of
many keys counts as one command.
"""


def _plain(operation: str, in_flight: int, connections: int) -> Rate:
    level = LINEARIZABLE if operation == "get" else ""
    cell = Cell(operation=operation, target="leader", connections=in_flight, level=level)

    async def rate(runner: Runner, nodes: DkvNodes, number: int) -> float:
        return (await load_settled(runner, nodes, cell, number, runner.block_s, connections))[0].rate_per_s

    return rate


async def pipelining(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure this build's sets and gets, both pipelined on one connection and spread over many. Raises
    HarnessError.
    """
    ways = {"pipelined": 1, "connected": BUSY}
    rates = {f"{what}-{way}": _plain(what, BUSY, count) for what in ("set", "get") for way, count in ways.items()}
    await _measure(runner, [OURS], range(rounds + 1), "pipelining", rates)


async def clients(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the figures ``set-1-client``, ``set-8-clients`` and ``async-client``. Raises HarnessError."""
    rates = {"set-1-client": _plain("set", 1, 1), "set-8-clients": _plain("set", 8, 8), "async-client": _async_client}
    await _measure(runner, systems, range(rounds + 1), "clients", rates)


async def imports(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the keys per second of ``dkv import``. It runs long enough to need no warm-up. Raises HarnessError."""
    await _measure(runner, systems, range(1, rounds + 1), "import", {"import": _import})


async def _measure(runner: Runner, systems: Sequence[str], rounds: range, what: str, rates: Mapping[str, Rate]) -> None:
    builds = [system for system in systems if system == OURS or is_other_build(system)]
    async with runner.all_up(builds, NODES, what) as contenders:
        clusters = [nodes for nodes in contenders.values() if isinstance(nodes, DkvNodes)]
        for nodes in clusters:
            await nodes.resume_all()
            await nodes.fill(KEYS, traffic.Values(VALUE_BYTES, random.Random(runner.seed)))
            await nodes.pause_all()
        places = [(name, nodes) for name in rates for nodes in clusters]
        for number in rounds:
            for name, nodes in in_turn(places, number):
                rate = await rates[name](runner, nodes, number)
                if number != WARM_UP:
                    runner.figure(nodes.name, name, number, rate, "/s", nodes=NODES)


async def _async_client(runner: Runner, nodes: DkvNodes, number: int) -> float:
    async def once() -> float:
        async with _checked(nodes, "AsyncClient") as (leader, check):
            words = map(str, (CLIENT_LOAD, nodes.address(leader.name), TASKS, KEYS, runner.block_s))
            output = await generator_process.output_of("AsyncClient", [*nodes.build.python, *words], runner.block_s)
            counted = msgspec.json.decode(output, type=LoadResult)
            check(counted.replies)
        return counted.completed / counted.duration_s

    return await runner.retry_after_stalls(f"{nodes.name}: AsyncClient, round {number}", once)


async def _import(runner: Runner, nodes: DkvNodes, number: int) -> float:
    """Return the keys per second of one ``dkv import``, timed from the command's start to its exit."""
    values = traffic.Values(VALUE_BYTES, random.Random(runner.seed))
    attempts = itertools.count()

    async def once() -> float:
        prefix = f"import-{number}-{next(attempts)}"  # A repeated attempt needs new keys too, for KEYS_METRIC to grow.
        names = (f"{prefix}/{traffic.key(index)}" for index in range(IMPORTED_KEYS))
        with tempfile.NamedTemporaryFile("w", prefix="dkv-bench-", suffix=".jsonl") as file:
            file.writelines(json.dumps({"key": name, "val": values.of(name)}) + "\n" for name in names)
            file.flush()
            async with _checked(nodes, "dkv import", KEYS_METRIC) as (leader, check):
                arguments = ["-m", "dkv", "import", "--nodes", nodes.address(leader.name), file.name]
                began_s = time.monotonic()
                await generator_process.output_of("dkv import", [*nodes.build.python, *arguments], IMPORT_S)
                took_s = time.monotonic() - began_s
                check(IMPORTED_KEYS)
        return IMPORTED_KEYS / took_s

    return await runner.retry_after_stalls(f"{nodes.name}: import, round {number}", once)


@asynccontextmanager
async def _checked(
    nodes: DkvNodes, client: str, metric: str = COMMANDS_METRIC
) -> AsyncIterator[tuple[Leader, Callable[[int], None]]]:
    """Resume the paused nodes for the ``with`` block, and afterwards verify the number of writes that the client
    reports.

    Yields the leader, and a function to which the block passes that number. Raises HarnessError if the leader's
    ``metric`` has grown by less than that number.
    """
    leader = await nodes.resume_all()
    claimed = list[int]()
    before = await counted_at([nodes.address(leader.name)], metric, ())
    yield leader, claimed.append
    applied = await counted_at([nodes.address(leader.name)], metric, ())
    await nodes.pause_all()
    if before is not None and applied is not None and applied - before < sum(claimed):
        raise HarnessError(f"{client} reported {sum(claimed):,} sets, but {nodes.name} applied {applied - before:,}")
