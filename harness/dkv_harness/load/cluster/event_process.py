"""A child process that runs a load test's scheduled events, so that a busy load generator cannot delay them.

An event is a testbed command such as ``kill leader``. The process receives the events in an ``Order``, and sends a
``Report`` after each one. The next message after the order ends the test, and the process then restores the faults that
the cluster had before. It does the same if its input closes because Locust was killed.

For a system other than dkv, this process also starts the nodes. Only the process that started them can inject faults
into their links and disks.
"""

import asyncio
import random
import shutil
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Literal

import msgspec

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.child_process import ChildLost, ChildProcess, Parent
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.experiment.event_driver import EventDriver
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import cluster_of
from dkv_harness.experiment.target import adapted_target
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.results.event_result import EventWindow
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node
from dkv_harness.systems.supervised.adapted import AdaptedSystem

START_S = 180.0
"""The timeout for the process that runs a load test's events to become ready.

It is long because that process may first have to mount the disks of a system other than dkv and start its nodes, which
can take 90 s.
"""
END_S = 60.0
"""The timeout for the event process to end a test.

It is long because a membership change may be under way, and each unresponsive node delays the healing.
"""
PROGRESS_S = 20.0
"""The interval at which the event process reports its measurement windows while a command is still running.

Locust keeps the data of individual requests only for a limited time. If a long command were reported only at its end,
the first requests of its window would already be gone.
"""


class Setup(msgspec.Struct):
    """Tells the process that runs a load test's events which cluster to act on.

    ``path`` is the run directory. If ``system`` is not dkv, the process starts a cluster of ``count`` nodes there
    itself.
    """

    path: str
    system: str = registry.DKV
    count: int = 0
    has_kernel: bool = False
    has_fuse: bool = False
    import_paths: list[str] = []
    """The module search path of the Locust process. It is passed on because a user's adapter may be next to the
    locustfile.
    """


class Order(msgspec.Struct):
    """The message that tells the event process to run one test's events.

    Its timing fields are passed on to ``EventDriver``, which documents them.
    """

    events: tuple[Event, ...]
    began_s: float
    window_s: float
    lead_s: float
    clock_origin_s: float


class Report(msgspec.Struct):
    """A message from the process that runs a load test's events.

    ``kind`` is "ready" if the process can take an ``Order``, "done" if the event ``number`` has finished, and "over" if
    all events have. A message of the kind "progress" carries only the measurement windows so far.
    """

    kind: Literal["ready", "progress", "done", "over"]
    windows: list[EventWindow] = []
    number: int = 0
    nodes: tuple[Node, ...] = ()
    error: str = ""


class EventProcess:
    """The handle on the child process that runs a load test's events.

    The constructor starts the process and waits until it is ready, or raises Refused. ``nodes`` are the nodes that the
    process has started.
    """

    def __init__(self, setup: Setup) -> None:
        self._child = ChildProcess("the process of the events", _work, setup, start_s=START_S, grace_s=END_S)
        try:
            self.setup = setup
            self.pid = self._child.pid
            self.nodes = self._child.receive(Report).nodes
        except BaseException as error:
            self.close()
            if isinstance(error, ChildLost):
                raise Refused(str(error)) from error
            raise

    def send(self, order: Order | None) -> None:
        """Send the process an ``Order`` to begin a test's events, or None to end them."""
        self._child.send(order)

    def reports(self) -> Iterator[Report]:
        """Yield the event process's reports, up to and including the one that says that it is ready for the
        next test.
        """
        while True:
            try:
                report = self._child.receive(Report)
            except HarnessError as error:
                report = Report("ready", error=f"{error}, and may have left faults: `dkv-harness status` shows them")
            yield report
            if report.kind == "ready":
                return

    def close(self) -> None:
        """End the process, and the nodes that it has started."""
        self._child.end(END_S)


async def _serve(setup: Setup, parent: Parent) -> None:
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
            cluster = cluster_of(adapted_target(system, kernel))
            nodes = system.layout
        parent.send(Report("ready", nodes=nodes))
        while order := await asyncio.to_thread(parent.receive, Order):
            await _run_order(order, cluster, parent)


async def _run_order(order: Order, cluster: Cluster, parent: Parent) -> None:
    def wait_for_end() -> None:
        parent.receive(object)
        cluster.cancelled.set()

    def keep_faults_until_end() -> None:
        parent.send(Report("over", driver.windows))
        cluster.cancelled.wait()

    async def report_progress() -> None:
        while True:
            await asyncio.sleep(PROGRESS_S)
            parent.send(Report("progress", driver.windows))

    CLOCK.pin(order.clock_origin_s)
    driver: EventDriver = EventDriver(
        order.events,
        cluster,
        lambda number: parent.send(Report("done", driver.windows, number)),
        began_s=order.began_s,
        window_s=order.window_s,
        healed_s=order.window_s,
        lead_s=order.lead_s,
    )
    cluster.cancelled.clear()
    ending = asyncio.create_task(asyncio.to_thread(wait_for_end))
    reporting = asyncio.create_task(report_progress())
    error = "a bug in the testbed; see its traceback"
    try:
        await driver.run(keep_faults_until_end)
        error = ""
    except HarnessError as refusal:
        error = str(refusal)
    finally:
        reporting.cancel()
        parent.send(Report("ready", driver.windows, error=error))
    await ending


def _work(setup: Setup, parent: Parent) -> None:
    sys.path += setup.import_paths
    asyncio.run(_serve(setup, parent))
