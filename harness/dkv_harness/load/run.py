"""One Locust process's view of the run: it follows Locust's events, and holds what all its users share."""

from __future__ import annotations

import logging
import random
import sys
import time
import uuid
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import locust
from gevent import GreenletExit, get_hub, sleep, spawn
from gevent.pool import Group
from locust.runners import STATE_INIT, MasterRunner, WorkerRunner

from dkv.client.nodes import Nodes
from dkv_harness.cluster import builds
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import event_list
from dkv_harness.experiment.event_driver import EventDriver
from dkv_harness.experiment.event_operators import ClusterOperator
from dkv_harness.load import choices, flags, limit, results
from dkv_harness.load.chart import with_timeline
from dkv_harness.load.edits import Edits
from dkv_harness.load.foreign import Foreign
from dkv_harness.load.latency import Latencies
from dkv_harness.load.limit import Step
from dkv_harness.load.pacer import Pacer
from dkv_harness.load.rates import Rates
from dkv_harness.load.records import Records
from dkv_harness.load.restorer import Restorer
from dkv_harness.load.targets import Access, NoCluster
from dkv_harness.load.timeline import Look, Timeline
from dkv_harness.load.under_load import UnderLoad
from dkv_harness.load.verdict import Verdict
from dkv_harness.load.window import Window
from dkv_harness.load.workers import Master, Workers
from dkv_harness.measures import event_costs, wording
from dkv_harness.workloads import ycsb
from dkv_harness.workloads.zipf import Zipf

events: Any = locust.events
"""Its hooks have no types."""
LOOK_S = 0.25
"""Between two looks at the cluster for the chart: elections take longer."""
PROCESSES_S = 0.1
"""Between two looks at the nodes' processes, which cost a millisecond."""
SEED = 1
WRITES = frozenset(f"kv:{name}" for name in ("set", "delete", "txn", "rmw"))
READS = frozenset(("kv:get", "kv:scan"))


