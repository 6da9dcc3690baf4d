"""The closed-loop load generator: it keeps a fixed number of requests in flight on a number of connections.

Each reply triggers the next request on its connection at once, and every request is timed. The clock starts when every
connection has had a reply, and stops at the last reply. The generator runs in its own process. It can drive every
system whose protocol is implemented in ``wires``, and is also used to preload their keys.
"""

import asyncio
import itertools
import os
import pkgutil
import ssl
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import msgspec

from dkv_harness.bench import generator_process
from dkv_harness.bench.generator_process import LoadResult, cpu_s, divided
from dkv_harness.bench.traffic import Traffic
from dkv_harness.bench.wires.wire import FAILED, Wire
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.generators.dialects import Request
from dkv_harness.generators.link import CONNECT_S, DIALLING_MAX
lazy from dkv.runtime.certificates import trusting

NAME = "closed loop of dkv-harness"
LAST_ANSWERS_S = 10.0
"""How long to wait for the requests that are in flight at the end. After that they count as failed."""
NS_PER_S = 1_000_000_000


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The input of the generator's process.

    ``wire`` names a ``Wire`` as ``module:Class``, and ``order`` has indices into ``requests``. If ``once`` is true, the
    load ends after one pass through ``order``, and ``duration_s`` is only a time limit.
    """

    wire: str
    addresses: list[str]
    in_flight: int
    connections: int
    requests: Sequence[Request]
    order: Sequence[int]
    duration_s: float
    once: bool
    ca: str | None = None
    """The path of the CA certificate to trust, or None to connect without TLS."""


async def load(
    wire: type[Wire[Any]],
    addresses: Sequence[str],
    in_flight: int,
    connections: int,
    traffic: Traffic,
    duration_s: float,
    *,
    once: bool = False,
    ca: Path | None = None,
) -> LoadResult:
    """Run the load in another process, and return its result. Raises HarnessError.

    The connections are spread over the addresses, and the requests in flight over the connections. With ``ca``, they
    use TLS and trust that CA certificate.
    """
    assert 0 < connections <= in_flight, f"{in_flight} requests on {connections} connections"
    job = Job(
        wire=_name_of(wire),
        addresses=list(addresses),
        in_flight=in_flight,
        connections=connections,
        requests=traffic.requests,
        order=traffic.order,
        duration_s=duration_s,
        once=once,
        ca=None if ca is None else str(ca),
    )
    return await generator_process.run(_generate, job, duration_s)


class Turns(msgspec.Struct, frozen=True):
    """A load generator job that one process runs several times, once for each list of nodes in ``addresses``."""

    job: Job
    addresses: list[list[str]]


async def load_in_turn(
    wire: type[Wire[Any]], addresses: list[list[str]], connections: int, traffic: Traffic, duration_s: float
) -> list[LoadResult]:
    """Like ``load``, but run the load against each list of addresses in turn, from a single process.

    Starting a process for each list would take longer than the load itself.
    """
    job = Job(
        wire=_name_of(wire),
        addresses=[],
        in_flight=connections,
        connections=connections,
        requests=traffic.requests,
        order=traffic.order,
        duration_s=duration_s,
        once=False,
    )
    longest_s = len(addresses) * (duration_s + LAST_ANSWERS_S)
    return await generator_process.run_for(list[LoadResult], _generate_in_turn, Turns(job, addresses), longest_s)


def _name_of(wire: type[Wire[Any]]) -> str:
    return f"{wire.__module__}:{wire.__qualname__}"


class ClosedLoop:
    """Runs one job, and holds the state that its connections share."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.order: Iterator[int] = iter(job.order) if job.once else itertools.cycle(job.order)
        self.deadline_ns = 0
        """The time after which an answer is no longer followed by another request."""
        self.latencies_ns: list[int] = []
        self.failed = 0

    async def run(self) -> LoadResult:
        """Connect, run the load, and return its result. Raises OSError, or its subclass TimeoutError, if that fails."""
        job = self._job
        connections = list[_Connection]()
        try:
            async with asyncio.timeout(CONNECT_S):
                await self._connect(connections)
            self.latencies_ns.clear()
            cpu_before_s = cpu_s()
            began_ns = time.monotonic_ns()
            self.deadline_ns = began_ns + int(job.duration_s * NS_PER_S)
            for connection, window in zip(connections, divided(job.in_flight, job.connections), strict=True):
                connection.send(window, time.monotonic_ns())
            with suppress(TimeoutError):
                async with asyncio.timeout(job.duration_s + LAST_ANSWERS_S):
                    await _wait_idle(connections)
            used_s = cpu_s() - cpu_before_s
            duration_s = (time.monotonic_ns() - began_ns) / NS_PER_S
        finally:
            for connection in connections:
                connection.close()
        operations = max(request.operations for request in job.requests)
        return LoadResult(
            duration_s=duration_s,
            completed=len(self.latencies_ns) * operations,
            failed=self.failed * operations,
            replies=sum(connection.wire.replies for connection in connections),
            cpu_s=used_s,
            latencies=Counter(latency_ns // 1_000 for latency_ns in self.latencies_ns),
        )

    async def _connect(self, connections: list[_Connection]) -> None:
        """Open the connections, and warm each up with one request.

        The warm-up is skipped if the job has ``once`` set, which requires that each request is sent only once.
        """
        job = self._job
        loop = asyncio.get_running_loop()
        kind: type[Wire[Any]] = pkgutil.resolve_name(job.wire)
        prepared = {address: [kind.prepare(each, address) for each in job.requests] for address in job.addresses}
        tls = _tls_context(job.ca, kind)
        for number, address in zip(range(job.connections), itertools.cycle(job.addresses)):
            host, _, port = address.rpartition(":")
            connections.append(_Connection(self, kind(address, os.getpid() << 16 | number), prepared[address]))
            await loop.create_connection(lambda: connections[-1], host, int(port), ssl=tls)
            connections[-1].send(0 if job.once else 1, time.monotonic_ns())
            if len(connections) % DIALLING_MAX == 0:
                await _wait_idle(connections[-DIALLING_MAX:])
        await _wait_idle(connections)


def _tls_context(ca: str | None, wire: type[Wire[Any]]) -> ssl.SSLContext | None:
    if ca is None:
        return None
    context = trusting(ca)
    context.set_alpn_protocols(wire.alpn_protocols)
    return context


async def _wait_idle(connections: Sequence[_Connection]) -> None:
    for connection in connections:
        await connection.idle.wait()


class _Connection(asyncio.Protocol):
    """One connection of the generator. After a loss or a protocol error, its requests fail and it is not reopened."""

    def __init__(self, closed_loop: ClosedLoop, wire: Wire[Any], prepared: Sequence[Any]) -> None:
        self._loop = closed_loop
        self.wire = wire
        self._requests = map(prepared.__getitem__, closed_loop.order)
        self._transport: asyncio.Transport | None = None
        self._in_flight = 0
        self.idle = asyncio.Event()
        self.idle.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass of it.

    def connection_lost(self, error: Exception | None) -> None:
        self._loop.failed += self._in_flight
        self._transport = None
        self._in_flight = 0
        self.idle.set()

    def data_received(self, data: bytes) -> None:
        loop = self._loop
        now_ns = time.monotonic_ns()
        try:
            answered = self.wire.feed(data)
        except ValueError:
            self.close()
            return
        latencies_ns = [now_ns - sent_ns for sent_ns in answered if sent_ns != FAILED]
        loop.latencies_ns += latencies_ns
        loop.failed += len(answered) - len(latencies_ns)
        self._in_flight -= len(answered)
        self.send(len(answered) if now_ns < loop.deadline_ns else 0, now_ns)

    def send(self, count: int, now_ns: int) -> None:
        """Send up to ``count`` further requests, along with any pending protocol bytes, such as the answer to
        a ping.
        """
        if self._transport is None:
            return
        requests = list(itertools.islice(self._requests, count))
        if data := self.wire.send(requests, now_ns):
            self._transport.write(data)
        self._in_flight += len(requests)
        if self._in_flight:
            self.idle.clear()
        else:
            self.idle.set()

    def close(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self.wire.farewell)
            self._transport.close()
        self.connection_lost(None)


async def _work(job: Job) -> LoadResult:
    return await ClosedLoop(job).run()


def _generate(job: Job, parent: Parent) -> None:
    generator_process.report(_work(job), parent)


async def _work_in_turn(turns: Turns) -> list[LoadResult]:
    return [await _work(msgspec.structs.replace(turns.job, addresses=each)) for each in turns.addresses]


def _generate_in_turn(turns: Turns, parent: Parent) -> None:
    generator_process.report(_work_in_turn(turns), parent)
