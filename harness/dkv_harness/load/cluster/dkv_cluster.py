"""Runs the load test against dkv: finds or starts its nodes, and follows their members and their health."""

from __future__ import annotations

import atexit
import math
import os
import random
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing, suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import gevent

from dkv.client import Client, DkvError, Retry
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import LIMITED_ATTEMPTS
from dkv.client.requests import routes
from dkv_harness.cluster.access import services, traffic
from dkv_harness.cluster.access.exchange import KeptConnections, Unanswered
from dkv_harness.cluster.configuration.rundir import RunDir, find
from dkv_harness.cluster.crashes import Exits
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.clients import targets
from dkv_harness.load.clients.health import Health
from dkv_harness.load.clients.member_addresses import advertised
from dkv_harness.load.clients.redirects import Redirects
from dkv_harness.load.clients.targets import ASK_S, NoCluster, NoneNamed, Target
from dkv_harness.load.cluster import conditions, store_contents, usage
from dkv_harness.load.cluster.client_variables import ClientVariables
from dkv_harness.load.cluster.event_process import EventProcess, Setup
from dkv_harness.load.cluster.temporary import Temporary
from dkv_harness.load.cluster.under_load import FILL_S, Batches, UnderLoad
from dkv_harness.load.counters.timeline import Condition, Poll
from dkv_harness.results.causes import Fault

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

FOLLOW_S = 1.0
"""The interval at which the cluster is asked for its members."""


