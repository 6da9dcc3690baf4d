"""``Run`` is the state of a load test in one Locust process.

It listens to Locust's hooks, and holds what the process's simulated users share. The process is a master, one of its
workers, or the only one. Workers generate the load; the master sets the rate, polls the cluster and reports.
"""

from __future__ import annotations

import logging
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
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import event_list
from dkv_harness.load import choices, flags, limit, page, results
from dkv_harness.load.edits import Edits
from dkv_harness.load.event_run import EventRun
from dkv_harness.load.foreign import Foreign
from dkv_harness.load.latency import Latencies
from dkv_harness.load.limit import Step
from dkv_harness.load.pacer import Pacer
from dkv_harness.load.python_client import PythonClient
from dkv_harness.load.rates import Rates
from dkv_harness.load.records import Records
from dkv_harness.load.requirement import missed_so_far, verdict_lines
from dkv_harness.load.targets import Access, NoCluster
from dkv_harness.load.timeline import Poll, Timeline
from dkv_harness.load.under_load import UnderLoad
from dkv_harness.load.verdict import Verdict
from dkv_harness.load.window import Window
from dkv_harness.load.workers import Master, Workers
from dkv_harness.measures import wording
from dkv_harness.workloads import ycsb
from dkv_harness.workloads.zipf import Zipf

events: Any = locust.events
"""Locust's events, as ``Any`` because its hooks have no types."""
POLL_S = 0.25
"""How often the cluster is polled for the chart. Elections take longer, so none is missed."""
PROCESSES_S = 0.1
"""How often the state of the nodes' processes is polled. A poll costs a millisecond."""
SEED = 1


