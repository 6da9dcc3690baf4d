"""``Run`` is what a load test has in every Locust process: the plan, the cluster and the measurements.

Its subclasses add a process's role. ``sending`` generates the load, and ``coordinating`` leads and judges the test.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from gevent.pool import Group

from dkv.client.nodes import Nodes
from dkv_harness.errors import HarnessError
from dkv_harness.load import flags, replies
from dkv_harness.load.foreign import Foreign
from dkv_harness.load.hiccups import Hiccups
from dkv_harness.load.latency import Latencies
from dkv_harness.load.targets import Access, NoCluster
from dkv_harness.load.timeline import Timeline
from dkv_harness.load.under_load import UnderLoad
from dkv_harness.load.window import Window
from dkv_harness.measures.event_costs import RequestLog
from dkv_harness.workloads.zipf import Zipf


class Run:
    """The state of the load test in this process, stored as ``environment.dkv``.

    With Locust's web UI, one ``Run`` serves several tests in turn.
    """

    def __init__(self, environment: Any) -> None:
        self.environment, self.options = environment, flags.completed(environment.parsed_options)
        vars(self.options).setdefault("dkv_keeps_requests", False)
        self.cluster = UnderLoad(environment, self.options)
        self.renew_routes = self.cluster.renew_routes
        self.plan = flags.Plan()
        self.tasks = Group()
        """The greenlets that end with the test."""
        self.is_running = self._is_observed = False
        self._hiccups: Hiccups | None = None
        # Take over --reset-stats (see ``spawned``): Locust would reset again whenever a worker comes or goes.
        self._leaves_out_warm_up, environment.reset_stats = getattr(environment, "reset_stats", False), False
        self._clear()

    def listen(self, hooks: Any) -> None:
        """Register with Locust's hooks."""
        hooks.test_start.add_listener(self.begin)
        hooks.request.add_listener(self.record)
        hooks.spawning_complete.add_listener(self.spawned)
        hooks.test_stopping.add_listener(self.stopping)
        hooks.test_stop.add_listener(self.end)
        hooks.quit.add_listener(self.cluster.stop)

    @property
    def has_nodes(self) -> bool:
        """Whether the cluster was found. It is false at a worker that cannot use the cluster that its master named."""
        return self.cluster.has_nodes

    @property
    def nodes(self) -> Nodes:
        return self.cluster.nodes

    @property
    def access(self) -> Access:
        return self.cluster.access

    @property
    def foreign(self) -> Foreign | None:
        return self.cluster.foreign

    @property
    def latencies(self) -> Latencies:
        return self.window.latencies

    def begin(self, **_: Any) -> None:
        """Start a test. The web UI may have changed the host and the flags since the last one."""
        try:
            self.prepare()
            self._clear()
            self.is_running = True
            self._start()
        except (NoCluster, ValueError, HarnessError) as error:
            self._refuse(error)

    def prepare(self) -> None:
        """Read the flags and find the cluster. Raises NoCluster and ValueError."""
        self.plan = flags.plan_of(self.options, can_pace=getattr(self.options, "dkv_has_our_users", True))
        self.zipf, self.value = Zipf(self.options.dkv_keys, self.options.dkv_zipf), "v" * self.plan.value_bytes

    def _clear(self) -> None:
        self.window, self.timeline, self.log = Window(time.time()), Timeline(), RequestLog()

    def _start(self) -> None:
        self.tasks.spawn(self.cluster.follow_members)

    def _refuse(self, error: Exception) -> None:
        """Report why a test cannot start, in the log and among Locust's failures."""
        logging.getLogger(__name__).error("dkv: %s", error)
        self.environment.events.request.fire(
            request_type="START", name="dkv", response_time=0, response_length=0, exception=error, context={}
        )

    def record(
        self,
        name: str,
        response_time: float | None,
        exception: object = None,
        request_type: str = "",
        response: object = None,
        **_: Any,
    ) -> None:
        """Count a request of Locust's ``request`` event. ``response_time`` is in milliseconds, or None."""
        took_s, code = (response_time or 0) / 1e3, ""
        if exception:
            self.window.latencies.failed(name, code := replies.code_of(exception, response))
        elif response_time is not None:
            self.window.latencies.succeeded(name, took_s)
        if not self._is_observed:
            return
        now_s = time.time()
        self.timeline.request(now_s, took_s * 1e3, failed=bool(code))
        if self.options.dkv_keeps_requests:
            held_s = self._hiccups.held_s(now_s, took_s) if self._hiccups and not code else 0.0
            self.log.note(now_s - took_s, took_s, replies.is_write(request_type, name), code, held_s)

    def spawned(self, user_count: int, **_: Any) -> None:
        """With ``--reset-stats``, reset the statistics once all users run, unless they were only redistributed."""
        if self._leaves_out_warm_up and user_count != getattr(self.options, "dkv_warm_users", None):
            self.options.dkv_warm_users = user_count  # Locust sends its options to workers that join later.
            logging.getLogger(__name__).info("Resetting stats")
            self.environment.runner.stats.reset_all()
            self.reset()

    def reset(self, **_: Any) -> None:
        """Reset dkv's statistics along with Locust's. A worker keeps none."""

    def collect(self) -> None:
        """Bring ``window`` and ``log`` up to now."""
        self.window.ended_s = time.time()

    def stopping(self, **_: Any) -> None:
        """End the measurement, before Locust stops its users."""
        if self.is_running:
            self.is_running = False
            self._stop()

    def _stop(self) -> None:
        self.tasks.kill(block=False)
        self.collect()

    def end(self, **_: Any) -> None:
        """Clean up after a test."""
        self.stopping()
