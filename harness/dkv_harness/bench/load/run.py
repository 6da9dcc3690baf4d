"""One Locust process's view of the run: the flags, the nodes, the measurements; and the table at the end."""

from __future__ import annotations

import logging
import os
import random
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

import psutil
from gevent import GreenletExit, get_hub, sleep, spawn
from locust import events as locust_events
from locust.runners import WorkerRunner

from dkv.client import routes
from dkv_harness.bench.load import choices, conditions
from dkv_harness.bench.load.chart import with_timeline
from dkv_harness.bench.load.foreign import Foreign
from dkv_harness.bench.load.latency import Latencies
from dkv_harness.bench.load.targets import ASK_S, OPEN, NoCluster, find_access, find_nodes
from dkv_harness.bench.load.timeline import Condition, Timeline
from dkv_harness.bench.load.zipf import Zipf
from dkv_harness.cluster.rundir import find

events: Any = locust_events
"""Its hooks have no types."""
GENERATOR_SHARE_MAX = 0.8
"""Of a core: above it a request waits for the generator, and the generator's own queue is in the figures."""
LOOK_S = 0.25
"""Between two looks at the cluster for the HTML report: elections take longer."""
SEED = 1
LIMITS: dict[str, tuple[float, float]] = {
    "dkv_nodes": (1, 15),
    "dkv_keys": (1, 100_000_000),
    "dkv_zipf": (0, 100),
    "dkv_value_size": (0, 64 * 1024 * 1024),
    "dkv_think_time": (0, 86_400),
    "dkv_timeout": (0.001, 86_400),
}
"""Above, a process would have no memory left for its keys, or a user would wait for longer than a day."""


class Run:
    """Shared by all users of this process. Raises NoCluster, ValueError."""

    def __init__(self, environment: Any, *, waits: bool = False) -> None:
        """``waits``: it need not find a cluster now, since a master will name one when the test starts."""
        self.environment, self.options = environment, environment.parsed_options
        self._host = ""
        self.access = OPEN
        self.foreign: Foreign | None = None
        self._look: Callable[[], list[Condition]] = list
        self._looking: Any = None
        try:
            self._aim()
        except NoCluster:
            if not waits:
                raise
        self._clear()

    def begin(self, **_: Any) -> None:
        """A test starts; the web interface may have changed host and flags since the last one."""
        self._clear()
        try:
            self._aim()
        except (NoCluster, ValueError) as error:
            self._refuse(error)

    @property
    def has_nodes(self) -> bool:
        """False at a worker that cannot reach the cluster which its master named."""
        return bool(self._host) and self._host == self.environment.host

    def _aim(self) -> None:
        for name, (least, most) in LIMITS.items():
            if not least <= (value := getattr(self.options, name)) <= most:
                raise ValueError(f"--{name.replace('_', '-')} {value}: expected a number from {least:g} to {most:.15g}")
        zipf = Zipf(self.options.dkv_keys, self.options.dkv_zipf)
        if not self.has_nodes and self.options.dkv_system != "dkv":
            self._aim_at_foreign()
        elif not self.has_nodes:
            host, run_dir = self.environment.host, self.options.dkv_run_dir
            access = find_access(host, run_dir, os.environ)
            self.nodes, self.access = find_nodes(host, run_dir, random.Random(), access), access
            self.environment.host = self._host = f"{access.scheme}://{self.nodes.known[0]}"
            if host:
                self._look = partial(conditions.of_nodes, self.nodes.known, access)
            else:
                self._look = partial(conditions.of_testbed, find(run_dir or None))
        self.zipf, self.value = zipf, "v" * self.options.dkv_value_size

    def _aim_at_foreign(self) -> None:
        if isinstance(self.environment.runner, WorkerRunner) and not self.environment.host:
            raise NoCluster("the master has named no nodes")
        if self.foreign is None:
            foreign = Foreign(self.options.dkv_system)
            choices.fit_users(self.environment, foreign.adapter.operations)
            self.foreign, self._look = foreign, foreign.conditions
            events.quit.add_listener(foreign.stop)
        self.environment.host = self._host = self.foreign.aim(self.environment.host, self.options.dkv_nodes)

    def renew_routes(self) -> None:
        """Fetch the table of slots if replies have shown that it is old. This is no request of the test."""
        if source := self.nodes.routes.take_source(time.monotonic()):
            with suppress(OSError, HTTPException):  # Redirects do its work until the next attempt.
                self.nodes.routes.adopt(self.access.read(source, routes.PATH, ASK_S), self.nodes.known)

    def _refuse(self, error: Exception) -> None:
        """Told where people look, among the failures; and nothing is loaded instead of what they meant: the test ends
        with the greenlet that starts it. A worker's would take its whole process along; its master has looked."""
        self.environment.events.request.fire(
            request_type="POST", name="dkv", response_time=0, response_length=0, exception=error, context={}
        )
        if not isinstance(self.environment.runner, WorkerRunner):
            raise GreenletExit

    def _clear(self) -> None:
        self.latencies = Latencies()
        self.timeline = Timeline()
        self._began, self._cpu_s = time.monotonic(), _cpu_s()
        self._seconds, self._share, self._worker_share = 0.0, 0.0, 0.0

    def observe(self, **_: Any) -> None:
        """Look at the cluster again and again until the test ends."""

        def look_on() -> None:
            while True:
                self.timeline.looked(time.time(), self._look(), self.environment.runner.user_count)
                sleep(LOOK_S)

        self._looking = self._looking or spawn(look_on)

    def draw(self, **_: Any) -> None:
        """Add the timeline to the report that Locust has just written. After SIGTERM it has written none."""
        path = Path(self.options.html_file)
        if path.is_file() and path.stat().st_mtime >= min(self.timeline.users, default=0):
            path.write_text(with_timeline(path.read_text("utf-8"), self.timeline), "utf-8")

    def end(self, **_: Any) -> None:
        """A test stops; in the web interface this is the end of it."""
        if self._looking:
            self._looking.kill(block=False)
        self._measure()
        if self.environment.web_ui is not None:
            self.report()

    def _measure(self) -> None:
        self._seconds = max(time.monotonic() - self._began, 1e-9)
        self._share = (_cpu_s() - self._cpu_s) / self._seconds

    def record(self, name: str, response_time: float, exception: BaseException | None, **_: Any) -> None:
        """Locust's ``request`` event; ``response_time`` in milliseconds."""
        self.timeline.request(time.time(), response_time, failed=exception is not None)
        if exception is None:
            self.latencies.succeeded(name, response_time / 1e3)
        else:
            self.latencies.failed(name, str(exception))

    def send(self, data: dict[str, Any], **_: Any) -> None:
        """A worker's figures since the last time, to the master."""
        self._measure()
        data["dkv"] = {**self.latencies.encode(), "share": self._share, "seconds": self.timeline.take()}
        data["dkv"]["nodes"] = self.timeline.shares.take()
        self.latencies = Latencies()

    def receive(self, data: dict[str, Any], **_: Any) -> None:
        """At the master. A worker reports as soon as it is connected, which may be before it has this class."""
        if measured := data.get("dkv"):
            self.latencies.add(measured)
            self.timeline.add(measured.get("seconds", ()))
            self.timeline.shares.add(measured.get("nodes", ()))
            self._worker_share = max(self._worker_share, measured["share"])

    def report(self, **_: Any) -> None:
        """The table, after Locust's own."""
        if isinstance(self.environment.runner, WorkerRunner):
            return
        share = max(self._share, self._worker_share)
        nodes = len(self.foreign.nodes if self.foreign else self.nodes.known)
        lines = [
            f"\n{self.options.dkv_system}: {nodes} node{'s' * (nodes != 1)}, {self._seconds:.1f} s, closed loop",
            *self.latencies.lines(self._seconds),
            *self.timeline.shares.lines(() if self.foreign else self.nodes.known),
            f"load generator: {share:.0%} of a core",
        ]
        if share > GENERATOR_SHARE_MAX:
            lines += [
                "WARNING: the load generator was too busy: these latencies contain its own queue. Use fewer users,",
                "a longer --dkv-think-time, or --processes.",
            ]
        # With --json standard output belongs to a program: the table goes where Locust's own does.
        say = logging.getLogger("locust.stats_logger").info if self.options.json else print
        for line in lines:
            say(line)


