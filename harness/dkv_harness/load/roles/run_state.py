"""``Run`` is what a load test has in every Locust process: the plan, the cluster and the measurements.

Its subclasses add a process's role. ``sending`` generates the load, and ``coordinating`` leads and judges the test.
"""

from __future__ import annotations

import logging
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from gevent import getcurrent

from dkv.client.kernel.nodes import Nodes
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients import missing_credentials, replies
from dkv_harness.load.clients.redirects import Redirects
from dkv_harness.load.clients.targets import Access, NoCluster
from dkv_harness.load.cluster.dkv_cluster import DkvCluster
from dkv_harness.load.cluster.foreign import Foreign
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.counters.hiccups import Hiccups
from dkv_harness.load.counters.latency import Latencies
from dkv_harness.load.counters.ledger import Ledger, Wait
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.counters.timeline import Timeline
from dkv_harness.load.counters.window import BY_LOCUST, Window
from dkv_harness.load.fleet.fleets import Fleets, Orders
from dkv_harness.load.options import flags, secret_values
from dkv_harness.load.patches import listeners, runners
from dkv_harness.load.patches.raised import DEFECT, RAISED, OwnGreenlets
from dkv_harness.results import fleet_rows
from dkv_harness.runtime import masking
from dkv_harness.runtime.shared_clock import CLOCK, asleep_s
from dkv_harness.systems import registry
from dkv_harness.workloads.zipf import Zipf

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment


