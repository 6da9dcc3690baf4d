"""The load generator of ``bench --matrix events``: it sends sets and gets at a constant rate.

Each request's latency counts from its scheduled start. The generator runs in its own process, so that the testbed's
threads that carry out events and relay packets do not delay it.

After its warm-up, the process notifies its parent, and then sends load until its input is closed. Meanwhile the parent
sends it a ``Node`` for each node that joins. At the end the process sends every request's result to the parent.
"""

import asyncio
import gc
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from enum import StrEnum
from functools import partial

import msgspec
import uvloop

from dkv.client import AsyncClient, Client, DkvError
from dkv_harness.bench.events.periodic_timer import PeriodicTimer
from dkv_harness.bench.events.policy import CommonPolicy
from dkv_harness.bench.generator_process import NAME, SLACK_S
from dkv_harness.bench.matrix import KEYS
from dkv_harness.bench.traffic import key
from dkv_harness.cluster.processes.child_process import ChildProcess, Parent
from dkv_harness.generators import dialects
from dkv_harness.interfaces import NotApplied, Unknown, Version
from dkv_harness.results.request_log import Request, RequestLog
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Connection, Node
from dkv_harness.systems.connections import HttpConnection

RATE_PER_S = 300
"""The rate of sets, and also of gets, per second.

It is low enough that no system is busy, and high enough that a request starts every few milliseconds.
"""
VALUE = "v" * 16
FILLERS = 16
"""The number of concurrent sets while the keys are preloaded."""
THREADS_MAX = 1_024
"""The maximum number of threads that call dkv's synchronous ``Client`` at once.

Further requests wait for a free thread, and that wait is part of their measured latency.
"""
MEMBERS_POLL_S = 0.25
"""How often the cluster is checked for new nodes to announce to the generator."""


class Via(StrEnum):
    """The client that sends the load: the ``CommonPolicy`` used for all systems, or a dkv client with default
    settings.
    """

    COMMON = "common"
    ASYNC_CLIENT = "AsyncClient"
    CLIENT = "Client"


class Job(msgspec.Struct, frozen=True):
    """The input of the generator's process. ``adapter`` is dkv or a name for ``registry.find``.

    ``warm_s`` is the duration of the warm-up.
    """

    adapter: str
    nodes: Sequence[Node]
    via: Via
    warm_s: float


@asynccontextmanager
async def running(job: Job, members: Callable[[], Sequence[Node]]) -> AsyncIterator[list[Request]]:
    """Run the load during the ``with`` block. The yielded list is filled when the block ends. Raises HarnessError.

    ``members`` returns the current nodes. Nodes that join must get load too, or faults at these nodes would not affect
    the measurement.
    """
    child = ChildProcess(NAME, _generate, job, start_s=job.warm_s + SLACK_S, is_quiet=True)
    try:
        await child.receive_async(str)
        requests: list[Request] = []
        announcing = asyncio.create_task(_announce_joins(child, set(job.nodes), members))
        try:
            yield requests
        finally:
            announcing.cancel()
        child.close_input()
        requests += await child.receive_async(list[Request], SLACK_S)
    finally:
        child.end()


async def _announce_joins(child: ChildProcess, known: set[Node], members: Callable[[], Sequence[Node]]) -> None:
    while True:
        for node in set(members()) - known:
            known.add(node)
            child.send(node)
        await asyncio.sleep(MEMBERS_POLL_S)


class DkvConnection(HttpConnection):
    """A connection to one dkv node, with the same interface as other systems' adapters.

    Its writes ask a follower to forward them to the leader.
    """

    async def read(self, key: str) -> Version:
        return await self._call(dialects.DkvDialect().get(key, dialects.LINEARIZABLE))

    async def write(self, key: str, value: str) -> Version:
        return await self._call(dialects.DkvDialect().set(key, value, anywhere=True))

    async def _call(self, request: dialects.Request) -> Version:
        status, reply = await self.json(request.method, request.path, msgspec.Raw(request.body))
        if status != 200:
            raise Unknown(f"status {status}")
        return Version(reply["val"], reply["revision"])


Send = Callable[[str, bool], Awaitable[object]]
"""Takes a key and ``is_write``, and sends a set or a get. Raises DkvError, NotApplied or Unknown."""


@asynccontextmanager
async def _sender(job: Job, on_join: list[Callable[[Node], None]]) -> AsyncIterator[Send]:
    """Yield the function that sends one request, using the kind of client that ``job.via`` selects.

    ``CommonPolicy`` must be told about nodes that join, so a callback for that is appended to ``on_join``. dkv's own
    clients discover new members by themselves.
    """
    addresses = [node.address for node in job.nodes]
    if job.via is Via.ASYNC_CLIENT:
        async with AsyncClient(addresses) as client:
            yield lambda name, is_write: client.set(name, VALUE) if is_write else client.get(name)
    elif job.via is Via.CLIENT:
        with Client(addresses) as blocking, ThreadPoolExecutor(THREADS_MAX) as threads:
            call = partial(asyncio.get_running_loop().run_in_executor, threads)
            yield lambda name, is_write: call(blocking.set, name, VALUE) if is_write else call(blocking.get, name)
    else:
        adapter = None if job.adapter == registry.DKV else registry.find(job.adapter)()

        async def connect(node: Node) -> Connection:
            return await (adapter.connect(node, job.nodes) if adapter else DkvConnection.open(node.host, node.port))

        policy = CommonPolicy(job.nodes, connect)
        try:
            await policy.open()
            on_join.append(policy.add)
            yield lambda name, is_write: policy.do(
                lambda to: to.write(name, VALUE) if is_write else to.read(name), is_write=is_write
            )
        finally:
            await policy.close()


async def offer(send: Send, until: Awaitable[object]) -> list[Request]:
    """Start sets and gets alternately at a fixed rate, until the awaitable ``until`` completes.

    Then wait for the requests in flight, and return the results of all requests.
    """
    log = RequestLog()
    period_s = 1 / (2 * RATE_PER_S)
    began_s = time.time()
    begun = 0

    async def request(number: int) -> None:
        intended_s = began_s + number * period_s
        is_write = number % 2 == 0
        code = ""
        try:
            await send(key(number // 2 % KEYS), is_write)
        except (DkvError, NotApplied, Unknown) as error:
            code = error.code
        log.note(intended_s, time.time() - intended_s, is_write, code)

    def begin_due() -> None:
        nonlocal begun
        while began_s + begun * period_s <= time.time():
            requests.create_task(request(begun))
            begun += 1

    async with asyncio.TaskGroup() as requests:
        timer = PeriodicTimer(period_s * 1e9, begin_due)
        try:
            await until
        finally:
            timer.close()
    return log.requests()


async def _work(job: Job, parent: Parent) -> list[Request]:
    names = map(key, range(KEYS))
    on_join: list[Callable[[Node], None]] = []

    async def fill() -> None:
        for name in names:
            await send(name, True)

    async def until_input_closes() -> None:
        await asyncio.sleep(job.warm_s)
        parent.send("warm")
        while node := await asyncio.to_thread(parent.receive, Node):
            for add in on_join:
                add(node)

    async with _sender(job, on_join) as send:
        await asyncio.gather(*(fill() for _ in range(FILLERS)))
        gc.freeze()  # A full collection of the imported modules' objects would stall the generator.
        return await offer(send, until_input_closes())


def _generate(job: Job, parent: Parent) -> None:
    parent.send(uvloop.run(_work(job, parent)))
