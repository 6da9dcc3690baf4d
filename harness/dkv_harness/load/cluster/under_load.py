"""One Locust process's view of the cluster under test."""

from __future__ import annotations

import atexit
import os
import random
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from http.client import HTTPException
from itertools import chain, count
from typing import Any

import gevent
from locust.runners import LocalRunner, WorkerRunner

from dkv.client import Client, DkvError
from dkv.client.kernel.nodes import Nodes
from dkv.client.requests import routes
from dkv.notation import counted
from dkv_harness.cluster import crashes
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import prepare_network
from dkv_harness.load.clients import asyncio_loop, records, targets
from dkv_harness.load.clients.health import Health
from dkv_harness.load.clients.targets import ASK_S, OPEN, NoCluster, NoneNamed, Target
from dkv_harness.load.cluster import conditions
from dkv_harness.load.cluster.foreign import Foreign
from dkv_harness.load.cluster.temporary import Temporary
from dkv_harness.load.measurements.calls import speaks_http
from dkv_harness.load.measurements.timeline import Condition, Poll, Usage
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import choices
from dkv_harness.supervised.adapted import exits_of

FOLLOW_S = 1.0
"""The interval at which the cluster is asked for its members."""
FILL_S = 30.0
"""The timeout for preloading one batch of records, with retries. It allows for an election and a slow disk."""
FOREIGN_WRITERS = 16


