"""The process that carries out a load test's events, so that a busy load generator cannot delay them.

It reads an ``Order`` from standard input, and writes a ``Report`` after each event. At the next line, or when the input
closes because Locust was killed, it gives the cluster the faults that it had before. It also starts the nodes of a
system other than dkv, because only their starter can break their links and disks.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Literal

import msgspec

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.process import module_command
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.spec import ClusterSpec
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.experiment.event_driver import EventDriver
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import cluster_of
from dkv_harness.experiment.target import adapted_target
from dkv_harness.injectors.network_kernel import KernelNetwork
from dkv_harness.measures.event_costs import EventWindow
from dkv_harness.supervised.adapted import AdaptedSystem
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node

END_S = 60.0
"""The timeout for ending a test. A change of members may be under way, and each silent node delays the healing."""


class Setup(msgspec.Struct):
    """The cluster to act on. Unless ``system`` is dkv, the process starts ``count`` nodes in ``path``."""

    path: str
    system: str = registry.DKV
    count: int = 0
    has_kernel: bool = False
    has_fuse: bool = False
    import_paths: list[str] = []
    """Where Locust finds modules, since a user's adapter may lie beside the locustfile."""


class Order(msgspec.Struct):
    """The events of one test, with the times that ``EventDriver`` takes."""

    events: tuple[Event, ...]
    began_s: float
    window_s: float
    lead_s: float


class Report(msgspec.Struct):
    """A message of the process: it is ``ready`` for an order, event ``number`` is ``done``, or all are ``over``."""

    kind: Literal["ready", "done", "over"]
    windows: list[EventWindow] = []
    number: int = 0
    nodes: tuple[Node, ...] = ()
    error: str = ""


class EventProcess:
    """Starts the process, and waits until it is ready. ``nodes`` are those that it has started. Raises Refused."""

    def __init__(self, setup: Setup) -> None:
        command = [*module_command("dkv_harness.load.cluster.event_process"), msgspec.json.encode(setup).decode()]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        first = next(self.reports())
        self.setup, self.pid, self.nodes = setup, self._process.pid, first.nodes
        if first.error:
            self.close()
            raise Refused(first.error)

    def send(self, order: Order | None) -> None:
        """Begin a test's events, or with None end them."""
        assert self._process.stdin is not None, "the process has no pipe for stdin"
        with suppress(BrokenPipeError):  # ``reports`` tells that the process has ended.
            self._process.stdin.write(msgspec.json.encode(order) + b"\n")
            self._process.stdin.flush()

    def reports(self) -> Iterator[Report]:
        """Yield the reports up to the next ``ready``."""
        assert self._process.stdout is not None, "the process has no pipe for stdout"
        while line := self._process.stdout.readline():
            yield (report := msgspec.json.decode(line, type=Report))
            if report.kind == "ready":
                return
        ended = f"the process of the events ended with code {self._process.wait()}"
        yield Report("ready", error=f"{ended}, and may have left faults: `dkv-harness status` shows them")

    def close(self) -> None:
        """End the process, and the nodes that it has started."""
        try:
            self._process.communicate(timeout=END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()


Send = Callable[[Report], None]


async def _serve(setup: Setup, send: Send) -> None:
    run_dir, nodes = RunDir(Path(setup.path)), tuple[Node, ...]()
    async with AsyncExitStack() as stack:
        if setup.system == registry.DKV:
            cluster = Cluster(run_dir, random.Random(), lambda _: None)
        else:
            stack.callback(shutil.rmtree, run_dir.path, ignore_errors=True)
            kernel = stack.enter_context(closing(KernelNetwork())) if setup.has_kernel else None
            adapter = registry.find(setup.system)()
            spec = ClusterSpec(system=setup.system, nodes=setup.count, fuse=setup.has_fuse)
            system = AdaptedSystem(adapter, run_dir, spec, kernel=kernel)
            stack.push_async_callback(system.stop)
            await system.start()
            cluster, nodes = cluster_of(adapted_target(system, kernel)), system.layout
        send(Report("ready", nodes=nodes))
        while line := await asyncio.to_thread(sys.stdin.readline):
            await _carry_out(msgspec.json.decode(line, type=Order), cluster, send)


async def _carry_out(order: Order, cluster: Cluster, send: Send) -> None:
    def wait_for_end() -> None:
        sys.stdin.readline()
        cluster.cancelled.set()

    def keep_faults_until_end() -> None:
        send(Report("over", driver.windows))
        cluster.cancelled.wait()

    driver: EventDriver = EventDriver(
        order.events,
        cluster,
        lambda number: send(Report("done", driver.windows, number)),
        began_s=order.began_s,
        window_s=order.window_s,
        healed_s=order.window_s,
        lead_s=order.lead_s,
    )
    cluster.cancelled.clear()
    ending, error = asyncio.create_task(asyncio.to_thread(wait_for_end)), "a defect of the testbed; see its traceback"
    try:
        await driver.run(keep_faults_until_end)
        error = ""
    except HarnessError as refusal:
        error = str(refusal)
    finally:
        send(Report("ready", driver.windows, error=error))
    await ending


def main() -> None:
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    sys.path += setup.import_paths
    reports = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # An adapter may print.

    def send(report: Report) -> None:
        with suppress(BrokenPipeError):  # Locust was killed.
            reports.write(msgspec.json.encode(report) + b"\n")
            reports.flush()

    try:
        asyncio.run(_serve(setup, send))
    except HarnessError as error:
        send(Report("ready", error=str(error)))


if __name__ == "__main__":
    main()