class Run(ABC):
    """The state of the load test in this process, stored as ``environment.dkv``.

    With Locust's web UI, one ``Run`` serves several tests in turn.
    """

    def __init__(self, environment: Environment) -> None:
        if not CLOCK.is_pinned:  # A worker may have heard from its master already.
            CLOCK.pin()
        self.environment = environment
        self.options = flags.completed(environment.parsed_options)
        self._system = ""
        self._choose_system()
        self.plan = flags.Plan()
        self.tasks = OwnGreenlets()
        """The greenlets that end with the test."""
        self.ledger = Ledger(CLOCK.now_s())
        self.is_running = False
        self.skipped_settings: list[str] = []
        """Warnings about the settings that Locust has ignored in its configuration files. They apply to every test."""
        # Take over --reset-stats (see ``Rise``). The process that leads the test decides for all.
        self._leaves_out_rise = getattr(environment, "reset_stats", False)
        environment.reset_stats = False
        self.hide_secrets()
        self._clear()

    def _choose_system(self) -> None:
        """Set ``cluster`` to match the system that ``--dkv-system`` names.

        A worker learns the value of that flag only when its master starts a test.
        """
        if self._system == self.options.dkv_system:
            return
        self._system = self.options.dkv_system
        self.cluster: UnderLoad
        self.foreign: Foreign | None = None
        if self._system == registry.DKV:
            self.cluster = self._dkv = DkvCluster(self.environment, self.options)
            self.health = self._dkv.health
            self.renew_routes = self._dkv.renew_routes
        else:
            self.cluster = self.foreign = Foreign(self.environment, self.options)

    def listen(self, hooks: Any) -> None:
        """Register this run's listeners with Locust's events.

        Requests that a locustfile's listeners send at the start and the end belong to the test, but not to its measured
        interval.
        """
        listeners.add_first(hooks.test_start, self.starting)
        listeners.add_last(hooks.test_start, RAISED.guarded(self.begin, then=lambda: self._refuse(DEFECT)))
        listeners.add_first(hooks.request, self.record)
        listeners.add_first(hooks.test_stopping, self._close)
        listeners.add(hooks.test_stopping, self.stopping)
        listeners.add_last(hooks.test_stop, self.end)
        for hook in (hooks.spawning_complete, hooks.test_stopping, hooks.test_stop, hooks.quitting, hooks.quit):
            listeners.around(hook, lambda: self.cluster.show_default(), lambda: self.cluster.hide_default())
        listeners.add(hooks.quit, lambda **_: self.cluster.stop())
        self.window.counts[BY_LOCUST] += self.environment.stats.total.num_failures
        runners.follow_statistics(self.environment.stats, lambda: self.window.counts.update([BY_LOCUST]), self.reset)

    @property
    def has_nodes(self) -> bool:
        """Whether the cluster was found. It is false at a worker that cannot use the cluster that its master named."""
        return self.cluster.has_nodes

    @property
    def nodes(self) -> Nodes:
        return self._dkv.nodes

    @property
    def redirects(self) -> Redirects | None:
        return self._dkv.redirects

    @property
    def access(self) -> Access:
        return self.cluster.access

    @property
    def latencies(self) -> Latencies:
        return self.window.latencies

    @property
    def window(self) -> Window:
        return self.ledger.window

    @property
    def timeline(self) -> Timeline:
        return self.ledger.timeline

    def starting(self, **_: Any) -> None:
        """Create the ``Ledger`` that counts a new test's requests. This runs before the locustfile's ``test_start``
        listeners.
        """
        self.ledger = Ledger(CLOCK.now_s())
        self.ledger.is_preparing = True
        self.cluster.show_default()
        self.hide_secrets()
        with suppress(ValueError):  # ``begin`` reports it.
            self.ledger.require(parse_requirement(self.options.dkv_require))

    def hide_secrets(self) -> None:
        """Register the secrets in the hosts and options with ``masking``, so that they are hidden in all output.

        The web UI may have changed those values since the last test.
        """
        hosts = [self.environment.host, *(user.host for user in self.environment.user_classes)]
        masking.hide_arguments([*sys.argv[1:], *map(str, hosts)])
        secret_values.hide(self.options)

    def begin(self, **_: Any) -> None:
        """Start a test. The web UI may have changed the host and the flags since the last one."""
        began_s = time.monotonic()
        self.cluster.hide_default()
        try:
            self.prepare()
            self._clear()
            self.is_running = True
            self._start()
        except (NoCluster, ValueError, HarnessError) as error:
            self._refuse(masking.masked(str(error)))
        runners.leave_out(self.environment.stats, time.monotonic() - began_s)

    @abstractmethod
    def prepare(self) -> None:
        """Read the flags and find the cluster. Raises NoCluster and ValueError."""

    @abstractmethod
    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        """Have this process, or its workers, send at this rate. Return whether any is ready."""

    @abstractmethod
    def provide(self, users: Mapping[str, float]) -> None:
        """Start users, in this process or across its workers, until each class has the number that ``users`` gives."""

    def _adopt(self, plan: flags.Plan) -> None:
        self.plan = plan
        self.ledger.require(plan.terms)
        self.zipf = Zipf(self.options.dkv_keys, self.options.dkv_zipf)
        self.value = "v" * self.plan.value_bytes

    def _clear(self) -> None:
        self._pauses: Hiccups | None = None
        self.fleets: Fleets | None = None
        self._asleep_before_s = asleep_s()

    def _start(self) -> None:
        self.ledger.begin(CLOCK.now_s())
        self.tasks.spawn(self.cluster.follow_members)
        if self.plan.has_fleet:
            self.fleets = Fleets(self.environment, self.cluster, self.plan, self.options.dkv_timeout, self._orders)
            self.tasks.spawn(self.fleets.keep_checking)

    @abstractmethod
    def _orders(self) -> Orders:
        """Return the current ``Orders`` for the test's ``FleetUser`` fleets, as decided by the process that leads the
        test.
        """

    def _refuse(self, error: str) -> None:
        """Report why a test cannot start, in the log and among Locust's failures."""
        logging.getLogger(__name__).error("dkv: %s", error)
        self.environment.events.request.fire(
            request_type="START", name="dkv", response_time=0, response_length=0, exception=Exception(error), context={}
        )

    def record(
        self,
        name: str,
        response_time: float | None,
        exception: object = None,
        request_type: str = "",
        response: object = None,
        url: object = "",
        **_: Any,
    ) -> None:
        """Count a request of Locust's ``request`` event. ``response_time`` is in milliseconds, or None."""
        now_s = CLOCK.now_s()
        took_s = None if response_time is None else response_time / 1e3
        code = replies.code_of(exception, response) if exception else ""
        if code and missing_credentials.is_cause(exception, response, url, self.cluster.addresses):
            self.window.counts[missing_credentials.COUNT] += 1
        if code and request_type != fleet_rows.METHOD and not str(name).startswith("kv:"):
            self.ledger.note_message(str(request_type), str(name), code, lambda: replies.message_of(exception, code))
        if took_s and not code and CALLS.is_cut_off():
            self.ledger.abandoned.append(Wait(now_s - took_s, took_s, str(request_type), str(name), may_be_asleep=True))
            return
        held_s = self._pauses.held_s(now_s, took_s) if self._pauses and took_s and not code else 0.0
        CALLS.reported(request_type, name)
        node = CALLS.answered_by.pop(getcurrent(), "")
        self.ledger.note(now_s, took_s, str(request_type), str(name), code, held_s, node)

    def reset(self, **_: Any) -> None:
        """Reset dkv's statistics when Locust resets its own.

        A reset before the load begins discards the requests by which the locustfile prepared its data.
        """
        if not self.is_running and not self.ledger.is_stopping:
            self.ledger.cut()

    def collect(self) -> None:
        """Update the ledger with the measurements up to the present moment."""
        self.ledger.advance(CLOCK.now_s())
        if not (self.ledger.is_preparing or self.ledger.is_stopping):
            self.ledger.slept_s = max(self.ledger.slept_s, asleep_s() - self._asleep_before_s)

    def _close(self, **_: Any) -> None:
        """End the measured interval."""
        if self.is_running:
            self.collect()
            self.ledger.close()

    def stopping(self, **_: Any) -> None:
        """End the load, before Locust stops its users."""
        if self.is_running:
            self.is_running = False
            self._stop()

    def _stop(self) -> None:
        self.tasks.kill(block=False)
        if self.fleets:
            self.fleets.freeze_waits()
        self.collect()
        self.ledger.stop()

    def end(self, **_: Any) -> None:
        """Clean up after a test."""
        self.stopping()

    @abstractmethod
    def breaking_off(self, error: SystemExit) -> None:
        """Handle a ``SystemExit`` that is about to end this process early, so that the unfinished test does
        not pass.
        """