class UnderLoad:
    """Finds or starts the cluster, tracks its members, preloads its keys and polls it.

    After the first call of ``aim``, ``nodes`` is set if the system is dkv, and ``foreign`` is set if it is another.
    """

    def __init__(self, environment: Any, options: Any) -> None:
        self._environment, self._options = environment, options
        self.access = OPEN
        self.foreign: Foreign | None = None
        self.nodes: Nodes
        self.health = Health(lambda: self.nodes)
        self._host: str | None = None
        """Locust's ``host`` as ``aim`` has left it."""
        self._given_host = getattr(options, "host", None)
        self._own_urls: dict[str, str] = {}
        """For each node that the command line has led to: its URL, and the host (or "") by which it was found."""
        self.description: Any = None
        """The cluster, as a worker's ``follow_master`` takes it."""
        self._for_application = False
        self._classes = {*environment.user_classes, *(environment.available_user_classes or {}).values()}
        self._with_host = {user for user in self._classes if user.host and not choices.is_ours(user)}
        """The ordinary user classes that name their own host."""
        self._known_pids: set[int] = set()
        self._names: dict[str, str] = {}
        self._target: Target | None = None
        self._temporary: Temporary | None = None

    @property
    def has_nodes(self) -> bool:
        """Whether ``aim`` has found the cluster for Locust's current ``host``."""
        return self._host == (self._environment.host or "")

    @property
    def addresses(self) -> tuple[str, ...]:
        """The nodes' addresses, as they are known now. An application may be tested without any."""
        if self.foreign:
            return tuple(node.address for node in self.foreign.nodes)
        return self.nodes.known if self._target and self._target.addresses else ()

    @property
    def url(self) -> str:
        """The first node's URL."""
        return f"{self.access.scheme}://{self.addresses[0]}"

    def aim(self, events: Sequence[Event], *, may_start: bool = True) -> str | None:
        """Find or start the cluster. Return a message that describes it, or None if there is nothing new to say.

        Raises NoCluster.
        """
        environment, options = self._environment, self._options
        users, host = environment.user_classes, environment.host or ""
        is_ordinary = not any(map(choices.is_ours, users))
        has_own_hosts = not self._with_host.isdisjoint(users)
        if self.has_nodes and (self.addresses or not events) and (is_ordinary or not self._for_application):
            return None
        self._for_application = is_ordinary and bool(host or has_own_hosts)
        if options.dkv_system == "dkv":
            source = self._aim_at_dkv(host, may_start)
        else:
            source = self._aim_at_foreign("" if self._for_application else host, events)
        if not self._for_application:  # Locust gives its host to every class, so one's own stays only if it has none.
            environment.host = None if has_own_hosts else self.description if self.foreign else self.url
        self._give_hosts()
        if not self.addresses:
            return "dkv: no cluster runs or is named, so only the application's requests are judged"
        nodes, verb = counted(len(self.addresses), "node"), "watching" if self._for_application else "loading"
        return f"{options.dkv_system}: {verb} {nodes} of {source}: {', '.join(self.addresses)}"

    def follow_master(self, description: Any) -> None:
        """At a worker: use the cluster that the master has found. Raises NoCluster."""
        self._host, options = None, self._options
        if not description:  # A script's master may have no ``Run``.
            self.aim((), may_start=False)
        elif options.dkv_system == "dkv":
            self._adopt(targets.of_master(description, options.dkv_run_dir, os.environ))
        else:
            self._aim_at_foreign(description, ())
        self._give_hosts()

    def _give_hosts(self) -> None:
        self._host = self._environment.host or ""
        for user in self._classes - self._with_host:
            user.host = self._host or (self.url if self.addresses else None)

    def _aim_at_dkv(self, host: str, may_start: bool) -> str:
        options = self._options
        try:
            target = self._find("" if self._for_application else host)
        except NoneNamed:
            # An application would not know a temporary cluster, so it gets one only on request.
            is_wanted = not self._for_application and (options.dkv_events or (may_start and _is_at_terminal()))
            if options.dkv_nodes or is_wanted:
                target = self._started()
            elif (self._for_application or self._needs_no_host()) and not options.dkv_events:
                target, self._for_application = targets.NO_NODES, True
            else:
                raise
        self._adopt(target)
        is_temporary = self._temporary is not None and target is self._temporary.target
        self.description = target.for_workers(is_temporary=is_temporary)
        unused = " (--dkv-nodes starts none beside it)" if options.dkv_nodes and not is_temporary else ""
        return target.source + unused

    def _needs_no_host(self) -> bool:
        """Whether all users bring their own clients. At a terminal they get a temporary cluster all the same."""
        users = self._environment.user_classes
        return not any(choices.is_ours(user) or speaks_http(user) for user in users) and not _is_at_terminal()

    def _find(self, host: str) -> Target:
        """Find the cluster of ``host``. Anybody may have typed a host into a page without a login."""
        options, page = self._options, self._environment.web_ui
        if host and page and getattr(options, "host", None) != self._given_host and not page.web_login:
            if host not in self._own_urls:
                return targets.typed_target(host, options.dkv_run_dir, os.environ)
            host = self._own_urls[host]
        target = targets.find_target(host, options.dkv_run_dir, os.environ)
        self._own_urls |= {f"{target.access.scheme}://{address}": host for address in target.addresses}
        return target

    def _started(self) -> Target:
        if self._temporary is None:
            self._temporary = Temporary(self._options.dkv_nodes or flags.NODES)
            atexit.register(self.stop)
        return self._temporary.target

    def _adopt(self, target: Target) -> None:
        self._target, self.access = target, target.access
        if target.addresses:
            self.nodes = Nodes(target.addresses, random.Random())

    def _aim_at_foreign(self, host: str, events: Sequence[Event]) -> str:
        if isinstance(self._environment.runner, WorkerRunner) and not host:
            raise NoCluster("the master has named no nodes")
        if self.foreign is None:
            is_in_namespace = not host and not self._for_application and self._enter_namespace(events)
            foreign = Foreign(self._options.dkv_system, is_in_namespace=is_in_namespace)
            choices.fit_users(self._environment, foreign.adapter.operations)
            self.foreign = foreign
        self.description = self.foreign.aim(host, self._options.dkv_nodes or flags.NODES, events)
        return f"a temporary cluster in {started.path}" if (started := self.foreign.run_dir) else "--host"

    def _enter_namespace(self, events: Sequence[Event]) -> bool:
        """Re-execute Locust in its own network namespace if ``events`` cut or slow links. Return whether it is in one.

        This is skipped with a web UI or workers, which could not reach the namespace, and under a script that runs
        Locust, which must not run twice.
        """
        is_alone = isinstance(self._environment.runner, LocalRunner) and self._environment.web_ui is None
        is_command = hasattr(self._options, "locustfile")
        return is_alone and is_command and prepare_network(events, [sys.executable, *sys.orig_argv[1:]])

    def stop(self, **_: Any) -> None:
        """Stop any cluster that this object started."""
        if self.foreign is not None:
            self.foreign.stop()
        if self._temporary is not None:
            self._temporary.stop()

    def owned(self) -> RunDir:
        """Return the cluster's run directory, which events need. Raises NoCluster if the testbed does not run it."""
        if self.run_dir is None:
            raise NoCluster(
                "--dkv-events: the testbed does not run the nodes of --host or DKV_NODES, so it cannot break them. "
                "Name a cluster of `dkv-harness up` by --dkv-run-dir, or none for a temporary one"
            )
        return self.run_dir

    def crashes(self, since_s: float) -> list[crashes.Crash]:
        """Return the exits since ``since_s`` that nobody asked for. A node of dkv that has left exits with 0."""
        exits = exits_of(self.foreign.adapter) if self.foreign else crashes.Exits(usual=frozenset({0}))
        with suppress(FileNotFoundError):
            if self.run_dir is not None:
                return crashes.since(self.run_dir.supervisor_log.read_text(errors="replace"), since_s, exits)
        return []

    def names(self) -> dict[str, str]:
        """Map every address that a testbed node has had to that node's name. Empty if the testbed runs no nodes."""
        with suppress(HarnessError):
            if (run_dir := self.run_dir) and (roster := run_dir.load()):
                self._names |= {node.rest: node.name for node in roster.nodes}
        return self._names

    def renew_routes(self) -> None:
        """Fetch the table of slots again if replies have shown that it is stale. This does not count in the results."""
        if source := self.nodes.routes.take_source(time.monotonic()):
            with suppress(OSError, HTTPException):  # Until the next attempt, redirects lead to the right nodes.
                self.nodes.routes.adopt(self.access.read(source, routes.PATH, ASK_S), self.nodes.known)

    def follow_health(self) -> None:
        """Run until killed, and keep users away from nodes that are silent or not ready."""
        if self.foreign is not None:
            self.foreign.follow_health()
        elif self.addresses:
            self.health.watch(self.access)

    def follow_members(self) -> None:
        """Run until killed, adding nodes that join to ``nodes`` and removing those that have left."""
        if self._target is None or not self._target.follows:
            return
        for turn in count():
            gevent.sleep(FOLLOW_S)
            old = self.nodes
            asked = old.leader or old.known[turn % len(old)]
            try:
                members = list(targets.advertised(self.access.get(asked, "/nodes", ASK_S), old.known).values())
            except (OSError, HTTPException):
                continue
            if asked in members and set(members) != set(old.known):
                self.nodes = Nodes(members, random.Random())
                self.nodes.leader = old.leader if old.leader in members else None
                self.health.renew()

    def fill(self, value: str) -> None:
        """Write each record once, as YCSB does before it measures. Raises NoCluster."""
        batches = records.batches(self._options.dkv_keys, value)
        if self.foreign is not None:
            commands = chain.from_iterable(batches)
            writers = [gevent.spawn(_fill_foreign, self.foreign, commands) for _ in range(FOREIGN_WRITERS)]
            trouble = next(filter(None, (writer.get() for writer in gevent.joinall(writers))), None)
        else:
            trouble = self._fill(batches)
        if trouble:
            raise NoCluster(f"the records could not be written before the test: {trouble}")

    def _fill(self, batches: Iterator[list[dict[str, Any]]]) -> str | None:
        try:
            with Client(
                self.nodes.known, FILL_S, idempotent=False, token=self.access.token, ca=self.access.tls
            ) as client:
                answers = chain.from_iterable(map(client.batch, batches))
                return next((str(answer) for answer in answers if isinstance(answer, DkvError)), None)
        except DkvError as error:
            return str(error)

    def poll(self) -> Poll:
        """Poll the cluster for its leader and its faults."""
        if self.foreign is not None:
            return self.foreign.conditions()
        self.names()
        if own := self.run_dir:
            return conditions.of_testbed(own, self._known_pids)
        return conditions.of_nodes(self.addresses, self.access) if self.addresses else Poll(())

    def harmed(self) -> list[Condition]:
        """Return the paused, stopping or dead processes of a testbed cluster. Unlike ``poll``, it waits for no node."""
        return conditions.of_processes(own) if (own := self.run_dir) else []

    def usage(self) -> dict[str, Usage]:
        """Return the CPU time and memory of each node for which they can be read."""
        if own := self.run_dir:
            return conditions.used_by_processes(own)
        return {} if self.foreign or not self.addresses else conditions.used_by_metrics(self.addresses, self.access)

    def version(self) -> str:
        """Return the dkv version of the first node that answers, or ""."""
        for address in () if self.foreign else self.addresses:
            with suppress(OSError, HTTPException, KeyError):
                status = self.access.get(address, "/status", conditions.STATUS_S)
                return f"dkv {status['version']} ({status.get('form', 'plain')})"
        return ""

    @property
    def run_dir(self) -> RunDir | None:
        """The run directory, if the testbed runs the cluster."""
        return self.foreign.run_dir if self.foreign else self._target.run_dir if self._target else None


def _fill_foreign(foreign: Foreign, commands: Iterator[dict[str, Any]]) -> str | None:
    client = foreign.client(random.Random(), FILL_S)
    try:
        return next(filter(None, (foreign.do(client, command) for command in commands)), None)
    finally:
        asyncio_loop.wait(client.close())


def _is_at_terminal() -> bool:
    """Return whether a person started this process. Some CI services provide a terminal, but all set ``CI``."""
    return sys.stdin is not None and sys.stdin.isatty() and not os.environ.get("CI")
