"""A closed-loop load generator that works through any system's adapter. ``AdaptedNodes`` runs it in a process."""

import asyncio
import gc
import itertools
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from dkv_harness.bench import generator_process
from dkv_harness.bench.contenders import Unmeasurable
from dkv_harness.bench.generator_process import LoadResult, cpu_s
from dkv_harness.bench.traffic import Traffic
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.generators.dialects import Pairs, Request
from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node
from dkv_harness.systems.clients.adapted_client import AdaptedClient, answer_of
from dkv_harness.systems.supervised.adapted import PROBE_KEY

NAME = "its adapter's connections, in Python"
TIMEOUT_S = 10.0
"""An operation that takes longer counts as failed."""


class AdapterDialect:
    """A ``dialects.Dialect`` for adapters: a request's path is the key, and its body is the value."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request(key, value.encode(), method="write")

    def get(self, key: str, level: str) -> Request:
        return Request(key, b"", method="read")

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        raise Unmeasurable("adapters do not support batches")


class Job(msgspec.Struct, frozen=True):
    """The input of the generator's process.

    ``targets`` has the node of each connection. If ``once`` is true, the load ends after one pass through the traffic.
    """

    system: str
    nodes: Sequence[Node]
    targets: Sequence[Node]
    traffic: Traffic
    duration_s: float
    once: bool


async def load(
    system: str, nodes: Sequence[Node], targets: Sequence[Node], traffic: Traffic, duration_s: float, *, once: bool
) -> LoadResult:
    """Run the closed loop in a process of its own. Raises HarnessError."""
    return await generator_process.run(_generate, Job(system, nodes, targets, traffic, duration_s, once), duration_s)


async def _work(job: Job) -> LoadResult:
    gc.enable()  # An adapter's client may leave reference cycles behind.
    adapter = registry.find(job.system)()
    clients = [AdaptedClient(adapter, job.nodes, [target], TIMEOUT_S) for target in job.targets]
    # This opens the connections before the clock starts.
    await asyncio.gather(*(answer_of(client.read(PROBE_KEY), TIMEOUT_S) for client in clients))
    order = iter(job.traffic.order) if job.once else itertools.cycle(job.traffic.order)
    latencies_us = Counter[int]()
    failed = 0
    cpu_before_s = cpu_s()
    began_s = time.monotonic()

    async def loop(client: AdaptedClient) -> None:
        nonlocal failed
        for index in order:
            request = job.traffic.requests[index]
            sent_s = time.monotonic()
            if sent_s - began_s >= job.duration_s:
                break
            try:
                if request.method == "read":
                    await client.read(request.path)
                else:
                    await client.write(request.path, request.body.decode())
                latencies_us[int((time.monotonic() - sent_s) * 1e6)] += 1
            except NotApplied, Unknown:
                failed += 1
        await client.close()

    await asyncio.gather(*map(loop, clients))
    return LoadResult(
        duration_s=time.monotonic() - began_s,
        completed=latencies_us.total(),
        failed=failed,
        cpu_s=cpu_s() - cpu_before_s,
        latencies=latencies_us,
    )


def _generate(job: Job, parent: Parent) -> None:
    generator_process.report(_work(job), parent)