def _cpu_s() -> float:
    times = psutil.Process().cpu_times()
    return float(times.user + times.system)


def _add_flags(parser: Any) -> None:
    group = parser.add_argument_group("dkv")
    group.add_argument("--dkv-run-dir", default="", help="of dkv-harness (default: $DKV_RUN_DIR, else .dkv)")
    group.add_argument("--dkv-system", default="dkv", help="another store: etcd, redis, …, or package.module:Class")
    group.add_argument("--dkv-nodes", type=int, default=3, help="of another store, started if no --host is given (3)")
    group.add_argument(
        "--dkv-ramp",
        default="",
        metavar="TIME:USERS,…",
        help="in place of -u and -r: 30s:100,2m:100,10s:0 rises to 100 users in 30 s, holds them, and falls to none",
    )

    def add(flag: str, default: Any, told: str, choices: tuple[str, ...] | None = None) -> None:
        action = group.add_argument(flag, type=type(default), default=default, help=told, choices=choices)
        action.include_in_web_ui = True  # Locust's own ``add_argument`` says so for the parser, but not for a group

    add("--dkv-keys", 10_000, "how many keys there are (10000)")
    add("--dkv-zipf", 0.99, "how skewed: 0 = every key alike (0.99, as YCSB)")
    add("--dkv-value-size", 100, "bytes of each value (100)")
    add("--dkv-level", "linearizable", "of reads", ("linearizable", "weak", "none", "strong"))
    add("--dkv-think-time", 0.02, "seconds between a user's requests (0.02)")
    add("--dkv-timeout", 5.0, "seconds that a user waits for a reply (5)")


def _init(environment: Any, **_: Any) -> None:
    # gevent's clock stood still while everything was imported: Locust's --run-time would be over by so much too early.
    get_hub().loop.update_now()
    is_worker = isinstance(environment.runner, WorkerRunner)
    if is_worker:
        environment.parsed_options.json = False  # of --processes each would print its own beside the master's
        environment.parsed_options.json_file = None
    try:
        if not is_worker:
            choices.follow_ramp(environment)
            choices.drop_idle_users(environment)
        run = Run(environment, waits=is_worker and not environment.host)
    except (NoCluster, ValueError) as error:
        sys.exit(f"dkv: {error}")
    environment.dkv = run
    events.test_start.add_listener(run.begin)
    events.test_stop.add_listener(run.end)
    events.request.add_listener(run.record)
    events.report_to_master.add_listener(run.send)
    events.worker_report.add_listener(run.receive)
    if environment.parsed_options.html_file and not is_worker:
        events.test_start.add_listener(run.observe)
        events.quit.add_listener(run.draw)
    if environment.web_ui is None:
        events.quit.add_listener(run.report)


@cache
def install() -> None:
    """Register flags and listeners with Locust; from every file of users, so that each works alone; once."""
    events.init_command_line_parser.add_listener(_add_flags)
    events.init.add_listener(_init)
