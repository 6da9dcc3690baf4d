"""Implements ``bench --figures watches``, which measures the time from sending a set until all watchers have its event.

WATCHERS connections to the leader watch one prefix, and one client sets a key under it SETS times. It pauses between
the sets, so the system is otherwise idle. All connections stay open. For each set the slowest watcher's delay is taken,
and a round's result is the median of these delays.
"""

import asyncio
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPException, HTTPResponse
from statistics import median
from typing import cast

from dkv_harness.bench.contenders import Contender, Unmeasurable
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.generators.dialects import FullDialect

WATCHERS = 100
SETS = 40
PAUSE_S = 0.02
"""The pause between two sets. It is longer than an event takes, so that no event waits for the one before."""
PREFIX = "watched/"
SETTLED_S = 0.5
"""The wait for the watches to be registered, since etcd's gateway confirms a watch only with its first event."""
EVENT_S = 10.0
"""The timeout for one event."""
NODES = 3


class _Countdown:
    """Counts down the watchers that have not yet received ``pattern``, the bytes that identify the current event."""

    def __init__(self) -> None:
        self.expect(b"", 0)

    def expect(self, pattern: bytes, watchers: int) -> None:
        self.pattern = pattern
        self.missing = watchers
        self.complete: asyncio.Future[float] = asyncio.get_running_loop().create_future()


class _Watcher(asyncio.Protocol):
    """One watch stream.

    It is an ``asyncio.Protocol``, because a hundred asyncio tasks would add more delay than the measured system does.
    """

    def __init__(self, countdown: _Countdown) -> None:
        self._countdown = countdown
        self._unread = b""
        self._heard = b""

    def data_received(self, data: bytes) -> None:
        countdown = self._countdown
        self._unread += data
        if countdown.pattern != self._heard and countdown.pattern in self._unread:
            self._unread = b""
            self._heard = countdown.pattern
            countdown.missing -= 1
            if not countdown.missing and not countdown.complete.done():
                countdown.complete.set_result(time.perf_counter())


async def delays(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure the figure ``watch-delay`` for each system that supports watches. Raises HarnessError."""
    async with runner.all_up(systems, NODES, "watches") as contenders:
        able = [system for system in systems if hasattr(contenders[system].dialect, "watch")]
        for system in sorted({*systems} - {*able}):
            runner.remark(f"watchers of {system}: left out, since the benchmark cannot watch it")
        for number in range(1, rounds + 1):
            for system in in_turn(able, number):
                round_of = partial(_round, contenders[system])
                found = await runner.retry_after_stalls(f"watchers of {system}, round {number}", round_of)
                runner.figure(system, "watch-delay", number, found, "ms", nodes=NODES)


async def _round(contender: Contender) -> float:
    """Measure one round, and return its median delay in milliseconds."""
    leader = await contender.resume_all()
    address = contender.address(leader.name)
    dialect = cast("FullDialect", contender.dialect)
    host, port = address.rsplit(":", 1)
    countdown = _Countdown()
    loop = asyncio.get_running_loop()
    with ExitStack() as connections:
        for _ in range(WATCHERS):
            transport, _watcher = await loop.create_connection(partial(_Watcher, countdown), host, int(port))
            connections.enter_context(closing(transport)).write(dialect.watch(PREFIX).encoded(address))
        writer = connections.enter_context(socket.create_connection((host, int(port)), EVENT_S))
        await asyncio.sleep(SETTLED_S)
        found = [await _set(writer, address, dialect, countdown, f"event-{number:06d}") for number in range(SETS)]
    await contender.pause_all()
    return median(found) * 1000


async def _set(writer: socket.socket, address: str, dialect: FullDialect, countdown: _Countdown, value: str) -> float:
    """Send a set, and return the seconds until the last watcher has its event."""
    request = dialect.set(f"{PREFIX}key", value).encoded(address)
    countdown.expect(dialect.pattern(value), WATCHERS)
    began = time.perf_counter()
    try:
        writer.sendall(request)
        last = await asyncio.wait_for(countdown.complete, EVENT_S)
        with closing(HTTPResponse(writer)) as reply:
            reply.begin()
            reply.read()
    except (OSError, HTTPException) as error:
        raise Unmeasurable(
            f"a set at {address} failed, or {countdown.missing} watchers missed it: {error!r}"
        ) from error
    if reply.status != 200:
        raise Unmeasurable(f"a set at {address} failed with HTTP status {reply.status}")
    await asyncio.sleep(PAUSE_S)
    return last - began
