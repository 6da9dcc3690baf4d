"""The process of a flood (see ``flood``): it sends costly requests with a ``RoutedLoad``, at the lowest priority.

It simulates a plain HTTP client that never backs off. It follows redirects and switches away from a node that cannot
serve, but ignores ``Retry-After``, so the nodes have to protect themselves.
"""

import asyncio
import base64
import itertools
import json
import os
import random
import resource
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import msgspec
import uvloop

from dkv.client.requests.protocol import Reply, parse_refusal
from dkv.slots import SLOTS, slot_of
from dkv_harness.cluster.access import security
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.configuration.ports import HOST
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.errors import Refused
from dkv_harness.generators.dialects import LINEARIZABLE, DkvDialect, EtcdDialect, FullDialect, Request
from dkv_harness.generators.routed_load import Connection, Counts, RoutedLoad

PREFIX = "flood/"
BATCHES = 64
"""The number of distinct batch requests that a flood sends.

It equals the default number of requests in flight. So concurrent batches usually share no key, and do not wait for one
another's locks.
"""
BATCH_KEYS = 1_000
SMALL_BYTES = 100
VALUES = 16
LARGE_BYTES = 1_000_000
BURST_BYTES = 100_000
ANSWER_S = 10.0
"""The timeout of a request. It exceeds the timeouts of dkv and etcd, so that a running node answers first."""
PAUSE_S = 0.05
"""The pause after a failed request. Without it, connecting to a closed port would be retried in a busy loop."""
TICK_S = 0.05
NICENESS = 19
OVERLOADED = ("BUSY", "TIMEOUT", "HTTP_429")
"""The error codes that indicate overload. After one of these, the flood keeps sending to the same node."""


class Job(msgspec.Struct, frozen=True):
    """The parameters of a flood's process.

    The process sends its first requests to the address ``first``, and appends its progress records (``Tick``) to
    ``file``.
    """

    kind: str
    in_flight: int
    run_dir: str
    first: str
    file: str


class Tick(msgspec.Struct, frozen=True):
    """A progress record of a flood (background load): the counts of requests that ended since the previous record.

    ``at_s`` is the time of this record. The other fields mean the same as in ``flood.Tally``.
    """

    at_s: float
    succeeded: int
    failures: dict[str, int]
    unknown: int


