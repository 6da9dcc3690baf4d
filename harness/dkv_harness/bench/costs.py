"""Measures resource use for ``bench --figures``: ``costs`` is the use per set, and ``keys`` the use per stored key.

``costs`` sends sets of 16 bytes to the leader, on 64 connections, and no other requests. It divides the growth of the
kernel's counters by the number of acknowledged sets. Disk use is ``write_bytes`` of /proc/PID/io, which counts pages as
they are dirtied. Network use ("wire") is the TCP payload between the nodes in both directions, without headers, as
``ss`` reports it.
"""

import asyncio
import random
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from dkv_harness.bench import process_usage, traffic
from dkv_harness.bench.contenders import Contender
from dkv_harness.bench.matrix import BUSY, KEYS
from dkv_harness.bench.run import measure as measure_load
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.errors import Refused, Undecided
from dkv_harness.results.measurements import Cell

Socket = tuple[str, str]
"""A TCP socket's local address and peer address."""
SENT = re.compile(r"\bbytes_sent:(\d+)")
COLUMNS = 4
"""The number of columns in the first line that ``ss`` prints for a socket, when it filters by state.

They are Recv-Q, Send-Q, local address and peer address.
"""


def sockets(ports: Collection[int], entry: Sequence[str] = ()) -> dict[Socket, int]:
    """Return the bytes sent by each established socket with one of these ports at either end. Raises Refused.

    ``entry`` is the command prefix that runs ``ss`` in the nodes' network namespace.
    """
    if shutil.which("ss") is None:
        raise Refused("ss is not installed, and is needed to measure peer traffic: Debian has it in iproute2")
    command = [*entry, "ss", "-tinH", "state", "established"]
    listing = subprocess.run(command, capture_output=True, text=True, timeout=10.0, check=True).stdout
    return {ends: sent for ends, sent in parse(listing).items() if any(_port(end) in ports for end in ends)}


def parse(listing: str) -> dict[Socket, int]:
    """Parse the output of ``ss -tinH`` into the bytes sent by each socket. ``ss`` omits a count of 0."""
    found: dict[Socket, int] = {}
    ends: Socket | None = None
    for line in listing.splitlines():
        if not line[:1].isspace():
            columns = line.split()
            ends = (columns[2], columns[3]) if len(columns) >= COLUMNS else None
        elif ends is not None:
            sent = SENT.search(line)
            found[ends] = int(sent[1]) if sent else 0
    return found


def sent_between(before: Mapping[Socket, int], after: Mapping[Socket, int]) -> int:
    """Return the bytes sent between two readings, by the sockets in the later one. A new socket counts in full."""
    return sum(sent - min(sent, before.get(ends, 0)) for ends, sent in after.items())


def _port(address: str) -> int:
    port = address.rpartition(":")[2]
    return int(port) if port.isdigit() else 0


NODES = 3
CELL = Cell(operation="set", target="leader", connections=BUSY, nodes=NODES)
SECONDS = 4.0
US_PER_S = 1e6


