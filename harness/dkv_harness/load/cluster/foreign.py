"""Runs the load test against a system other than dkv, such as etcd, through that system's adapter."""

from __future__ import annotations

import random
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from gevent import sleep

from dkv_harness.clients.adapted_client import AdaptedClient, status_of
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import uses_fuse
from dkv_harness.load.clients.asyncio_loop import wait
from dkv_harness.load.clients.health import CHECK_S
from dkv_harness.load.clients.targets import NoCluster
from dkv_harness.load.cluster.event_process import EventProcess, Setup
from dkv_harness.load.measurements.timeline import LEADS, SILENT, Condition, Poll
from dkv_harness.system import NotApplied, Unknown
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node, Role, Status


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
        self.process: EventProcess | None = None
        """The process that runs the nodes, if they were started for this test."""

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
        return RunDir(Path(self.process.setup.path)) if self.process and self.nodes == self.process.nodes else None

    @property
    def means(self) -> tuple[bool, bool]:
        """Whether the nodes run in kernel network namespaces, and whether their data are on FUSE disks."""
        return (self.process.setup.has_kernel, self.process.setup.has_fuse) if self.process else (False, False)

    def stop(self, **_: Any) -> None:
        """End the nodes that were started here, and delete their data."""
        process, self.process = self.process, None
        if process is not None:
            process.close()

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
        silent = [Condition.of(address, SILENT) for address, status in statuses.items() if status is None]
        return Poll([*(Condition.of(address, LEADS) for address in leaders), *silent])

    def _statuses(self) -> dict[str, Status | None]:
        return {node.address: wait(status_of(self.adapter, node, self.nodes)) for node in self.nodes}

    def _started(self, count: int, events: Sequence[Event]) -> tuple[Node, ...]:
        if self.process is None:
            path = tempfile.mkdtemp(prefix="dkv-")
            setup = Setup(path, self._name, count, self._is_in_namespace, uses_fuse(events), sys.path)
            try:
                self.process = EventProcess(setup)
            except HarnessError as error:
                raise NoCluster(str(error)) from error
        return self.process.nodes
