"""The role of a Locust process that has users: a worker, or the only process."""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Mapping
from typing import Any

import locust
from gevent import sleep, spawn

from dkv_harness.load import flags
from dkv_harness.load.hiccups import BEAT_S, Hiccups
from dkv_harness.load.pacer import Pacer
from dkv_harness.load.python_client import PythonClient
from dkv_harness.load.records import Records
from dkv_harness.load.run_state import Run
from dkv_harness.load.window import Window
from dkv_harness.load.workers import Master
from dkv_harness.workloads import ycsb

PARENT_S = 1.0
"""How often a worker of ``--processes`` checks that its master lives. Locust by itself takes a minute to notice."""


class SendingRun(Run):
    """Holds what the process's users share: the pacer, the workload's records and the client."""

    def _clear(self) -> None:
        super()._clear()
        self.pacer: Pacer | None = None
        self.records: Records | None = None
        self.python_client: PythonClient | None = None
        self._cpu_s, self._hiccups = time.process_time(), None

    def _start(self) -> None:
        super()._start()
        plan, options = self.plan, self.options
        if plan.workload:
            own_skew = None if options.dkv_zipf == ycsb.THETA else self.zipf
            self.records = Records(plan.workload, options.dkv_keys, uuid.uuid4().hex[:8], own_skew)
        if plan.rate_per_s:
            self.pacer = Pacer(self.environment, lambda: self.window)
        if plan.client == flags.RAW:
            self.tasks.spawn(self.cluster.follow_health)
        else:
            self.python_client = PythonClient(
                self.nodes.known,
                self.access,
                options.dkv_timeout,
                lambda node: self.timeline.shares.answered(node, time.time()),
                is_async=plan.client == flags.ASYNC,
            )
        # Another kind of user may block the process while it waits, and a stall would then pass for a hiccup.
        by_http = all(issubclass(user, locust.HttpUser | locust.FastHttpUser) for user in self.environment.user_classes)
        if options.dkv_keeps_requests and by_http:
            self.tasks.spawn(self._beat)

    def _beat(self) -> None:
        hiccups = self._hiccups = Hiccups(time.time())
        while True:
            sleep(BEAT_S)
            hiccups.beat(time.time())

    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        """Send at this rate from now on. Return False if the users are not ready for that."""
        if self.pacer is None or not self.pacer.is_ready():
            return False
        self.pacer.set_rate(rate_per_s, users)
        return True

    def collect(self) -> None:
        super().collect()
        before_s, self._cpu_s = self._cpu_s, time.process_time()
        self.window.cpu_s[getattr(self.environment.runner, "client_id", "")] += self._cpu_s - before_s

    def _stop(self) -> None:
        blocked_s, self._hiccups = self.pacer.stop() if self.pacer else 0, None
        super()._stop()
        self.window.ended_s -= blocked_s

    def end(self, **_: Any) -> None:
        super().end()
        if self.pacer:
            self.pacer.join()
        if self.python_client:
            self.python_client.close()


class WorkerRun(SendingRun):
    """A worker: it takes the flags, the cluster and its rate from the master, and reports what it measures."""

    def __init__(self, environment: Any) -> None:
        super().__init__(environment)
        self._master, self._is_observed = Master(environment.runner, self.send, self.offer), True
        if getattr(self.options, "processes", None):
            spawn(self._quit_with_parent, os.getppid())

    def listen(self, hooks: Any) -> None:
        super().listen(hooks)
        hooks.report_to_master.add_listener(self.send)

    def prepare(self) -> None:
        super().prepare()
        self.cluster.follow_master()

    def _start(self) -> None:
        super()._start()
        self.tasks.spawn(self._master.keep_reporting, self.pacer.is_ready if self.pacer else lambda: False)

    def send(self, data: dict[str, Any], **_: Any) -> None:
        """Move the measurements since the last report into ``data``, which is sent to the master."""
        self.collect()
        window, self.window = self.window, Window(time.time())
        data["dkv"] = {**window.encode(), "seconds": self.timeline.take(), "nodes": self.timeline.shares.take()}
        data["dkv"]["requests"] = self.log.take()

    def end(self, **_: Any) -> None:
        super().end()
        self._master.report()

    def _quit_with_parent(self, parent: int) -> None:
        while os.getppid() == parent:
            sleep(PARENT_S)
        self.environment.runner.quit()