class Run:
    """The state of the load test in this process, stored as ``environment.dkv``.

    With Locust's web UI, one ``Run`` serves several tests in turn. The constructor raises NoCluster and ValueError.
    """

    def __init__(self, environment: Any, *, waits: bool = False) -> None:
        """If ``waits`` is true, a missing cluster is no error: the web UI or a master can name one later."""
        self.environment, self.options = environment, flags.completed(environment.parsed_options)
        vars(self.options).setdefault("dkv_keeps_requests", False)
        self.cluster = UnderLoad(environment, self.options)
        self.renew_routes = self.cluster.renew_routes
        self.plan = flags.plan_of(self.options)
        self.pacer: Pacer | None = None
        self.records: Records | None = None
        self.python_client: PythonClient | None = None
        self._is_worker = isinstance(environment.runner, WorkerRunner)
        self._master = Master(environment.runner, self.send, self._offer_here) if self._is_worker else None
        self._workers = (
            Workers(environment.runner, self.receive) if isinstance(environment.runner, MasterRunner) else None
        )
        self._out: Path | None = None
        self._tasks = Group()
        self._preloaded: object = None
        self._manifest: dict[str, Any] = {}
        self._nodes_at_start = 0
        self._is_running = self._needs_report = self._is_observed = False
        # Take over --reset-stats (see ``spawned``): Locust would reset again whenever a worker comes or goes.
        self._leaves_out_warm_up, environment.reset_stats = getattr(environment, "reset_stats", False), False
        self._clear()
        try:
            if not self._is_worker:
                self._prepare(may_start=not waits)
        except NoCluster as error:
            if not waits:
                raise
            self._say(f"dkv: no cluster yet; the page's Host field can name one ({error})")

    # Properties for the Locust users.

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

    # Starting a test.

    def _prepare(self, *, may_start: bool = True) -> None:
        options = self.options
        if options.dkv_events and not self._is_worker and not str(options.dkv_rate).strip():
            options.dkv_rate = str(flags.EVENTS_RATE_PER_S)
            self._say(f"dkv: events are measured at {options.dkv_rate} requests a second; --dkv-rate chooses another")
        self.plan = plan = flags.plan_of(options)
        out = Path(options.dkv_out).absolute() if options.dkv_out and not self._is_worker else None
        if out and out != self._out:  # Later tests from the web UI go to ``out-2`` and so on.
            results.reserve(out)
        self._out = out
        if options.dkv_system != "dkv" and plan.workload and ycsb.Operation.SCAN in plan.workload.per_cent:
            raise ValueError(f"--dkv-workload {options.dkv_workload} needs scans, which an adapter does not have")
        self.zipf, self.value = Zipf(options.dkv_keys, options.dkv_zipf), "v" * plan.value_bytes
        if sentence := self.cluster.aim(plan.events, may_start=may_start):
            self._say(sentence)
        if plan.events and not self._is_worker:
            roster = self.cluster.owned().load()
            event_list.check_names(plan.events, list(roster.names) if roster else [])
            options.dkv_events = "; ".join(map(str, plan.events))  # A worker may not have the @FILE.
        wanted = (self.environment.host, options.dkv_keys, plan.value_bytes)
        if plan.workload and not self._is_worker and self._preloaded != wanted:
            self._say(f"{options.dkv_workload} ({plan.workload.title}): writing {options.dkv_keys:,} records first")
            self.cluster.fill(self.value)
            self._preloaded = wanted

    def begin(self, **_: Any) -> None:
        """Start a test. The web UI may have changed the host and the flags since the last one."""
        self.pacer = self.records = self.python_client = None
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
        self._is_running = self._needs_report = True
        if plan.workload:
            own_skew = None if options.dkv_zipf == ycsb.THETA else self.zipf
            self.records = Records(plan.workload, options.dkv_keys, uuid.uuid4().hex[:8], own_skew)
        if plan.rate_per_s and not self._workers:
            self.pacer = Pacer(self.environment, lambda: self.window)
        self._tasks.spawn(self.cluster.follow_members)
        if not self._workers and plan.client == flags.RAW:
            self._tasks.spawn(self.cluster.follow_health)
        elif not self._workers:
            self.python_client = PythonClient(
                self.nodes.known,
                self.access,
                options.dkv_timeout,
                lambda node: self.timeline.shares.answered(node, time.time()),
                is_async=plan.client == flags.ASYNC,
            )
        has_report = getattr(options, "html_file", None) or getattr(self.environment, "web_ui", None)
        self._is_observed = self._is_worker or is_kept or bool(has_report or plan.events)
        if self._master:
            self._tasks.spawn(self._master.keep_reporting, self.pacer.is_ready if self.pacer else lambda: False)
            return
        options.dkv_warm_users = None
        options.dkv_keeps_requests = self._is_observed and not plan.finds_limit  # Locust sends it to the workers.
        self._nodes_at_start = len(self.cluster.addresses)
        self._tasks.spawn(self._follow_edits)
        if self._workers:
            self._tasks.spawn(self._workers.follow)
        if is_kept:
            self._tasks.spawn(self._note_version)
        if self._is_observed:
            self._tasks.spawn(self._poll_cluster)
            self._tasks.spawn(self._watch_usage)
        if plan.events:
            self._events.start(plan.events, self.cluster, options.dkv_system, self._say)
        if plan.rate_per_s:
            self._tasks.spawn(self._drive, plan.rate_per_s)

    def _refuse(self, error: Exception) -> None:
        """Report an error in the log and among Locust's failures, and abort the test before any load.

        The test is aborted by killing the greenlet that starts it. A worker only reports: there the kill would end the
        whole process, and the master has already checked the flags.
        """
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
        self._events = EventRun(self.timeline, self.options.dkv_event_time, flags.EVENT_REQUESTS_MAX)

    # While a test runs.

    def record(self, name: str, response_time: float | None, exception: BaseException | None = None, **_: Any) -> None:
        """Count a request of Locust's ``request`` event. ``response_time`` is in milliseconds, or None."""
        if exception is not None:
            self.window.latencies.failed(name, str(exception))
        elif response_time is None:
            return
        else:
            self.window.latencies.succeeded(name, response_time / 1e3)
        if self.options.dkv_keeps_requests:
            self._events.note(name, (response_time or 0) / 1e3, "" if exception is None else str(exception))
        if self._is_observed:
            self.timeline.request(time.time(), response_time or 0, failed=exception is not None)

    def send(self, data: dict[str, Any], **_: Any) -> None:
        """At a worker: move the measurements since the last report into ``data``, which is sent to the master."""
        self._count_cpu()
        window, self.window = self.window, Window(time.time())
        data["dkv"] = {**window.encode(), "seconds": self.timeline.take(), "nodes": self.timeline.shares.take()}
        data["dkv"]["requests"] = self._events.log.take()

    def receive(self, data: dict[str, Any], **_: Any) -> None:
        """At the master: add a worker's report. Reports sent before the worker had a ``Run`` have no dkv data."""
        if measured := data.get("dkv"):
            self.window.add(measured)
            self.timeline.shares.add(measured["nodes"])
            if self._events.has_room():
                self._events.log.add(measured.get("requests", ((), ())))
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
        """End the current measurement window, begin the next, and return the one that ended."""
        self._close_window()
        window, self.window = self.window, Window(self.window.ended_s)
        self._added_before += window.counts["added"]
        return window

    def reset(self, **_: Any) -> None:
        """Reset dkv's statistics along with Locust's. The chart is kept, and a search for the limit is not affected."""
        if self._is_running and not self._is_worker and not self.plan.finds_limit:
            self._cut()
            self.timeline.shares.take()

    def spawned(self, user_count: int, **_: Any) -> None:
        """With ``--reset-stats``, reset the statistics once all users run, unless they were only redistributed."""
        self._users_max = max(self._users_max, user_count)
        if self._leaves_out_warm_up and user_count != getattr(self.options, "dkv_warm_users", None):
            self.options.dkv_warm_users = user_count  # Locust sends its options to workers that join later.
            logging.getLogger(__name__).info("Resetting stats")
            self.environment.runner.stats.reset_all()
            self.reset()

    def _follow_edits(self) -> None:
        while True:
            sleep(POLL_S)
            for sentence in self._edits.follow():
                logging.getLogger(__name__).warning("dkv: %s", sentence)

    def _poll_cluster(self) -> None:
        """Poll the cluster for the timeline, until killed.

        A poll of the nodes waits a second for a silent one, so a paused node would appear in the chart only after its
        effect. The process states are therefore polled separately, and recorded with the latest poll of the nodes.
        """
        poll = Poll(())

        def note() -> None:
            harmed = self.cluster.harmed()
            users = self.environment.runner.user_count + self._added_before + self.window.counts["added"]
            self.timeline.note_poll(time.time(), [*poll.conditions, *harmed], users, poll.voters)

        def keep_polling() -> None:
            nonlocal poll
            while True:
                poll = self.cluster.poll()
                note()
                sleep(POLL_S)

        self.timeline.note_poll(time.time(), (), 0)  # The chart begins now, however long the first poll takes.
        self._tasks.spawn(keep_polling)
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

    # The open loop: load at a given rate.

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
            self.window.began_s = time.time()  # Measure from now: no user could send before.
            if self._events.driver is None:
                rates.follow(self._edits.rate_at)
            else:
                self._tasks.spawn(rates.follow, self._edits.rate_at)
                # ``join`` also returns if the driver raises. The remaining events then count as missed.
                self._tasks.spawn(self._events.driver.run).join()
        runner = self.environment.runner
        spawn(runner.quit if self.environment.web_ui is None else runner.stop)

    # Ending a test.

    def stopping(self, **_: Any) -> None:
        """End the measurement, before Locust stops its users."""
        if not self._is_running:
            return
        self._is_running, self._preloaded = False, None
        self._tasks.kill(block=False)
        blocked_s = self.pacer.stop() if self.pacer else 0
        if self._workers:
            self._lost_workers = self._workers.are_gone
            self._workers.share(0, {})
        self._close_window()
        self._events.stop_clock()
        self.window.ended_s -= blocked_s
        if self._workers and not self.plan.rate_per_s:
            self.window.ended_s = time.time()  # The workers' users kept sending while reports were collected.

    def end(self, **_: Any) -> None:
        """Clean up after a test. With the web UI, Locust keeps running, so the test is also judged and reported now."""
        self.stopping()
        if self.pacer:
            self.pacer.join()
        if self.python_client:
            self.python_client.close()
        self._events.finish()
        if self._master:
            self._master.report()
        elif self.environment.web_ui is not None:
            self.decide()
            self.report()

    def quitting(self, **_: Any) -> None:
        """Judge the test before Locust chooses its exit code. After a signal the test has to be stopped first."""
        if self._is_worker:
            return
        if self._is_running:
            runner = self.environment.runner
            (runner.quit if self._workers else runner.stop)()
        self.decide()

    def _verdict(self) -> Verdict:
        rows, history = self._events.rows(), self._events.history
        lost_users_s, rate_varies = self._workers.lost_users_s if self._workers else 0, self._edits.rate_varies
        return Verdict(self.plan, self.window, self.steps, self._lost_workers, rate_varies, rows, history, lost_users_s)

    def decide(self) -> None:
        """Set Locust's exit code from the verdict, unless a locustfile has already set a failing one."""
        environment = self.environment
        if self._needs_report and not environment.process_exit_code:
            is_broken = bool(environment.runner.exceptions or locust.log.unhandled_greenlet_exception)
            if (code := self._verdict().exit_code(is_broken=is_broken)) is not None:
                environment.process_exit_code = code

    def report(self, **_: Any) -> None:
        """Print dkv's tables after Locust's own and write the files, once for each test."""
        if self._is_worker or not self._needs_report:
            return
        self._needs_report = False
        verdict = self._verdict()
        cluster = f"{self.options.dkv_system}: {wording.count(self._nodes_at_start, 'node')}"
        lines = verdict.lines(
            cluster, self.timeline.shares.lines(() if self.foreign else self.nodes.known, self.cluster.names())
        )
        self._say("", *lines)
        if self._out or self.plan.finds_limit:
            self._write_results(verdict, lines)

    def _write_results(self, verdict: Verdict, lines: list[str]) -> None:
        options, environment = self.options, self.environment
        names = [user.__name__ for user in environment.user_classes]
        users = self._users_max or environment.runner.target_user_count
        cell = results.cell_of(options, self.plan, names, users, self._nodes_at_start)
        manifest = {**self._manifest, "load": results.load_of(options), "held": verdict.held}
        manifest["definition"] = results.definition_of(
            options, self.plan, self._edits.rates if verdict.rate_varies else ()
        )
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
            self._events.listed(options.dkv_events, self.cluster),
        )
        path = results.free_place(self._out or Path("runs", time.strftime("%Y-%m-%d-%H%M%S-limit")))
        try:
            results.write(path, outcome)
        except (HarnessError, OSError) as error:
            self._say(f"dkv: the run could not be saved: {error}")
            environment.process_exit_code = 1
        else:
            self._say(f"plots: {path / results.PAGE}")

    def draw(self, **_: Any) -> None:
        """Add the timeline to the report that Locust has just written. After SIGTERM it has written none."""
        path = Path(self.options.html_file)
        if path.is_file() and path.stat().st_mtime >= min(self.timeline.users, default=0):
            path.write_text(page.appended(path.read_text("utf-8"), self.section()), "utf-8")

    def section(self) -> str:
        """Render dkv's section of the web UI and reports. During a test it shows the requirements missed so far."""
        if not self.timeline.users:
            return ""
        if self._events.is_finished:
            return page.section(self.timeline, self._events.rows(), self._verdict().conclusion())
        rows = self._events.rows_so_far()
        return page.section(self.timeline, rows, verdict_lines(missed_so_far(self.plan.terms, rows)))

    def _say(self, *lines: str) -> None:
        """Print lines, except at a worker. With ``--json`` they go to stderr, so that stdout holds only JSON."""
        if not self._is_worker:
            print(*lines, sep="\n", file=sys.stderr if getattr(self.options, "json", False) else None, flush=True)


