"""How soon watchers hear of a set: from the moment at which it was sent to the moment at which all have its event.

WATCHERS connections at the leader watch the keys of one prefix, and one client sets one of them, again and again with
pauses: a delay of an idle system. A figure is the median over the sets of a round, of the last watcher each time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import cast

from dkv_harness.bench.contenders import Contender, Unmeasurable
from dkv_harness.bench.dialects import FullDialect, Request
from dkv_harness.bench.http_contender import ask
from dkv_harness.bench.workbench import Workbench, in_turn

WATCHERS = 100
SETS = 40
PAUSE_S = 0.02
"""Between two sets: longer than an event takes, so that none waits for the one before."""
PREFIX = "watched/"
SETTLED_S = 0.5
"""After the last watcher's request was sent: etcd's gateway tells of a watch only with its first event."""
EVENT_S = 10.0
"""Patience with one event."""
NODES = 3


class _Watcher:
    """One stream, read line by line."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def heard(self, mark: bytes) -> float:
        """When the event with this in it came."""
        while line := await self._reader.readline():
            if mark in line:
                return time.perf_counter()
        raise Unmeasurable("a watcher's stream ended")

    def close(self) -> None:
        self._writer.close()


async def delays(bench: Workbench, systems: Sequence[str], rounds: int) -> None:
    """Figure ``watch-delay``. Raises HarnessError."""
    async with bench.all_up(systems, NODES, "watches") as contenders:
        able = [system for system in systems if hasattr(contenders[system].dialect, "watch")]
        for system in sorted({*systems} - {*able}):
            bench.remark(f"watchers of {system}: left out, since the benchmark cannot watch it")
        for number in range(1, rounds + 1):
            for system in in_turn(able, number):
                round_of = partial(_round, contenders[system])
                found = await bench.steadily(f"watchers of {system}, round {number}", round_of)
                bench.figure(system, "watch-delay", number, found, "ms", nodes=NODES)


async def _round(contender: Contender) -> float:
    """Milliseconds."""
    leader = await contender.resume_all()
    address, dialect = contender.address(leader.name), cast("FullDialect", contender.dialect)
    watchers = [await _watch(address, dialect.watch(PREFIX)) for _ in range(WATCHERS)]
    try:
        await asyncio.sleep(SETTLED_S)
        found = [await _set(address, dialect, watchers, f"event-{number:06d}") for number in range(SETS)]
    finally:
        for watcher in watchers:
            watcher.close()
    await contender.pause_all()
    return median(found) * 1000


async def _watch(address: str, request: Request) -> _Watcher:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(request.encoded(address))
    return _Watcher(reader, writer)


async def _set(address: str, dialect: FullDialect, watchers: Sequence[_Watcher], value: str) -> float:
    """Seconds until the last one has heard of it."""
    hearing = asyncio.gather(*(watcher.heard(dialect.mark(value)) for watcher in watchers))
    began = time.perf_counter()
    reply = await asyncio.to_thread(ask, address, dialect.set(f"{PREFIX}key", value))
    if reply is None or reply.status != 200:
        hearing.cancel()
        raise Unmeasurable(f"a set at {address} was answered {'not at all' if reply is None else reply.status}")
    async with asyncio.timeout(EVENT_S):
        last = max(await hearing)
    await asyncio.sleep(PAUSE_S)
    return last - began