async def costs(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the figures ``cpu-per-operation``, ``disk-per-write`` and ``wire-per-write``. Raises HarnessError."""
    values = traffic.Values(CELL.value_bytes, random.Random(runner.seed))
    async with runner.all_up(systems, NODES, "costs") as contenders:
        for number in range(rounds + 1):
            for system in in_turn(systems, number):
                contender = contenders[system]
                if number == 0:
                    await contender.resume_all()
                    await contender.fill(KEYS, values)
                load = partial(_block, contender, random.Random(f"{runner.seed} {number}"))
                found = await runner.retry_after_stalls(f"costs of {system}, round {number}", load)
                if number == 0:
                    continue  # The warm-up.
                for name, (amount, unit) in found.items():
                    runner.figure(system, name, number, amount, unit, nodes=NODES, keys=KEYS)


async def _block(contender: Contender, rng: random.Random) -> Mapping[str, tuple[float, str]]:
    leader = await contender.resume_all()
    before = await asyncio.to_thread(_counters, contender)
    measured = await measure_load(contender, leader, CELL, rng, SECONDS)
    after = await asyncio.to_thread(_counters, contender)
    await contender.pause_all()
    sets = max(1, measured.counted.completed)
    cpu_us = measured.used.servers * measured.counted.duration_s * US_PER_S
    return {
        "cpu-per-operation": (cpu_us / sets, "µs"),
        "disk-per-write": ((after[0] - before[0]) / sets, "B"),
        "wire-per-write": (sent_between(before[1], after[1]) / sets, "B"),
    }


def _counters(contender: Contender) -> tuple[int, Mapping[Socket, int]]:
    """Return the bytes that all nodes have written to disk so far, and those sent by each socket between nodes."""
    written = sum(map(process_usage.written_bytes, contender.pids().values()))
    sent: dict[Socket, int] = {}
    for entry in {tuple(contender.system.facts(name)["entry"]) for name in contender.system.nodes}:
        sent |= sockets(contender.peer_ports(), entry)
    return written, sent


SIZES = (100_000, 1_000_000)
VALUE_BYTES = 100
RESTARTS = 3
"""How many times a follower is restarted in each cluster that has been preloaded with keys."""
REST_S = 2.0
"""The pause after preloading the last key, which lets garbage collections, checkpoints and flushes finish."""
POLL_S = 0.01
START_S_MAX = 120.0


async def key_costs(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure ``memory-per-key``, ``disk-per-key`` and ``restart`` on clusters with many keys. Raises HarnessError.

    The first two are the growth of an idle cluster's memory and disk use from storing the keys, per key and per node.
    ``restart`` is the time from relaunching a killed follower until it follows a leader and can serve the last key from
    its own state.
    """
    able = [system for system in systems if system != "pysyncobj"]
    if len(able) < len(systems):
        runner.remark("pysyncobj has no batches: a million keys would take it half an hour, so these results omit it")
    for keys in SIZES:
        for number in range(1, rounds + 1):
            for system in in_turn(able, number):
                async with runner.up(system, NODES, f"{keys}-keys-{number}") as contender:
                    await _key_cost(runner, contender, keys, number)


async def _key_cost(runner: Runner, contender: Contender, keys: int, number: int) -> None:
    values = traffic.Values(VALUE_BYTES, random.Random(runner.seed))
    await contender.fill(KEYS, values)  # One-time allocations must not count as the keys' cost.
    before = await asyncio.to_thread(_used, contender)
    runner.progress.say(f"loading {keys:,} keys into {contender.name}")
    await contender.fill(keys, values)
    await asyncio.sleep(REST_S)
    await contender.wait_settled()
    after = await asyncio.to_thread(_used, contender)
    for name, was, now in zip(("memory-per-key", "disk-per-key"), before, after, strict=True):
        share = (now - was) / (keys - KEYS) / NODES
        runner.figure(contender.name, name, number, share, "B", nodes=NODES, keys=keys)
    for restart in range(RESTARTS):
        took_s = await _restart(contender, traffic.key(keys - 1))
        place = (number - 1) * RESTARTS + restart + 1
        runner.figure(contender.name, "restart", place, took_s, "s", nodes=NODES, keys=keys)


def _used(contender: Contender) -> tuple[int, int]:
    """Return the resident memory and the disk usage of all nodes together, in bytes."""
    memory = sum(map(process_usage.memory_bytes, contender.pids().values()))
    return memory, process_usage.disk_bytes(map(contender.system.run_dir.data, contender.system.nodes))


async def _restart(contender: Contender, last_key: str) -> float:
    """Kill and relaunch a follower, and return the seconds until it has ``last_key`` and follows a leader.

    Until it has the key, only that follower is polled, so that polling takes little CPU time from it.
    """
    leader = await contender.wait_settled()
    system = contender.system
    follower = next(name for name in system.nodes if name != leader.name)
    await system.kill([follower])
    began_s = time.monotonic()
    await system.launch([follower])
    while time.monotonic() - began_s < START_S_MAX:
        if await asyncio.to_thread(contender.holds, contender.address(follower), last_key) and await contender.leader():
            return time.monotonic() - began_s
        await asyncio.sleep(POLL_S)
    raise Undecided(f"{follower} of {contender.name} did not serve within {START_S_MAX:g} s of its start")