def attach(environment: Any, *, waits: bool = False) -> Run:
    """Create ``environment.dkv``, and register it with Locust's hooks. The environment must have a runner.

    Raises NoCluster and ValueError.
    """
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
    if web_ui := getattr(environment, "web_ui", None):
        page.extend(web_ui, run.section)
    hooks.quit.add_listener(run.report)
    hooks.quit.add_listener(run.cluster.stop)
    return run


def run_of(environment: Any) -> Run:
    """Return the environment's ``Run``. A script that runs Locust fires no ``init``, so its first user creates it."""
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
            # With --processes, each worker would print its own JSON in addition to the master's.
            options.json, options.json_file = False, None
        else:
            choices.follow_ramp(environment, options)
            choices.drop_unnamed_users(environment, options)
            choices.drop_idle_users(environment, options)
        if is_worker and environment.runner.worker_state != STATE_INIT:
            run_of(environment)  # This worker joined a running test, and was told to spawn users before ``init``.
        else:
            attach(environment, waits=has_page and not getattr(options, "autostart", False))
    except (NoCluster, ValueError) as error:
        sys.exit(f"dkv: {error}")
    # gevent's clock did not advance during the imports. Update it, or Locust's --run-time would end that much early.
    get_hub().loop.update_now()


@cache
def install() -> None:
    """Register dkv's flags and listeners with Locust, once. Every locustfile calls this, so that each works alone."""
    events.init_command_line_parser.add_listener(flags.add_flags)
    events.init.add_listener(_init)
