"""``UnderLoad`` is one Locust process's view of the cluster under test, whichever system that cluster runs."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING, Any

from dkv.notation import counted
from dkv_harness.cluster import crashes
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.crashes import Exits
from dkv_harness.cluster.setup_file import NO_FILE
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.clients import records
from dkv_harness.load.clients.targets import OPEN, NoCluster
from dkv_harness.load.cluster import conditions, service_hosts
from dkv_harness.load.cluster.event_process import EventProcess
from dkv_harness.load.cluster.usage import Used
from dkv_harness.load.counters.calls import speaks_http
from dkv_harness.load.counters.timeline import Condition, Poll
from dkv_harness.load.pacing import choices
from dkv_harness.load.patches.raised import package_of
from dkv_harness.results.causes import Fault
from dkv_harness.systems.adapter import Node

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

FILL_S = 30.0
"""The timeout for preloading one batch of records, with retries. It allows for an election and a slow disk."""
Batches = Iterator[list[dict[str, Any]]]


class UnderLoad(ABC):
    """Finds or starts the cluster, gives the users their hosts, preloads the keys and polls the nodes.

    ``DkvCluster`` does that for dkv, and ``Foreign`` for the system of an adapter.
    """

    def __init__(self, environment: Environment, options: Namespace) -> None:
        self._environment = environment
        self._options = options
        self.setup = NO_FILE
        """The file of ``--dkv-setup``. Only the process that leads the test has it."""
        self.services: dict[str, str] = {}
        """The URL of each service that the testbed runs beside this cluster, by its name."""
        self.access = OPEN
        self.is_balanced = False
        self.conditions = ""
        """The cluster's simulated conditions as text, such as "production, flush 2 ms".

        ``is_balanced``, set above, says whether requests go to all nodes in turn. Both are copied from ``Target``.
        """
        self.description: Any = None
        """A description of the cluster that the master sends to its workers, which pass it to ``follow_master``."""
        self.links: tuple[str, ...] = ()
        """The addresses in ``DKV_NODES``, if they lead to this cluster through the testbed's application proxy.

        The service instances that a ``FleetUser`` test simulates connect to these addresses too.
        """
        self.other_cluster = ""
        """A warning if ``DKV_NODES`` names another cluster."""
        self._host: str | None = None
        """The value that Locust's ``host`` had when the method ``aim`` last looked for the cluster.

        If ``host`` differs from it, the cluster must be looked up again.
        """
        self._for_application = False
        self._given: list[str | None] = [None]
        """The values that this class has assigned to Locust's global ``host``.

        Locust copies the global host to the user classes. So if a user class has one of these values as its host, the
        locustfile did not choose it.
        """
        self._hosts_at_start = [user.host for user in environment.user_classes]
        self._named_by_class = ""
        """The host that one of dkv's user classes specified when ``aim`` last looked for the cluster, or ""."""
        self._hostless: set[type] = set()
        self.default_host: str | None = None
        """The value that Locust's ``host`` gets if the locustfile specifies no host. A worker uses its
        master's value.
        """
        self._keeps_default = False
        """Whether Locust's global ``host`` is left set to ``default_host``, instead of being cleared by
        ``hide_default``.

        Locust copies the global host to all user classes, which would overwrite a host that the locustfile chose for a
        class. So this becomes true only when no such class has its own host, or has a constructor that may still set
        one.
        """
        self.lacks_host = False
        """Whether a Locust user that sends HTTP requests was left without a host, because no cluster was
        found for it.
        """
        self._names: dict[str, str] = {}

    # Finding the cluster.

    @property
    def has_nodes(self) -> bool:
        """Whether ``aim`` has found the cluster for Locust's current ``host``."""
        host = self._environment.host or ""
        return self._host == host or (self._host == "" and host == self.default_host)

    @property
    @abstractmethod
    def addresses(self) -> tuple[str, ...]:
        """The currently known addresses of the nodes. It is empty in a test of an application that uses no cluster."""

    @property
    def node_count(self) -> int:
        return len(self.addresses)

    @property
    def proxy(self) -> str:
        """The address of the balancer or other proxy that gets the load, or ""."""
        return ""

    @property
    def url(self) -> str:
        """The URL of the first node that is considered healthy, or of the first node if none is."""
        first = min(self.addresses, key=self._is_avoided)
        return f"{self.access.scheme}://{first}"

    @property
    @abstractmethod
    def run_dir(self) -> RunDir | None:
        """The run directory, if the testbed runs the cluster."""

    @property
    def run_dir_of_credentials(self) -> RunDir | None:
        """The run directory, unless the credentials were named by variables.

        ``measure`` names them so, and deletes its files before a user reads its output.
        """
        return self.run_dir

    def aim(self, events: Sequence[Event], *, may_start: bool = True) -> str | None:
        """Find or start the cluster, and check which of its nodes serve requests. Raises NoCluster.

        Return a message that describes the cluster, or None if the cluster is the same as at the last call.
        """
        environment = self._environment
        is_ordinary = self._are_users_ordinary
        users = environment.user_classes
        with_host = [user for user in users if user.host not in self._given]
        named = next((user.host or "" for user in with_host if self._may_name_cluster(user)), "")
        is_same = self.has_nodes and named in ("", self._named_by_class)
        if is_same and (self.addresses or not events) and (is_ordinary or not self._for_application):
            self._learn_nodes()
            return None
        self._named_by_class = named
        self.default_host = None
        self._keeps_default = False
        has_application = not all(map(choices.uses_cluster, with_host))
        host = environment.host or ""
        if named and (not host or host in self._given) and not getattr(self._options, "host", None):
            host = named
        self._for_application = is_ordinary and bool(host or has_application)
        source = self._find("" if self._for_application else host, events, may_start)
        of_service = {service_hosts.default_for(user, self.services) for user in users}
        self._for_application |= is_ordinary and None not in of_service
        self._learn_nodes()
        if not is_ordinary:  # Locust copies its host to every class, and an ordinary one may yet get its own.
            is_for_all = all(map(choices.uses_cluster, users)) or (environment.host and not has_application)
            self._set_host(self._as_host() if is_for_all else None)
        self._host = environment.host or ""
        if not self.addresses:
            return "dkv: no cluster is running or was specified, so only the application's requests are judged"
        if not (environment.host or has_application):
            self.default_host = self._as_host() if None in of_service else next(iter(of_service), self._as_host())
        nodes = counted(self.node_count, "node")
        if self.conditions:
            nodes += f" ({self.conditions})"
        verb = "watching" if self._for_application else "targeting"
        where = "behind" if self.proxy else "of"
        services = "".join(f"; {name} runs at {url}" for name, url in self.services.items())
        return f"{self._options.dkv_system}: {verb} {nodes} {where} {source}: {', '.join(self.addresses)}{services}"

    def service_names(self) -> list[str]:
        """Return the names of the services that events may name. It works before ``aim``."""
        return []

    def is_service_loaded(self) -> bool:
        environment = self._environment
        return any(
            service_hosts.is_of_service(user, environment.host, self.services) for user in environment.user_classes
        )

    def aim_for_now(self, events: Sequence[Event], *, may_start: bool) -> None:
        """Find the cluster provisionally, so that ``default_host`` is set before the locustfile's event listeners run.

        Such a listener may still change a host. The result is therefore not cached, and the next call of ``aim`` looks
        for the cluster again.
        """
        self.aim(events, may_start=may_start)
        self._host = None

    def follow_master(self, description: Any) -> None:
        """At a worker: use the cluster that the master has found. Raises NoCluster."""
        self._host = None
        if description:
            self._use_described(description)
            self._learn_nodes()
        else:  # A script's master may have no ``Run``.
            self.aim((), may_start=False)
        self._host = self._environment.host or ""

    def provide_variables(self, description: Any) -> None:
        """On a worker, set the environment variables that point ``Client.from_env()`` to the master's cluster.

        This applies only if the testbed runs that cluster on this machine.
        """
        return

    @property
    def _are_users_ordinary(self) -> bool:
        return not any(map(choices.uses_cluster, self._environment.user_classes))

    def _may_name_cluster(self, user: Any) -> bool:
        """Whether the ``host`` of a user class may be used as the cluster's address, and so receive the access token.

        If Locust's web UI has no login, any visitor can change that host, so only hosts known at startup are trusted.
        """
        page = self._environment.web_ui
        return choices.uses_cluster(user) and (page is None or page.web_login or user.host in self._hosts_at_start)

    def _set_host(self, host: str | None) -> None:
        self._environment.host = host
        self._host = host or ""
        self._note_given(host)

    def _note_given(self, host: str | None) -> None:
        if host not in self._given:
            self._given.append(host)

    def give_host(self, user: Any) -> None:
        """Give a new user without a host the only service or the cluster, and resolve a host that names a service.

        It is called after Locust has applied its own host settings to the user.
        """
        if user.host is not None:
            if self.services:
                user.host = service_hosts.resolved(user.host, self.services)
            return
        if not self.addresses:
            self.lacks_host |= speaks_http(type(user))
            return
        of_cluster = self.url if speaks_http(type(user)) else self._as_host()
        user.host = service_hosts.default_for(type(user), self.services) or of_cluster
        self._hostless.add(type(user))
        ordinary = (each for each in self._environment.user_classes if not choices.uses_cluster(each))
        if self.default_host and not self._environment.host and not any(map(self._may_get_host, ordinary)):
            self._keeps_default = True
            self._note_given(self.default_host)
            self.show_default()

    def _may_get_host(self, user: Any) -> bool:
        """Whether the Locust user class ``user`` has, or may still get, a host that the locustfile chose.

        It may still get one if it has a custom constructor that has not run yet. Its service counts as one too, if
        other classes need the nodes.
        """
        if service_hosts.default_for(user, self.services) not in (None, self.default_host):
            return True
        return user.host not in self._given or (user not in self._hostless and package_of(user.__init__) != "locust")

    def show_default(self) -> None:
        """Set Locust's ``host`` to ``default_host`` if it is empty, so that the locustfile's listeners see
        the cluster.
        """
        if self.default_host and not self._environment.host:
            self._environment.host = self.default_host

    def hide_default(self) -> None:
        """Clear Locust's global ``host`` again after ``show_default`` has set it.

        Locust copies the global host to all user classes. That would overwrite a host that one of the locustfile's
        event listeners has set for a class.
        """
        if self._environment.host == self.default_host and not self._keeps_default:
            self._environment.host = None

    @abstractmethod
    def _find(self, host: str, events: Sequence[Event], may_start: bool) -> str:
        """Locate the cluster, store its ``description``, and return a text that says where it was found.

        If ``host`` is given, use the cluster at that address. Otherwise look for a running cluster, or start one if
        ``may_start`` allows it.
        """

    @abstractmethod
    def _use_described(self, description: Any) -> None:
        """On a Locust worker, connect to the cluster in the ``description`` that the master sent."""

    @abstractmethod
    def _as_host(self) -> str:
        """Return a value for Locust's ``host`` that names this cluster."""

    @abstractmethod
    def stop(self) -> None:
        """Stop any cluster that this object started."""

    # Serving the users.

    @abstractmethod
    def _learn_nodes(self) -> None:
        """Query the cluster's members and their health now, so that no user sends a request to a node that is gone."""

    @abstractmethod
    def _is_avoided(self, address: str) -> bool: ...

    @abstractmethod
    def follow_health(self) -> None:
        """Run until killed, and keep users away from nodes that are silent or not ready."""

    @abstractmethod
    def follow_members(self) -> None:
        """Keep the users' list of nodes up to date as nodes join and leave, until the greenlet is killed.

        Return at once if the cluster's membership cannot change.
        """

    def quota_bytes(self) -> float:
        """Return the store's quota in bytes, or infinity if it has no quota or does not report one."""
        return math.inf

    def quota_share_after(self, keys: int, value_bytes: int) -> float | None:
        """Estimate the share of its quota that the store would use with these records; None if it does not answer."""
        return 0.0

    def key_count(self, prefix: str = "") -> int | None:
        """Return the number of the store's keys that begin with ``prefix``, or None if it cannot count them."""
        return None

    def fill(self, value: str, on_sent: Callable[[int], None] = lambda _: None) -> None:
        """Preload the store: write ``value`` once to each of the test's keys, as YCSB does. Raises NoCluster.

        ``on_sent`` is called with the number of keys sent so far.
        """

        def batches() -> Batches:
            sent = 0
            for batch in records.batches(self._options.dkv_keys, value):
                yield batch
                sent += len(batch)
                on_sent(sent)

        if trouble := self._write(batches()):
            raise NoCluster(f"the records could not be written before the test: {trouble}")

    @abstractmethod
    def _write(self, batches: Batches) -> str | None:
        """Carry out these commands, and return the first error, if there is one."""

    # Events.

    def owned(self) -> RunDir:
        """Return the cluster's run directory, which is needed to run events such as ``kill leader``.

        Raises NoCluster if the cluster is not run by the testbed, and so has no such directory.
        """
        if self.run_dir is None:
            raise NoCluster(
                "--dkv-events: the testbed does not run the nodes of --host or DKV_NODES, so it cannot inject faults "
                "into them. Use --dkv-run-dir to name a cluster that `dkv-harness up` started, or name no cluster to "
                "get a temporary one"
            )
        return self.run_dir

    @abstractmethod
    def event_process(self) -> AbstractContextManager[EventProcess]:
        """Provide the process that carries out a test's events, within a ``with`` block. Raises HarnessError."""

    @property
    def layout(self) -> tuple[Node, ...]:
        """The cluster's nodes in the form that a system's adapter expects. Empty for dkv, which has no adapter."""
        return ()

    @property
    def means(self) -> tuple[bool, bool]:
        """A pair of flags for the nodes that this object started: (they run in network namespaces, they use FUSE
        disks).
        """
        return False, False

    # Polling.

    @abstractmethod
    def poll(self) -> Poll:
        """Poll the cluster for its leader and its faults."""

    def active_faults(self) -> list[Fault]:
        """Return the faults that the cluster has now, as far as the testbed knows them."""
        return [Fault(condition.label) for condition in self.harmed()]

    def is_calm(self) -> bool:
        """Whether the cluster is known to have had no recent fault or testbed command, so it can be polled
        less often.
        """
        return False

    def harmed(self) -> list[Condition]:
        """Return the paused, stopping or dead processes of a testbed cluster. Unlike ``poll``, it waits for no node."""
        return conditions.of_processes(own) if (own := self.run_dir) else []

    def answers(self, node: str) -> bool:
        """Query ``node`` with a short timeout, and return whether it answers.

        It is meant for a node that was stopped or starting at the last poll.
        """
        return False

    @property
    def polled(self) -> tuple[str, ...]:
        """The addresses to poll. Each leads to exactly one node that serves dkv's ``/status`` and ``/metrics``."""
        return ()

    def scrape(self, address: str) -> Used:
        """Fetch the metrics of the node at ``address``, one of ``polled``, and return its resource usage."""
        return Used()

    def watchers(self, address: str) -> int | None:
        """Return the number of open watches on the node at ``address``, or None if the node does not report it."""
        return None

    def served(self) -> dict[str, int]:
        """Return how many data requests each node has answered. Empty if the nodes do not report that."""
        return {}

    def version(self) -> str:
        """Return the dkv version of the first node that answers, or ""."""
        return ""

    def settings(self) -> dict[str, object]:
        """Return the known cluster settings that must be equal for the results of two tests to be comparable."""
        return {}

    def crashes(self) -> list[crashes.Crash]:
        """Return the nodes' crashes: the process exits in the supervisor's log that no command caused."""
        with suppress(FileNotFoundError):
            if self.run_dir is not None:
                return crashes.since(self.run_dir.supervisor_log.read_text(errors="replace"), 0, self._exits())
        return []

    @abstractmethod
    def _exits(self) -> Exits:
        """Return the rules for which exits of a node's process are expected, and so do not count as crashes."""

    def names(self) -> dict[str, str]:
        """Map every address that a testbed node has had to that node's name. Empty if the testbed runs no nodes."""
        with suppress(HarnessError):
            if (run_dir := self.run_dir) and (roster := run_dir.load()):
                self._names |= {node.rest: node.name for node in roster.nodes}
        return self._names