class DkvCluster(UnderLoad):
    """A dkv cluster under load.

    The attribute ``nodes`` is the object that picks the node for each request. It is set once the cluster has been
    found.
    """

    def __init__(self, environment: Environment, options: Namespace) -> None:
        super().__init__(environment, options)
        self.nodes: Nodes
        self.health = Health(lambda: self.nodes)
        self.redirects: Redirects | None = None
        """Translates the addresses in redirects into reachable ones.

        It is None if the cluster was found at its advertised addresses, so that redirects can be followed as they are.
        """
        self._removed: Sequence[str] = ()
        """The testbed's nodes that had been removed from the cluster before the test."""
        self._given_host = getattr(options, "host", None)
        self._own_urls: dict[str, str] = {}
        """Maps the URL of each node found so far to the ``--host`` value through which it was found, or to "" if none.

        If Locust's web UI sends back one of these URLs as the host, the original value is used instead.
        """
        self._poller: conditions.ClusterPoller | None = None
        self._kept = KeptConnections()
        """The persistent connections for status polls. A TLS handshake per poll would slow both Locust and
        the nodes.
        """
        self._target = targets.NO_NODES
        self._node_behind_link: dict[str, str] = {}
        """Maps each address of the testbed's application proxy to the real address of the node behind it.

        It is empty unless the load goes through that proxy.
        """
        self._temporary: Temporary | None = None
        self._variables = ClientVariables(os.environ)

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.nodes.known if self._target.addresses else ()

    @property
    def node_count(self) -> int:
        return len(self._target.members_behind_proxy or self.addresses)

    @property
    def proxy(self) -> str:
        return self.addresses[0] if self._target.members_behind_proxy else ""

    @property
    def polled(self) -> tuple[str, ...]:
        """The addresses to poll, each of which belongs to exactly one node.

        A load balancer's address is not polled, because each reply could come from a different node.
        """
        if len(self._target.members_behind_proxy) <= 1:
            return tuple(map(self._own_address, self.addresses))
        return self._target.members_behind_proxy if self._target.are_members_reachable else ()

    def _own_address(self, address: str) -> str:
        """Return the node's real address, if ``address`` is a port of the testbed's application proxy.

        Any other address is returned unchanged. Status polls use the real address, so that faults in the proxy do not
        affect them.
        """
        return self._node_behind_link.get(address, address)

    @property
    def run_dir(self) -> RunDir | None:
        return self._target.run_dir

    @property
    def run_dir_of_credentials(self) -> RunDir | None:
        return None if self._variables.is_set_by_user(targets.TOKEN_VARIABLE) else self.run_dir

    def _find(self, host: str, events: Sequence[Event], may_start: bool) -> str:
        options = self._options
        self._variables.withdraw()
        try:
            target = self._target_of_setup(host) if self.setup.path else self._target_of(host)
        except NoneNamed:
            # An application would not know a temporary cluster, so it gets one only on request.
            is_wanted = not self._for_application and (options.dkv_events or (may_start and _is_at_terminal()))
            if options.dkv_nodes or is_wanted:
                target = self._started()
            elif (
                self._are_users_ordinary and not options.dkv_events and (self._for_application or not _is_at_terminal())
            ):
                target = targets.NO_NODES
                self._for_application = True
            else:
                raise
        self._adopt(target)
        self.services = _urls_of_services(target.run_dir)
        is_temporary = self._temporary is not None and target is self._temporary.target
        self.links = () if host else self._variables.links(target)
        self.other_cluster = self._variables.warning(target, self.polled)
        shares_credentials = not self._is_typed(self._environment.host)  # A user may send them to its own host.
        self.description = target.for_workers(is_temporary=is_temporary)
        self.description |= {"links": self.links, "shares_credentials": shares_credentials}
        if target.run_dir and not target.is_from_visitor:
            self._variables.provide(target.addresses, target.run_dir if shares_credentials else None)
        unused = " (--dkv-nodes starts none beside it)" if options.dkv_nodes and not is_temporary else ""
        return target.source + unused

    def service_names(self) -> list[str]:
        if self.setup.path or self.has_nodes:
            return self.setup.service_names or [*self.services]
        with suppress(HarnessError):
            return [*_urls_of_services(find(self._options.dkv_run_dir or None))]
        return []

    def _target_of_setup(self, host: str) -> Target:
        """Start the cluster of ``--dkv-setup``, which no host can replace."""
        own = self._temporary.target if self._temporary else targets.NO_NODES
        if host and host.rstrip("/") not in (f"{own.access.scheme}://{address}" for address in own.addresses):
            raise NoCluster(
                "--dkv-setup starts a cluster of its own, so dkv's users cannot have a host: leave out one of the two"
            )
        return self._started()

    def _target_of(self, host: str) -> Target:
        """Find the cluster for ``host``.

        If the host was entered in Locust's web UI, the API token is not sent to it. A UI without a login can be used by
        anybody, who could otherwise obtain the token.
        """
        options = self._options
        if self._is_typed(host):
            return targets.visitors_target(host, options.dkv_run_dir, os.environ)
        if self._is_from_page(host):
            host = self._own_urls[host]
        target = targets.find_target(host, options.dkv_run_dir, os.environ)
        self._own_urls |= {f"{target.access.scheme}://{address}": host for address in target.addresses}
        return target

    def _is_from_page(self, host: str | None) -> bool:
        page = self._environment.web_ui
        return bool(host and page and getattr(self._options, "host", None) != self._given_host and not page.web_login)

    def _is_typed(self, host: str | None) -> bool:
        return self._is_from_page(host) and host not in self._own_urls

    def _started(self) -> Target:
        if self._temporary is None:
            self._temporary = Temporary(self._options.dkv_nodes, self.setup)
            atexit.register(self.stop)
        return self._temporary.target

    def _adopt(self, target: Target) -> None:
        self._kept.close()
        self._kept = KeptConnections()
        self._target = target
        self.access = target.access
        self.is_balanced = target.is_balanced
        self.conditions = target.conditions
        listed = target.addresses if len(target.addresses) > 1 else ()  # A single one may be a load balancer.
        self.redirects = None if target.follows_members else Redirects(listed, target.access)
        if target.addresses:
            self.nodes = Nodes(target.addresses, random.Random())
        self._node_behind_link = {}
        self._learn_links()

    def _learn_links(self) -> None:
        """If the load goes through the testbed's application proxy, look up which node is behind each proxy address."""
        if self._target.uses_links and self.run_dir:
            names_by_link = targets.nodes_by_link(self.run_dir)
            own = {name: address for address, name in self.names().items() if address not in names_by_link}
            self._node_behind_link |= {link: own.get(name, link) for link, name in names_by_link.items()}
            self._names |= names_by_link

    def _use_described(self, description: Any) -> None:
        self._variables.withdraw()
        self._adopt(targets.of_master(description, self._options.dkv_run_dir, os.environ))
        self.links = tuple(description.get("links", ()))
        self.provide_variables(description)

    def provide_variables(self, description: Any) -> None:
        self._variables.withdraw()
        if not isinstance(description, dict):  # The master has no ``Run``, or tests another system.
            return
        run_dir = targets.local_run_dir(description, self._options.dkv_run_dir)
        if run_dir or description["kind"] == "temporary":
            credentials = run_dir if description.get("shares_credentials") else None
            self._variables.provide(description["addresses"], credentials)

    def _as_host(self) -> str:
        return self.url

    def stop(self) -> None:
        self._variables.withdraw()
        self._kept.close()
        self._close_poller()
        if self._temporary is not None:
            self._temporary.stop()

    def _learn_nodes(self) -> None:
        if self._for_application or not self.addresses:
            return
        self.health.check(self.addresses, self.access)
        checked = self.addresses
        if self.redirects and not self.redirects.has_asked:
            self._prepare_redirects(self.redirects)
        first = min(self.addresses, key=self._is_avoided)
        if self._target.follows_members and not self._is_avoided(first):
            self._ask_for_members(first)
            self.health.check([node for node in self.addresses if node not in checked], self.access)

    def _prepare_redirects(self, redirects: Redirects) -> None:
        """Find out, before the load begins, at which addresses this process can reach the cluster's members.

        Call this only once per cluster. The test's preparation runs a second time when the load starts, and repeating
        this search then would use up part of ``--run-time``.
        """
        answering = [node for node in self.addresses if not self._is_avoided(node)]
        if len(self.addresses) > 1:
            redirects.identify(answering)
        if answering:
            with suppress(Unanswered):
                redirects.search_ahead(advertised(self.access.get(answering[0], "/nodes", ASK_S)))

    def _is_avoided(self, address: str) -> bool:
        return self.health.is_avoided(address)

    def follow_health(self) -> None:
        if self.addresses:
            self.health.watch(self.access)

    def follow_members(self) -> None:
        for rotation in count() if self._target.follows_members else ():
            gevent.sleep(FOLLOW_S)
            self._ask_for_members(self.nodes.leader or self.nodes.known[rotation % len(self.nodes)])

    def _ask_for_members(self, asked: str) -> None:
        """Update the list of nodes with the members that the node at the address ``asked`` reports.

        Nothing changes if that node does not answer, or is not a member itself.
        """
        old = self.nodes
        try:
            members = list(advertised(self.access.get(asked, "/nodes", ASK_S, self._kept), old.known).values())
        except Unanswered:
            return
        if asked in members and set(members) != set(old.known):
            self.nodes = Nodes(members, random.Random())
            self.nodes.leader = old.leader if old.leader in members else None
            self.health.renew()
            self._learn_links()

    def renew_routes(self) -> None:
        """Fetch the shard table again, which says which node leads for which keys, if replies have shown it to be
        stale.

        This request does not count in the test's results.
        """
        if source := self.nodes.routes.take_source(time.monotonic()):
            with suppress(Unanswered):  # Until the next attempt, redirects lead to the right nodes.
                table = self.access.read(source, routes.PATH, ASK_S)
                if self.redirects:
                    table = self.redirects.translated(table)
                self.nodes.routes.adopt(table, self.nodes.known)

    def _client(self, timeout_s: float) -> Client:
        healthy = [node for node in self.addresses if not self._is_avoided(node)] or self.addresses
        retry = Retry(max_attempts=LIMITED_ATTEMPTS)  # A long timeout is for large writes, not for a dead cluster.
        return Client(healthy, timeout_s, retry=retry, idempotent=False, token=self.access.token, ca=self.access.tls)

    def _write(self, batches: Batches) -> str | None:
        is_sharded = len(self._ask_any("/v1/shards", "groups").get("groups", ())) > 1
        try:
            with self._client(FILL_S) as client:
                store_contents.write(client, batches, is_sharded=is_sharded)
        except DkvError as error:
            return str(error)
        return None

    def quota_share_after(self, keys: int, value_bytes: int) -> float | None:
        with suppress(DkvError), self._client(FILL_S) as client:
            return store_contents.quota_share_after(client, keys, value_bytes, self._ask_any("/v1/shards", "groups"))
        return None

    def key_count(self, prefix: str = "") -> int | None:
        if all(map(self._is_avoided, self.addresses)):  # The client would retry until its timeout.
            return None
        with suppress(DkvError), self._client(ASK_S) as client:
            return client.count(prefix)
        return None

    def event_process(self) -> AbstractContextManager[EventProcess]:
        return closing(EventProcess(Setup(str(self.owned().path))))

    def poll(self) -> Poll:
        if not self.is_calm():
            self.names()
        if own := self.run_dir:
            if self._poller is None or self._poller.run_dir.path != own.path:
                self._close_poller()
                self._poller = conditions.ClusterPoller(own)
            return self._poller.poll()
        self._close_poller()
        return conditions.of_nodes(self.polled, self.access, self._kept) if self.polled else Poll(())

    def active_faults(self) -> list[Fault]:
        own = self.run_dir
        self._removed = conditions.removed(own) if own else ()
        return conditions.active_faults(own, self._removed) if own else []

    def harmed(self) -> list[Condition]:
        return [condition for condition in super().harmed() if condition.node not in self._removed]

    def answers(self, node: str) -> bool:
        return self._poller is not None and self._poller.answers(node)

    def is_calm(self) -> bool:
        return self._poller is not None and self._poller.is_calm()

    def _close_poller(self) -> None:
        if self._poller is not None:
            self._poller.close()
        self._poller = None

    def scrape(self, address: str) -> usage.Used:
        path = usage.metrics_path(*usage.HISTOGRAMS, *(() if self.run_dir else usage.PROCESS_METRICS))
        try:
            body = self.access.read(address, path, conditions.STATUS_S, self._kept)
        except Unanswered:
            return usage.Used()
        if self.run_dir is None:
            return usage.in_metrics(address, body)
        name = self._names.get(address) or self.names().get(address, address)
        return usage.Used(readings=usage.in_metrics(name, body).readings)  # The operating system tells the rest.

    def watchers(self, address: str) -> int | None:
        path = usage.metrics_path(usage.WATCHERS)
        address = self._own_address(address)
        with suppress(Unanswered):
            if address in self.polled:
                return usage.watchers_in(self.access.read(address, path, conditions.STATUS_S, self._kept))
        return None

    def served(self) -> dict[str, int]:
        counts = {}
        path = usage.metrics_path(traffic.METRIC)
        for address in self.polled:
            with suppress(Unanswered):
                counts[address] = traffic.served_in(self.access.read(address, path, conditions.STATUS_S))
        return {address: count for address, count in counts.items() if count is not None}

    def version(self) -> str:
        if status := self._ask_any("/status", "version"):
            return f"dkv {status['version']} ({status.get('form', 'plain')})"
        return ""

    def settings(self) -> dict[str, object]:
        settings: dict[str, object] = {}
        if self.addresses:
            settings["tls"] = "yes" if self.access.tls else "no"
        if table := self._ask_any("/v1/shards", "groups"):
            settings["groups"] = len(table["groups"])
        return settings

    def quota_bytes(self) -> float:
        memory = self._ask_any("/status", "version").get("memory") or {}
        return float(memory.get("limit_bytes") or math.inf)

    def _ask_any(self, path: str, field: str) -> dict[str, Any]:
        """GET ``path`` from one node after the other. Return the first reply that has ``field``, or {}."""
        for address in sorted(self.addresses, key=self._is_avoided):
            with suppress(Unanswered):
                reply = self.access.get(address, path, conditions.STATUS_S)
                if field in reply:
                    return reply
        return {}

    def _exits(self) -> Exits:
        return Exits(usual=frozenset({0}))  # A node that has left exits with 0.


def _urls_of_services(run_dir: RunDir | None) -> dict[str, str]:
    with suppress(HarnessError):  # No cluster runs there.
        return services.urls(run_dir) if run_dir else {}
    return {}


def _is_at_terminal() -> bool:
    """Return whether a person started this process. Some CI services provide a terminal, but all set ``CI``."""
    return sys.stdin is not None and sys.stdin.isatty() and not os.environ.get("CI")
