"""Runs the load test against a system other than dkv, such as etcd, through that system's adapter."""

from __future__ import annotations

import random
import re
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from gevent import sleep

from dkv_harness.cluster.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_operators import SystemOperator, uses_fuse
from dkv_harness.experiment.target import adapted_target
from dkv_harness.load.asyncio_loop import wait
from dkv_harness.load.health import CHECK_S
from dkv_harness.load.targets import NoCluster
from dkv_harness.load.timeline import Condition, Poll
from dkv_harness.system import NotApplied, Unknown
from dkv_harness.systems import registry
from dkv_harness.systems.adapted import AdaptedSystem
from dkv_harness.systems.adapted_client import AdaptedClient, status_of
from dkv_harness.systems.adapter import Node, Role, Status
from dkv_harness.systems.network_kernel import KernelNetwork


def nodes_of(host: str) -> tuple[Node, ...]:
    """Parse ``HOST:PORT[:PEER_PORT[:SPARE_PORT]],…``. Raises NoCluster."""
    nodes = []
    for number, part in enumerate(host.split(","), 1):
        found = re.fullmatch(r"(?:http://)?([\w.-]+):(\d{1,5})(?::(\d{1,5}))?(?::(\d{1,5}))?/?", part.strip())
        ports = [int(port or 0) for port in found.groups()[1:]] if found else []
        if found is None or max(ports) > 65_535:
            raise NoCluster(f"--host: {part!r} is neither HOST:PORT nor HOST:PORT:PEER_PORT")
        nodes.append(Node(number, found[1], ports[0], ports[1], ports[2]))
    return tuple(nodes)


class Foreign:
    """The adapter and the nodes of another system. Raises NoCluster if there is no such system."""

    def __init__(self, system: str, *, is_in_namespace: bool = False) -> None:
        """``is_in_namespace`` says that this process is in its own network namespace, so each node can get one too."""
        try:
            self.adapter = registry.find(system)()
        except HarnessError as error:
            raise NoCluster(f"--dkv-system: {error}") from error
        self.nodes: tuple[Node, ...] = ()
        self._name, self._is_in_namespace = system, is_in_namespace
        self._avoided: set[str] = set()
        self._targets = WeakKeyDictionary[AdaptedClient, tuple[list[Node], list[Node]]]()
        """For each client: all nodes in its own random order, and those that it uses now (updated in place)."""
        self._own: AdaptedSystem | None = None
        self._kernel: KernelNetwork | None = None

    def aim(self, host: str | None, count: int, events: Sequence[Event] = ()) -> str:
        """Use the nodes that ``host`` lists, or else start ``count`` nodes. Return a ``host`` string for the workers.

        Started nodes get the FUSE disks and the kernel network that ``events`` need, where available. Raises NoCluster.
        """
        self.nodes = nodes_of(host) if host else self._started(count, events)
        if not any(self._statuses().values()):
            raise NoCluster(f"no node of {self._name} answers at {', '.join(node.address for node in self.nodes)}")
        return ",".join(f"{node.address}:{node.peer_port}:{node.spare_port}" for node in self.nodes)

    @property
    def run_dir(self) -> RunDir | None:
        """The nodes' run directory, or None unless this object started them."""
        return self._own.run_dir if self._own is not None and self.nodes == self._own.layout else None

    @property
    def means(self) -> tuple[bool, bool]:
        """Whether the nodes run in kernel network namespaces, and whether their data are on FUSE disks."""
        return self._kernel is not None, self._own is not None and self._own.fuse

    def operator(self) -> SystemOperator:
        """Return the object that applies events, such as kills, to the nodes that were started here."""
        assert self._own is not None, "events were accepted for nodes that this process did not start"
        return SystemOperator(adapted_target(self._own, self._kernel), wait)

    def stop(self, **_: Any) -> None:
        """End the nodes that were started here, and delete their data."""
        if self._own is not None:
            wait(self._own.stop())
            shutil.rmtree(self._own.run_dir.path, ignore_errors=True)
            self._own = None
        if self._kernel is not None:
            self._kernel.close()
            self._kernel = None

    def client(self, rng: random.Random, timeout_s: float) -> AdaptedClient:
        """Create a client for one Locust user."""
        order, targets = rng.sample(self.nodes, len(self.nodes)), list[Node]()
        client = AdaptedClient(self.adapter, self.nodes, targets, timeout_s)
        self._targets[client] = order, targets
        self._narrow(order, targets)
        return client

    def follow_health(self) -> None:
        """Run until killed, restricting the clients to nodes that answer and are not candidates, if there are any."""
        while True:
            statuses = self._statuses()
            self._avoided = {
                address for address, status in statuses.items() if not status or status.role == Role.CANDIDATE
            }
            if len(self._avoided) == len(statuses):
                self._avoided = {address for address, status in statuses.items() if not status}
            for order, targets in list(self._targets.values()):
                self._narrow(order, targets)
            sleep(CHECK_S)

    def _narrow(self, order: list[Node], targets: list[Node]) -> None:
        targets[:] = [node for node in order if node.address not in self._avoided] or order

    def do(
        self, client: AdaptedClient, command: dict[str, Any], on_empty: Callable[[], None] = lambda: None
    ) -> str | None:
        """Run a get, set or delete. Return its error code, or None. A get that finds no value calls ``on_empty``."""
        try:
            if command["cmd"] == "get":
                if wait(client.read(command["key"])).value is None:
                    on_empty()
            elif command["cmd"] == "set":
                wait(client.write(command["key"], command["val"]))
            else:
                wait(client.delete(command["key"]))
        except NotApplied as error:
            return error.code
        except Unknown:
            return "UNKNOWN_OUTCOME"
        return None

    def conditions(self) -> Poll:
        """Poll the nodes for the chart: which one leads, and which do not answer."""
        statuses = self._statuses()
        # Use the testbed's node names, and omit silent nodes: the testbed reports those with the cause.
        if self.run_dir:
            statuses = {node.name: statuses[node.address] for node in self.nodes if statuses[node.address]}
        leaders = [address for address, status in statuses.items() if status and status.role == Role.LEADER]
        silent = [Condition(f"{address} does not answer") for address, status in statuses.items() if status is None]
        return Poll([*(Condition(f"{address} leads", is_fault=False) for address in leaders), *silent])

    def _statuses(self) -> dict[str, Status | None]:
        return {node.address: wait(status_of(self.adapter, node, self.nodes)) for node in self.nodes}

    def _started(self, count: int, events: Sequence[Event]) -> tuple[Node, ...]:
        if self._own is None:
            try:
                self.adapter.require()
                self._kernel = KernelNetwork() if self._is_in_namespace else None
                run_dir, fuse = RunDir(Path(tempfile.mkdtemp(prefix="dkv-"))), uses_fuse(events)
                own = AdaptedSystem(self._name, self.adapter, run_dir, count, kernel=self._kernel, fuse=fuse)
                wait(own.start())
            except HarnessError as error:
                raise NoCluster(str(error)) from error
            self._own = own
        return self._own.layout