def requests_of(kind: str, dialect: FullDialect) -> tuple[Request | None, list[tuple[str, Request]]]:
    """Return (setup write, requests) for a flood of this kind. Each request is paired with a key that it touches.

    The setup write creates the data that a flood of reads needs. It is None for a flood that needs no data.
    """
    rng = random.Random(0)
    folder = f"{PREFIX}{kind}/"

    def pairs(count: int, size_bytes: int) -> list[tuple[str, str]]:
        text = base64.b64encode(rng.randbytes(count * size_bytes * 3 // 4)).decode()  # Compression gains little.
        return [(f"{folder}{n:05d}", text[n * size_bytes : (n + 1) * size_bytes]) for n in range(count)]

    if kind == "batches":
        small = pairs(BATCHES * BATCH_KEYS, SMALL_BYTES)
        return None, [(small[n][0], dialect.batch(small[n : n + BATCH_KEYS])) for n in range(0, len(small), BATCH_KEYS)]
    if kind == "values":
        return None, [(key, dialect.set(key, value)) for key, value in pairs(VALUES, LARGE_BYTES)]
    if kind == "bursts":
        return None, [(key, dialect.set(key, value)) for key, value in pairs(VALUES, BURST_BYTES)]
    if kind == "scans":
        page = pairs(BATCH_KEYS, SMALL_BYTES)
        return dialect.batch(page, anywhere=True), [(folder, dialect.scan(folder, BATCH_KEYS))]
    ((key, value),) = pairs(1, LARGE_BYTES)
    return dialect.set(key, value, anywhere=True), [(key, dialect.get(key, LINEARIZABLE))]


class FloodLoad(RoutedLoad):
    """A ``RoutedLoad`` that keeps running during faults: it abandons unresponsive nodes and uses other members."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._run_dir = RunDir(Path(job.run_dir))
        self._unknown = 0
        self._credentials = security.credentials(self._run_dir)
        roster = self._run_dir.load()
        self._is_dkv = roster is None or roster.system == "dkv"
        self._filling, requests = requests_of(job.kind, DkvDialect() if self._is_dkv else EtcdDialect())
        self._resting = 0
        """The number of simulated clients that have their reply, and are waiting for the next burst to begin."""
        token = self._credentials.token or ""
        work = [(slot_of(key), replace(request, token=token).encoded(HOST)) for key, request in requests]
        super().__init__(work, [job.first] * SLOTS, self._credentials.context())

    def fill(self) -> str:
        """Write the keys that the flood (background load) will read, retrying for up to ANSWER_S.

        Return "" on success, and otherwise an error message.
        """
        if (request := self._filling) is None:
            return ""
        give_up_s = time.monotonic() + ANSWER_S
        nodes = itertools.cycle([self._job.first, *self._members()])
        body = json.loads(request.body)
        why = ""
        while time.monotonic() < give_up_s:
            try:
                reply = exchange(next(nodes), "POST", request.path, body, ANSWER_S / 2, credentials=self._credentials)
                if self._is_success(reply.status, reply.raw):
                    return ""
                why = self._failure(reply.status, reply.raw)[0]
            except Unanswered as error:
                why = str(error)
            time.sleep(PAUSE_S)
        return f"its keys could not be written: {why}"

    async def run(self, ticks: BinaryIO, ended: asyncio.Event) -> None:
        """Send requests and append progress records to the file ``ticks``, until ``ended`` is set or the file is
        deleted.
        """
        self._begin(self._job.in_flight)
        while not ended.is_set() and os.fstat(ticks.fileno()).st_nlink:
            await asyncio.sleep(TICK_S)
            late_s = time.perf_counter() - ANSWER_S
            for connection in [each for each in self._connections if each.awaited and each.awaited[2] < late_s]:
                self.on_reply(connection, 0, b"")
                connection.close()
            tick = Tick(time.time(), len(self.counts.latencies_s), self.counts.failures, self._unknown)
            self.counts = Counts()
            self._unknown = 0
            ticks.write(msgspec.json.encode(tick) + b"\n")
        self._clients = 0  # So ``stop`` waits for no reply.
        await self.stop()

    def _next(self) -> None:
        """Send a client's next request.

        In a flood of the kind "bursts", the clients wait until the last of them has its reply, and then all send at
        once.
        """
        self._resting += 1
        if self._job.kind != "bursts" or self._resting == self._job.in_flight:
            senders = self._resting
            self._resting = 0
            for _ in range(senders):
                super()._next()

    def _members(self) -> Sequence[str]:
        roster = self._run_dir.load()
        return [node.rest for node in roster.nodes] if roster else ()

    def _is_success(self, status: int, body: bytes) -> bool:
        """Whether a reply reports success. The body is checked too: dkv answers a partly failed batch with
        status 200.
        """
        return status == 200 and not (body.startswith(b"[") and b'"error":' in body)

    def _failure(self, status: int, body: bytes) -> tuple[str, bool]:
        """Return the error code of a failed reply, and whether the write may have taken effect despite the error."""
        if not self._is_dkv:
            return f"HTTP_{status}", status >= 500
        if status == 200:
            body = msgspec.json.encode(next(each for each in msgspec.json.decode(body) if "error" in each))
        error = parse_refusal(Reply(status, {}, body)).error
        return error.code, error.outcome == "unknown"

    def _on_failure(self, connection: Connection, status: int, body: bytes) -> None:
        lost = ("UNANSWERED", True) if connection.was_open else ("UNREACHABLE", False)
        code, is_unknown = self._failure(status, body) if status else lost
        self.counts.failures[code] += 1
        self._unknown += is_unknown and self._filling is None
        if code not in OVERLOADED and (node := connection.node) in self.leaders:
            other = random.choice([each for each in self._members() if each != node] or [node])
            self.leaders = [other if each == node else each for each in self.leaders]
        asyncio.get_running_loop().call_later(PAUSE_S, self._next)


async def _run_until_input_closes(load: FloodLoad, ticks: BinaryIO, parent: Parent) -> None:
    closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(parent.fileno(), closed.set)
    await load.run(ticks, closed)


def flood(job: Job, parent: Parent) -> None:
    """The main function of a flood's process: write the needed keys, report "ready", and then generate the load.

    The load begins when the parent sends its next message.
    """
    with suppress(ValueError):  # macOS refuses its own hard limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    try:
        with Path(job.file).open("ab", buffering=0) as ticks:
            load = FloodLoad(job)
            if why := load.fill():
                raise Refused(why)
            parent.send("ready")
            if parent.receive(str):
                os.nice(NICENESS)  # Only now, or a busy machine would hardly let it start.
                uvloop.run(_run_until_input_closes(load, ticks, parent))
    finally:
        Path(job.file).unlink(missing_ok=True)
