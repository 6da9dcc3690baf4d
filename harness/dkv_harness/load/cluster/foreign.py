"""Runs the load test against a system other than dkv, such as etcd, through that system's adapter."""

import random
import re
import sys
import tempfile
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import gevent
from locust.env import Environment
from locust.runners import LocalRunner, WorkerRunner

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.crashes import Exits
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import prepare_network, uses_fuse
from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.load.clients.asyncio_loop import wait
from dkv_harness.load.clients.health import CHECK_S
from dkv_harness.load.clients.targets import NoCluster
from dkv_harness.load.cluster.conditions import headline_of, leaders_of
from dkv_harness.load.cluster.event_process import EventProcess, Setup
from dkv_harness.load.cluster.under_load import FILL_S, Batches, UnderLoad
from dkv_harness.load.counters.timeline import LEADS, SILENT, Condition, Poll
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import choices
from dkv_harness.survey.survey import Member, State, Survey
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter, Node, Role
from dkv_harness.systems.clients.adapted_client import STATUS_S, AdaptedClient, answer_of, survey_adapted
from dkv_harness.systems.supervised.adapted import exits_of

WRITERS = 16
"""The number of clients that preload the records concurrently. It makes up for adapters having no batch writes."""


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


class Foreign(UnderLoad):
    """A cluster under load that runs a system other than dkv, which is accessed through that system's adapter."""

    def __init__(self, environment: Environment, options: Namespace) -> None:
        super().__init__(environment, options)
        self.nodes: tuple[Node, ...] = ()
        self._avoided: set[str] = set()
        self._targets = WeakKeyDictionary[AdaptedClient, tuple[list[Node], list[Node]]]()
        """For each client, two lists of nodes: all nodes in the client's own random order, and the nodes that it uses
        now.

        The client shares the second list, so that list is updated in place.
        """
        self._process: EventProcess | None = None
        """The process that runs the nodes, if they were started for this test."""

    @cached_property
    def adapter(self) -> Adapter:
        """The system's adapter. Raises NoCluster if there is no such system."""
        try:
            return registry.find(self._options.dkv_system)()
        except HarnessError as error:
            raise NoCluster(f"--dkv-system: {error}") from error

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(node.address for node in self.nodes)

    @property
    def run_dir(self) -> RunDir | None:
        return RunDir(Path(self._process.setup.path)) if self._process and self.nodes == self._process.nodes else None

    def _find(self, host: str, events: Sequence[Event], may_start: bool) -> str:
        choices.fit_users(self._environment, self._options.dkv_system, self.adapter.operations)
        self.nodes = nodes_of(host) if host else self._started(events)
        if not self._survey().statuses:
            raise NoCluster(f"no node of {self._options.dkv_system} answers at {', '.join(self.addresses)}")
        self.description = self._as_host()
        return f"a temporary cluster in {started.path}" if (started := self.run_dir) else "--host"

    def _started(self, events: Sequence[Event]) -> tuple[Node, ...]:
        """Start the nodes once, with the FUSE disks and the kernel network that ``events`` need, where available."""
        if isinstance(self._environment.runner, WorkerRunner):
            raise NoCluster("the Locust master sent no node addresses")
        if self._process is None:
            has_kernel = not self._for_application and self._enter_namespace(events)
            system = self._options.dkv_system
            count = self._options.dkv_nodes or flags.NODES
            setup = Setup(tempfile.mkdtemp(prefix="dkv-"), system, count, has_kernel, uses_fuse(events), sys.path)
            try:
                self._process = EventProcess(setup)
            except HarnessError as error:
                raise NoCluster(str(error)) from error
        return self._process.nodes

    def _enter_namespace(self, events: Sequence[Event]) -> bool:
        """Re-execute Locust in its own network namespace if ``events`` cut or slow links. Return whether it is in one.

        This is skipped with a web UI or workers, which could not reach the namespace, and under a script that runs
        Locust, which must not run twice.
        """
        is_alone = isinstance(self._environment.runner, LocalRunner) and self._environment.web_ui is None
        is_command = hasattr(self._options, "locustfile")
        return is_alone and is_command and prepare_network(events, [sys.executable, *sys.orig_argv[1:]])

    def _use_described(self, description: Any) -> None:
        self._find(description, (), may_start=False)

    def _as_host(self) -> str:
        return ",".join(f"{node.address}:{node.peer_port}:{node.spare_port}" for node in self.nodes)

    def stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.close()

    def client(self, rng: random.Random, timeout_s: float) -> AdaptedClient:
        """Create a client for one Locust user."""
        order = rng.sample(self.nodes, len(self.nodes))
        targets = list[Node]()
        client = AdaptedClient(self.adapter, self.nodes, targets, timeout_s)
        self._targets[client] = order, targets
        self._narrow(order, targets)
        return client

    def _learn_nodes(self) -> None:
        """Query the nodes, and restrict the clients to those that answer and are not Raft candidates.

        If no node qualifies, candidates are used too.
        """
        members = self._survey().members
        silent = {member.rest for member in members if member.status is None}
        electing = {member.rest for member in members if member.status and member.status.role == Role.CANDIDATE}
        self._avoided = silent if len(silent | electing) == len(self.nodes) else silent | electing
        for order, targets in list(self._targets.values()):
            self._narrow(order, targets)

    def _is_avoided(self, address: str) -> bool:
        return address in self._avoided

    def follow_health(self) -> None:
        while True:
            gevent.sleep(CHECK_S)
            self._learn_nodes()

    def follow_members(self) -> None:
        """Do nothing, because an adapter cannot report changes of the cluster's members."""

    def _narrow(self, order: list[Node], targets: list[Node]) -> None:
        targets[:] = [node for node in order if node.address not in self._avoided] or order

    def do(
        self, client: AdaptedClient, command: dict[str, Any], on_read: Callable[[Any], None] = lambda _: None
    ) -> str | None:
        """Run a get, set or delete. Return its error code, or None if it succeeded.

        A get passes its value to ``on_read``, or None if it has found none.
        """
        try:
            if command["cmd"] == "get":
                on_read(wait(client.read(command["key"])).value)
            elif command["cmd"] == "set":
                wait(client.write(command["key"], command["val"]))
            else:
                wait(client.delete(command["key"]))
        except NotApplied as error:
            return error.code
        except Unknown:
            return "UNKNOWN_OUTCOME"
        return None

    def _write(self, batches: Batches) -> str | None:
        commands = chain.from_iterable(batches)
        writers = [gevent.spawn(self._write_each, commands) for _ in range(WRITERS)]
        return next(filter(None, (writer.get() for writer in gevent.joinall(writers))), None)

    def _write_each(self, commands: Iterator[dict[str, Any]]) -> str | None:
        client = self.client(random.Random(), FILL_S)
        try:
            return next(filter(None, (self.do(client, command) for command in commands)), None)
        finally:
            wait(client.close())

    def event_process(self) -> AbstractContextManager[EventProcess]:
        """Return a context manager for the process that runs the test's events.

        That process has also started the nodes, so it keeps running after the ``with`` block ends.
        """
        assert self._process is not None, "events need nodes that were started here"
        return nullcontext(self._process)

    @property
    def layout(self) -> tuple[Node, ...]:
        return self.nodes

    @property
    def means(self) -> tuple[bool, bool]:
        return (self._process.setup.has_kernel, self._process.setup.has_fuse) if self._process else super().means

    def poll(self) -> Poll:
        """Poll the nodes for the chart: which one leads, and which do not answer."""
        survey = self._survey()
        by_address = tuple(replace(member, name=member.rest) for member in survey.members)
        headline = headline_of(survey if self.run_dir else replace(survey, members=by_address))
        if self.run_dir:  # Use the testbed's names, and omit silent nodes: the testbed reports those with the cause.
            leading = [Condition.of(survey.leader.name, LEADS)] if survey.leader else []
            return Poll(leading, nodes=survey.names, headline=headline, leaders=leaders_of(survey))
        leading = [Condition.of(survey.leader.rest, LEADS)] if survey.leader else []
        silent = [Condition.of(member.rest, SILENT) for member in survey.members if member.status is None]
        return Poll([*leading, *silent], nodes=self.addresses, headline=headline, leaders=leaders_of(survey))

    def watchers(self, address: str) -> int | None:
        node = self.nodes[self.addresses.index(address)]
        return wait(answer_of(self.adapter.watchers(node), STATUS_S))

    def _survey(self) -> Survey:
        members = [Member(node.name, node.address, State.RUNNING) for node in self.nodes]
        return wait(survey_adapted(self.adapter, self.nodes, members))

    def _exits(self) -> Exits:
        return exits_of(self.adapter)
