"""``Fleets`` manages one process's part of the simulated fleets of service instances in a test.

Each process has its own instances, and the process that leads the test also has the writers. Each user class is a
separate fleet. Instances in different processes share nothing but the store and the clock.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from gevent import sleep
from gevent.pool import Group

from dkv.client import Client
from dkv_harness.load.cluster.foreign import Foreign
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.counters.ledger import Wait
from dkv_harness.load.counters.timeline import Timeline
from dkv_harness.load.fleet.adapted_store import AdaptedStore
from dkv_harness.load.fleet.detectors import Discoveries, Leadership, Report
from dkv_harness.load.fleet.instance import Instance
from dkv_harness.load.fleet.shape import Shape, shape_of
from dkv_harness.load.fleet.stores import DkvStore, Store
from dkv_harness.load.fleet.writer import Writer
from dkv_harness.load.options.flags import Plan
from dkv_harness.results.fleet_rows import DISCOVERY, LOCK, METHOD
from dkv_harness.runtime.shared_clock import CLOCK

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

CHECK_S = 0.25


class Orders(NamedTuple):
    """The settings of a ``FleetUser`` test that the coordinating Locust process decides and all processes follow."""

    test: str
    """The test's id, which is a part of all keys."""
    contending: str | None = None
    """The id of the worker whose instances compete for the locks.

    It is "" while no worker has any instances, and None in a test without workers.
    """
    stopped_s: float = math.inf
    """The time at which the fleets' writers stopped changing keys.

    Locust workers keep running for a while after that, and their instances must not expect further changes.
    """


class Fleets:
    """The fleet instances and writers that run in this process.

    ``orders`` is a function that returns the current ``Orders``, which a worker gets from its master.
    """

    def __init__(
        self, environment: Environment, cluster: UnderLoad, plan: Plan, timeout_s: float, orders: Callable[[], Orders]
    ) -> None:
        self._environment = environment
        self._cluster = cluster
        self._plan = plan
        self._timeout_s = timeout_s
        self._orders = orders
        self._writers: list[Writer] = []
        self._instances: defaultdict[Shape, list[Instance]] = defaultdict(list)
        self._leaderships: defaultdict[Shape, Leadership] = defaultdict(Leadership)
        self._last_waits: list[Wait] | None = None
        self._discoveries: dict[Shape, Discoveries] = {}
        self._last_delays: list[Wait] | None = None
        self.untested: list[Shape] = []
        """After ``freeze_waits``: the fleets in which no TTL has passed."""

    def start_writer(self, user: Any, tasks: Group, polled: Timeline) -> None:
        """Start the writer that changes the keys which the instances of the class ``user`` watch.

        The writer connects directly to the nodes, because it is not part of the simulated application. ``polled``
        tells it of the cluster's leader. An adapter does not say whether its system restarts TTLs, so each may.
        """
        writer = Writer(
            self._shape_of(user),
            lambda: self._new_store(self._cluster.addresses),
            self._report,
            restarts_ttls=isinstance(self._cluster, Foreign),
        )
        self._writers.append(writer)
        writer.start(tasks)
        tasks.spawn(_keep_checking_writer, writer, polled)

    def start_instance(self, user: Any) -> Instance:
        shape = self._shape_of(user)
        if shape.discovery_period_s:
            self._discoveries.setdefault(shape, Discoveries(shape.discovery_period_s, shape.overdue_s))
        store = self._new_store(self._cluster.links or self._cluster.addresses)
        instance = Instance(shape, store, self._report, self._discoveries.get(shape))
        self._instances[shape].append(instance)
        self._choose_contenders(shape)
        return instance

    def stop_instance(self, instance: Instance) -> None:
        for instances in self._instances.values():
            if instance in instances:
                instances.remove(instance)
        instance.stop()

    def keep_checking(self) -> None:
        """Check all instances periodically, until killed.

        The checks report problems that produce no watch event, such as an overdue change. If an instance that competed
        for a lock has stopped, they also let another instance compete in its place.
        """
        while True:
            sleep(CHECK_S)
            for shape, instances in [*self._instances.items()]:
                self._choose_contenders(shape)
                for instance in [*instances]:
                    instance.check(self._until_s())
            for discoveries in [*self._discoveries.values()]:
                self._report(discoveries.check(self._until_s()))

    def waits(self) -> list[Wait]:
        """Return the changes and other results that are due but have not arrived, as open requests.

        That way a stall is counted even if it lasts beyond the end of the test.
        """
        if self._last_waits is not None:
            return self._last_waits
        until_s = self._until_s()
        return [Wait(since_s, until_s - since_s, METHOD, name) for name, since_s in self._since() if since_s < until_s]

    def delays(self) -> list[Wait]:
        """Return the expiries, takeovers and discoveries that are due but have not come, with their delays so far."""
        if self._last_delays is not None:
            return self._last_delays
        due = [each for writer in self._writers for each in writer.delays()]
        due += [(DISCOVERY, due_s) for discoveries in self._discoveries.values() for due_s in discoveries.due_s()]
        until_s = self._until_s()
        return [Wait(due_s, until_s - due_s, METHOD, name) for name, due_s in due if due_s < until_s]

    def freeze_waits(self) -> None:
        """Keep the current results of ``waits`` and ``delays``. Call it before Locust stops the instances.

        From then on, only failures are reported. The test's faults are undone meanwhile, so the awaited changes may
        still arrive. They would count twice, and their latencies would make the frozen waits look usual.
        """
        self._last_waits = self.waits()
        self._last_delays = self.delays()
        self.untested = [writer.shape for writer in self._writers if not writer.has_passed_a_ttl(self._until_s())]

    def _since(self) -> Iterator[tuple[str, float]]:
        for writer in self._writers:
            yield from writer.waits()
        for instances in self._instances.values():
            for instance in instances:
                yield from instance.waits()
        yield from ((LOCK, leadership.waiting_since_s) for leadership in self._leaderships.values())

    def _until_s(self) -> float:
        return min(CLOCK.now_s(), self._orders().stopped_s)

    def _choose_contenders(self, shape: Shape) -> None:
        is_here = self._orders().contending in (None, getattr(self._environment.runner, "client_id", None))
        for instance in self._instances[shape][: shape.contenders]:
            if is_here:
                instance.start_contending(self._leaderships[shape])
            else:
                instance.stop_contending()

    def _shape_of(self, user: Any) -> Shape:
        return shape_of(user, self._orders().test, self._plan.changes_per_s)

    def _new_store(self, addresses: tuple[str, ...]) -> Store:
        cluster = self._cluster
        if isinstance(cluster, Foreign):
            return AdaptedStore(cluster, self._timeout_s)
        return DkvStore(
            Client(addresses, self._timeout_s, token=cluster.access.token, ca=cluster.access.tls), self._timeout_s
        )

    def _report(self, reports: Iterable[Report]) -> None:
        for name, took_s, code in reports:
            if self._last_waits is not None and not code:
                continue
            self._environment.events.request.fire(
                request_type=METHOD,
                name=name,
                response_time=max(0.0, took_s) * 1e3,  # Two machines' clocks differ a little.
                response_length=0,
                exception=code or None,
                context={},
            )


def _keep_checking_writer(writer: Writer, polled: Timeline) -> None:
    while True:
        sleep(CHECK_S)
        writer.check(has_leader=not polled.lacks_leader, elections=len(polled.elections))