class Run:
    """Shared by all users of this process. Raises NoCluster, ValueError."""

    def __init__(self, environment: Any, *, waits: bool = False) -> None:
        """``waits``: it need not find a cluster now, since a master or the page will name one when a test starts."""
        self.environment, self.options = environment, flags.completed(environment.parsed_options)
        self.cluster = UnderLoad(environment, self.options)
        self.renew_routes = self.cluster.renew_routes
        self.plan = flags.plan_of(self.options)
        self.pacer: Pacer | None = None
        self.records: Records | None = None
        self._events: EventDriver | None = None
        self._is_worker = isinstance(environment.runner, WorkerRunner)
        self._master = Master(environment.runner, self.send, self._offer_here) if self._is_worker else None
        self._workers = (
            Workers(environment.runner, self.receive) if isinstance(environment.runner, MasterRunner) else None
        )
        self._out = Path(self.options.dkv_out).absolute() if self.options.dkv_out and not self._is_worker else None
        self._tasks = Group()
        self._filled: object = None
        self._manifest: dict[str, Any] = {}
        self._nodes_at_start = 0
        self._is_running = self._is_untold = self._is_observed = False
        # Locust would reset its figures again whenever a worker comes or goes, so ``spawned`` does it in its place.
        self._leaves_out_warm_up, environment.reset_stats = getattr(environment, "reset_stats", False), False
        self._clear()
        if self._out:
            results.reserve(self._out)
        try:
            if not self._is_worker:
                self._prepare(may_start=not waits)
        except NoCluster as error:
            if not waits:
                raise
            self._say(f"dkv: no cluster yet; the page's Host field can name one ({error})")

    # What users read.

    @property
    def has_nodes(self) -> bool:
        """False at a worker that cannot use the cluster which its master named."""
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

    # A test's start.

    def _prepare(self, *, may_start: bool = True) -> None:
        options = self.options
        if options.dkv_events and not self._is_worker and not str(options.dkv_rate).strip():
            options.dkv_rate = str(flags.EVENTS_RATE_PER_S)
            self._say(f"dkv: events are measured at {options.dkv_rate} requests a second; --dkv-rate chooses another")
        self.plan = plan = flags.plan_of(options)
        if options.dkv_system != "dkv" and plan.workload and ycsb.Operation.SCAN in plan.workload.per_cent:
            raise ValueError(f"--dkv-workload {options.dkv_workload} needs scans, which an adapter does not have")
        self.zipf, self.value = Zipf(options.dkv_keys, options.dkv_zipf), "v" * plan.value_bytes
        if sentence := self.cluster.aim(may_start=may_start):
            self._say(sentence)
        if plan.events and not self._is_worker:
            roster = self.cluster.owned().load()
            event_list.check_names(plan.events, list(roster.names) if roster else [])
            options.dkv_events = "; ".join(map(str, plan.events))  # A worker may not have the file.
        wanted = (self.environment.host, options.dkv_keys, plan.value_bytes)
        if plan.workload and not self._is_worker and self._filled != wanted:
            self._say(f"{options.dkv_workload} ({plan.workload.title}): writing {options.dkv_keys:,} records first")
            self.cluster.fill(self.value)
            self._filled = wanted

    def begin(self, **_: Any) -> None:
        """A test starts; the web interface may have changed host and flags since the last one."""
        self.pacer = self.records = None
        try:
            self._prepare()
        except (NoCluster, ValueError) as error:
            self._refuse(error)
            return
        plan, options = self.plan, self.options
        if is_kept := not self._is_worker and bool(self._out or plan.finds_limit):
            versions = {"locust": f"Locust {locust.__version__}"}
            self._manifest = {"kind": "locust", **builds.part(["locust"]), "versions": versions}
        self._clear()
        self._is_running = self._is_untold = True
        if plan.workload:
            own_skew = None if options.dkv_zipf == ycsb.THETA else self.zipf
            self.records = Records(plan.workload, options.dkv_keys, uuid.uuid4().hex[:8], own_skew)
        if plan.rate_per_s and not self._workers:
            self.pacer = Pacer(self.environment, lambda: self.window)
        self._tasks.spawn(self.cluster.follow_members)
        if not self._workers:
            self._tasks.spawn(self.cluster.follow_health)
        has_report = getattr(options, "html_file", None) or getattr(self.environment, "web_ui", None)
        self._is_observed = self._is_worker or is_kept or bool(has_report)
        if self._master:
            self._tasks.spawn(self._master.keep_reporting, self.pacer.is_ready if self.pacer else lambda: False)
            return
        options.dkv_warm_users = None
        self._nodes_at_start = len(self.cluster.addresses)
        self._tasks.spawn(self._follow_edits)
        if self._workers:
            self._tasks.spawn(self._workers.follow)
        if is_kept:
            self._tasks.spawn(self._note_version)
        if self._is_observed:
            self._tasks.spawn(self._look_on)
            self._tasks.spawn(self._watch_usage)
        if plan.events:
            operator = ClusterOperator(Cluster(self.cluster.owned(), random.Random(), lambda _: None))
            self._events = EventDriver(plan.events, operator, self._say)
            self._restorer = Restorer(self.cluster.owned().path)
        if plan.rate_per_s:
            self._tasks.spawn(self._drive, plan.rate_per_s)

    def _refuse(self, error: Exception) -> None:
        """Told where people look, among the failures; and nothing is loaded instead of what they meant: the test ends
        with the greenlet that starts it. A worker's would take its whole process along; its master has looked."""
        logging.getLogger(__name__).error("dkv: %s", error)
        self.environment.events.request.fire(
            request_type="START", name="dkv", response_time=0, response_length=0, exception=error, context={}
        )
        if not self._is_worker:
            raise GreenletExit

    def _clear(self) -> None:
        self.window, self.timeline = Window(time.time()), Timeline()
        self.steps: list[Step] = []
        self._cpu_s = time.process_time()
        self._users_max = self._added_before = 0
        self._edits, self._lost_workers = Edits(self.options), False
        self._requests = event_costs.RequestLog()
        self._events = None

    # While it runs.

    def record(self, name: str, response_time: float | None, exception: BaseException | None = None, **_: Any) -> None:
        """Locust's ``request`` event; ``response_time`` in milliseconds, None for what has none."""
        if exception is not None:
            self.window.latencies.failed(name, str(exception))
        elif response_time is None:
            return
        else:
            self.window.latencies.succeeded(name, response_time / 1e3)
        if self.plan.events and (name in WRITES or name in READS):
            took_s = (response_time or 0) / 1e3
            self._requests.note(
                time.time() - took_s, took_s, name in WRITES, "" if exception is None else str(exception)
            )
        if self._is_observed:
            self.timeline.request(time.time(), response_time or 0, failed=exception is not None)

    def send(self, data: dict[str, Any], **_: Any) -> None:
        """A worker's figures since the last time, to the master."""
        self._count_cpu()
        window, self.window = self.window, Window(time.time())
        data["dkv"] = {**window.encode(), "seconds": self.timeline.take(), "nodes": self.timeline.shares.take()}
        data["dkv"]["requests"] = self._requests.take()

    def receive(self, data: dict[str, Any], **_: Any) -> None:
        """At the master. A worker reports as soon as it is connected, which may be before it has this class."""
        if measured := data.get("dkv"):
            self.window.add(measured)
            self.timeline.shares.add(measured["nodes"])
            self._requests.add(measured.get("requests", ((), ())))
            if self._is_observed:
                self.timeline.add(measured["seconds"])

    def _count_cpu(self) -> None:
        before_s, self._cpu_s = self._cpu_s, time.process_time()
        if not self._workers:
            self.window.cpu_s[getattr(self.environment.runner, "client_id", "")] += self._cpu_s - before_s

    def _close_window(self) -> None:
        ended_s = time.time()
        if self._workers:
            self._workers.collect()
        self._count_cpu()
        self.window.ended_s = ended_s

    def _cut(self) -> Window:
        """End the window and begin the next."""
        self._close_window()
        window, self.window = self.window, Window(self.window.ended_s)
        self._added_before += window.counts["added"]
        return window

    def reset(self, **_: Any) -> None:
        """Locust forgets its figures, and so does the table. The chart keeps them. A search has its own windows."""
        if self._is_running and not self._is_worker and not self.plan.finds_limit:
            self._cut()
            self.timeline.shares.take()

    def spawned(self, user_count: int, **_: Any) -> None:
        """All users are there, which ends the warm-up of ``--reset-stats``, unless they were only dealt out anew."""
        self._users_max = max(self._users_max, user_count)
        if self._leaves_out_warm_up and user_count != getattr(self.options, "dkv_warm_users", None):
            self.options.dkv_warm_users = user_count  # Locust sends its options to a worker that comes late.
            logging.getLogger(__name__).info("Resetting stats")
            self.environment.runner.stats.reset_all()
            self.reset()

    def _follow_edits(self) -> None:
        while True:
            sleep(LOOK_S)
            for sentence in self._edits.follow():
                logging.getLogger(__name__).warning("dkv: %s", sentence)

    def _look_on(self) -> None:
        """A look waits a second for a silent node, which would date a pause after its effect. So the processes are
        noted at their own pace, beside the newest look."""
        look = Look(())

        def note() -> None:
            harmed = self.cluster.harmed()
            users = self.environment.runner.user_count + self._added_before + self.window.counts["added"]
            self.timeline.looked(time.time(), [*look.conditions, *harmed], users, look.voters)

        def keep_looking() -> None:
            nonlocal look
            while True:
                look = self.cluster.look()
                note()
                sleep(LOOK_S)

        self.timeline.looked(time.time(), (), 0)  # The chart begins now, however long the first look takes.
        self._tasks.spawn(keep_looking)
        while True:
            sleep(PROCESSES_S)
            note()

    def _watch_usage(self) -> None:
        while True:
            self.timeline.used(time.time(), self.cluster.usage())
            sleep(1.001 - time.time() % 1)

    def _note_version(self) -> None:
        if version := self.cluster.version():
            self._manifest["versions"]["dkv"] = version

    # The open loop.

    def _offer_here(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        if self.pacer is None or not self.pacer.is_ready():
            return False
        self.pacer.set_rate(rate_per_s, users)
        return True

    def _drive(self, rate_per_s: float) -> None:
        rates = Rates(self.environment, self._workers.share if self._workers else self._offer_here, lambda: self.window)
        rates.wait_until_ready()
        if self.plan.finds_limit:
            self._say(limit.HEAD)
            times_s = self.options.dkv_step_time, self.options.dkv_timeout
            for step in rates.search(int(rate_per_s), self.plan.terms, self._cut, *times_s):
                self.steps.append(step)
                self._say(limit.row(step))
        else:
            self._count_cpu()
            self.window.cpu_s.clear()
            self.window.began_s = time.time()  # No user had anything to send before.
            if self._events is None:
                rates.follow(self._edits.rate_at)
            else:
                self._tasks.spawn(rates.follow, self._edits.rate_at)
                self._tasks.spawn(self._events.run).join()  # Also if it raises: the events left count as missed.
        runner = self.environment.runner
        spawn(runner.quit if self.environment.web_ui is None else runner.stop)

    # Its end.

    def stopping(self, **_: Any) -> None:
        """The measured time ends, before Locust stops its users."""
        if not self._is_running:
            return
        self._is_running, self._filled = False, None
        self._tasks.kill(block=False)
        blocked_s = self.pacer.stop() if self.pacer else 0
        if self._workers:
            self._lost_workers = self._workers.are_gone
            self._workers.share(0, {})
        self._close_window()
        self.window.ended_s -= blocked_s
        if self._workers and not self.plan.rate_per_s:
            self.window.ended_s = time.time()  # Their users have gone on while they were asked.

    def end(self, **_: Any) -> None:
        """A test has stopped; in the web interface this is the end of it."""
        self.stopping()
        if self.pacer:
            self.pacer.join()
        if self._events:
            self._restorer.restore()
        if self._master:
            self._master.report()
        elif self.environment.web_ui is not None:
            self.decide()
            self.report()

    def quitting(self, **_: Any) -> None:
        """Locust is about to choose its exit code. After a signal the test still runs."""
        if self._is_worker:
            return
        if self._is_running:
            runner = self.environment.runner
            (runner.quit if self._workers else runner.stop)()
        self.decide()

    def _verdict(self) -> Verdict:
        costs = event_costs.costs(self._requests.requests(), self._events.windows) if self._events else ()
        return Verdict(self.plan, self.window, self.steps, self._lost_workers, self._edits.rate_varies, costs)

    def decide(self) -> None:
        """Set the exit code by the requirement. A failure that a locustfile has set stays."""
        environment = self.environment
        if self._is_untold and not environment.process_exit_code:
            is_broken = bool(environment.runner.exceptions or locust.log.unhandled_greenlet_exception)
            if (code := self._verdict().exit_code(is_broken=is_broken)) is not None:
                environment.process_exit_code = code

    def report(self, **_: Any) -> None:
        """The table after Locust's own, and the files; once for each test."""
        if self._is_worker or not self._is_untold:
            return
        self._is_untold = False
        verdict = self._verdict()
        cluster = f"{self.options.dkv_system}: {wording.count(self._nodes_at_start, 'node')}"
        lines = verdict.lines(cluster, self.timeline.shares.lines(() if self.foreign else self.nodes.known))
        self._say("", *lines)
        if self._out or self.plan.finds_limit:
            self._keep(verdict, lines)

    def _keep(self, verdict: Verdict, lines: list[str]) -> None:
        options, environment = self.options, self.environment
        names = [user.__name__ for user in environment.user_classes]
        users = self._users_max or environment.runner.target_user_count
        cell = results.cell_of(options, self.plan, names, users, self._nodes_at_start)
        manifest = {**self._manifest, "load": results.load_of(options), "held": verdict.held}
        manifest["definition"] = results.definition_of(options, self._edits.rates if verdict.rate_varies else ())
        outcome = results.Outcome(
            options.dkv_system,
            cell,
            manifest,
            self.window,
            self.timeline,
            lines,
            self.steps,
            self.plan.terms,
            verdict.costs,
        )
        path = results.free_place(self._out or Path("runs", time.strftime("%Y-%m-%d-%H%M%S-limit")))
        try:
            results.write(path, outcome)
        except (HarnessError, OSError) as error:
            self._say(f"dkv: the run could not be kept: {error}")
            environment.process_exit_code = 1
        else:
            self._say(f"plots: {path / results.PAGE}")

    def draw(self, **_: Any) -> None:
        """Add the timeline to the report that Locust has just written. After SIGTERM it has written none."""
        path = Path(self.options.html_file)
        if path.is_file() and path.stat().st_mtime >= min(self.timeline.users, default=0):
            path.write_text(with_timeline(path.read_text("utf-8"), self.timeline), "utf-8")

    def draw_on_page(self, response: Any) -> Any:
        """Flask's ``after_request``: add the timeline to the report that Locust's page shows or lets download."""
        import flask  # Locust's own; it must not be imported before Locust has patched the standard library.

        if flask.request.path.endswith("/stats/report") and response.status_code == 200:
            response.set_data(with_timeline(response.get_data(as_text=True), self.timeline))
        return response

    def _say(self, *lines: str) -> None:
        """With ``--json`` standard output belongs to a program."""
        if not self._is_worker:
            print(*lines, sep="\n", file=sys.stderr if getattr(self.options, "json", False) else None, flush=True)


def attach(environment: Any, *, waits: bool = False) -> Run:
    """Make ``environment.dkv`` follow the events, once there is a runner. Raises NoCluster, ValueError."""
    run = environment.dkv = Run(environment, waits=waits)
    hooks = environment.events
    hooks.test_start.add_listener(run.begin)
    hooks.request.add_listener(run.record)
    hooks.report_to_master.add_listener(run.send)
    hooks.worker_report.add_listener(run.receive)
    hooks.spawning_complete.add_listener(run.spawned)
    hooks.reset_stats.add_listener(run.reset)
    hooks.test_stopping.add_listener(run.stopping)
    hooks.test_stop.add_listener(run.end)
    hooks.quitting.add_listener(run.quitting)
    if getattr(run.options, "html_file", None) and not isinstance(environment.runner, WorkerRunner):
        hooks.quit.add_listener(run.draw)
    if page := getattr(environment, "web_ui", None):
        page.app.after_request(run.draw_on_page)
    hooks.quit.add_listener(run.report)
    hooks.quit.add_listener(run.cluster.stop)
    return run


def run_of(environment: Any) -> Run:
    """The environment's run. A script that drives Locust has fired no ``init``, so its first user makes one."""
    if not hasattr(environment, "dkv"):
        attach(environment).begin()
    run: Run = environment.dkv
    return run


def _init(environment: Any, **_: Any) -> None:
    options = flags.completed(environment.parsed_options)
    is_worker = isinstance(environment.runner, WorkerRunner)
    has_page = getattr(environment, "web_ui", None) is not None
    try:
        if is_worker:
            options.json, options.json_file = False, None  # of --processes each would print its own beside the master's
        else:
            choices.follow_ramp(environment, options)
            choices.drop_unnamed_users(environment, options)
            choices.drop_idle_users(environment, options)
        if is_worker and environment.runner.worker_state != STATE_INIT:
            run_of(environment)  # It has joined a running test, whose first order came before this event.
        else:
            attach(environment, waits=has_page and not getattr(options, "autostart", False))
    except (NoCluster, ValueError) as error:
        sys.exit(f"dkv: {error}")
    # gevent's clock stood still while everything was imported: Locust's --run-time would be over by so much too early.
    get_hub().loop.update_now()


@cache
def install() -> None:
    """Register flags and listeners with Locust; from every file of users, so that each works alone; once."""
    events.init_command_line_parser.add_listener(flags.add_flags)
    events.init.add_listener(_init)
