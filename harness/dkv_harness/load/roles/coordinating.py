"""The role of the Locust process that leads a test, polls the cluster and judges: the master, or the only process."""

from __future__ import annotations

import logging
import math
import sys
import uuid
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gevent import GreenletExit, sleep, spawn
from gevent.lock import RLock

from dkv.notation import counted
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import event_list
from dkv_harness.load.clients import missing_credentials
from dkv_harness.load.cluster import polling, usage
from dkv_harness.load.cluster.preload import Preload
from dkv_harness.load.counters.allowance import RequestsMade, WorkerLimits
from dkv_harness.load.counters.calls import ALLOWANCE_POLL_S
from dkv_harness.load.counters.ledger import Users
from dkv_harness.load.counters.requirement import REQUESTS, check_names
from dkv_harness.load.counters.timeline import Timeline
from dkv_harness.load.counters.window import BY_LOCUST, Window
from dkv_harness.load.events.course import Course
from dkv_harness.load.events.event_run import EventRun
from dkv_harness.load.fleet.fleets import Orders
from dkv_harness.load.fleet.shape import shape_of
from dkv_harness.load.light import plain
from dkv_harness.load.options import flags, named_setup
from dkv_harness.load.options.edits import Edits
from dkv_harness.load.pacing import choices, limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.pacing.rise import HOLD_S, Rise
from dkv_harness.load.pages import page, results
from dkv_harness.load.patches import listeners, parts, runners
from dkv_harness.load.patches.exits import is_success
from dkv_harness.load.patches.raised import DEFECT, RAISED
from dkv_harness.load.patches.runners import runner_of
from dkv_harness.load.roles import exceptions, summary, worker_clock
from dkv_harness.load.roles.keeping import Keeper
from dkv_harness.load.roles.last_statistics import LastStatistics
from dkv_harness.load.roles.observing import Observer
from dkv_harness.load.roles.run_state import Run
from dkv_harness.load.roles.run_timer import RunTimer
from dkv_harness.load.roles.sending import SendingRun
from dkv_harness.load.roles.workers import BRIEFING, EXCEPTIONS, LEDGER, MADE, RESET, Briefing, Workers
from dkv_harness.load.verdict import answer, blind_spots, differences, screen, so_far
from dkv_harness.load.verdict.judging import Happened, fault_warnings, judge
from dkv_harness.load.verdict.screen import Rank
from dkv_harness.load.verdict.verdict import Cause, Reason, Verdict
from dkv_harness.results import fleet_rows
from dkv_harness.results.causes import Fault
from dkv_harness.results.measurements import Cell
from dkv_harness.results.record import Affects, Caveat
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.runtime.terminal import clean
from dkv_harness.workloads import ycsb

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

LIMITS_S = 0.05
"""How often a master divides the rest of ``--dkv-requests`` anew. A test's end is measured up to that much late."""
WRITERS = "writers"
"""The process name under which a Locust master records its own requests.

A master sends only the writes that change the keys which ``FleetUser`` instances watch.
"""


class Phase(Enum):
    """The phase of the latest test.

    Once a test has left IDLE, the process exits with code 0 only if the test's verdict allows that.
    """

    IDLE = auto()
    STARTING = auto()
    """The locustfile's ``test_start`` listeners are running, or the test ended inside one of them."""
    PREPARING = auto()
    MEASURING = auto()
    """The load has begun, and is not judged yet."""
    OVER = auto()
    """The test was judged or refused, or its preparation broke off."""


class CoordinatingRun(Run):
    """Checks the flags, leads each test to its end, and gives its verdict."""

    def __init__(self, environment: Environment) -> None:
        options = flags.completed(environment.parsed_options)
        self._timer = RunTimer(options)
        setup = named_setup.take(options)
        super().__init__(environment)
        self.cluster.setup = setup
        self._last_section = ""
        """The page's section on the last test that was judged. A refused start leaves it on the page."""
        self._last_statistics: LastStatistics | None = None
        """Locust's statistics from before the page's Start, until the new test has begun."""
        self.refusal = ""
        """Why the last test did not start."""
        self.verdict: Verdict | None = None
        """The verdict on the last test."""
        self._keeper = Keeper(self)
        self._preload = Preload(self.options, self.say)
        self._faults: list[Fault] = []
        """The faults that were already active in the cluster before the test."""
        self._unprinted: list[screen.Line] = []
        self._concluded: list[str] = []
        """The conclusion that was printed for the last test."""
        self._is_kept = False
        self._cell: Cell
        """The load of the last test that was judged."""
        self._said = 0
        """The number of lines that were printed since the last report."""
        self._ending = RLock()
        """A lock that is held during a test's clean-up.

        If a signal arrives meanwhile, the lock delays the test's verdict until the clean-up is done.
        """
        self._phase = Phase.IDLE
        self._is_dismissing = False
        """Whether the master was asked to quit while a test was running.

        In that case the workers finish after the test has ended at the master, and the verdict must wait for them.
        """
        self._failures_judged = 0

    def listen(self, hooks: Any) -> None:
        listeners.add(hooks.quitting, self.quitting)
        # Locust calls these in reverse. The verdict comes last, so that a locustfile's own exit code is a part of it.
        listeners.add_first(hooks.quitting, self.decide)
        listeners.add(hooks.quit, self.decide)  # Once more, for what the locustfile's ``quit`` listeners have raised.
        listeners.add(hooks.quit, self.report)
        listeners.add(hooks.spawning_complete, self.spawned)
        listeners.add(hooks.reset_stats, self._clear_page)
        if getattr(self.options, "html_file", None):
            listeners.add(hooks.quit, self.draw)
        if self.environment.web_ui:
            app = self.environment.web_ui.app
            parts.exit_without({*page.GUARDED_VIEWS} - {*(app.view_functions if app else ())})
            page.extend(
                self.environment.web_ui,
                self.section,
                self._after_form,
                self._is_preparing,
                self._before_form,
                self._limit_per_s,
            )
            runners.delay_timer(self.environment.web_ui, self._timer.wait_until_over)
        super().listen(hooks)

    def say(self, *lines: str, end: str = "\n") -> None:
        """Print lines. With ``--json`` they go to stderr, so that stdout holds only JSON."""
        self._said += ("\n".join(lines) + end).count("\n")
        print(*lines, sep="\n", end=end, file=sys.stderr if getattr(self.options, "json", False) else None, flush=True)

    # Starting a test.

    def starting(self, **_: Any) -> None:
        if self.environment.web_ui and not self.refusal:
            self._last_section = self.section() if self.verdict else ""
        self.refusal = ""
        self._timer.restart()
        with self._ending:
            self._phase = Phase.STARTING
            self.verdict = None
            CLOCK.pin()
            super().starting()

    def begin(self, **_: Any) -> None:
        with self._ending:
            self._phase = Phase.PREPARING
            self.verdict = None
            try:
                with self._timer.preparing():
                    super().begin()
            except BaseException:
                self._phase = Phase.OVER
                raise
            finally:
                self._last_statistics = None
            self._phase = Phase.MEASURING

    @property
    def _has_our_users(self) -> bool:
        return any(map(choices.is_ours, self.environment.user_classes))

    @property
    def _has_http_users(self) -> bool:
        """Whether a rate could apply to an application's users. ``measure`` forbids that for a rate of its own."""
        has_any = any(map(choices.is_application_over_http, self.environment.user_classes))
        return has_any and not getattr(self.options, "dkv_own_pace", False)

    @property
    def _fleet_classes(self) -> list[Any]:
        return [*filter(choices.is_fleet, self.environment.user_classes)]

    @property
    def _has_only_packaged_users(self) -> bool:
        return all(map(choices.is_packaged, self.environment.user_classes))

    def _check_users(self) -> None:
        """Raise ValueError if a fleet class has an invalid attribute, or a requirement names a request that no user
        sends.
        """
        plan = self.plan
        for user in self._fleet_classes:
            shape_of(user, "", plan.changes_per_s)
        if self._has_only_packaged_users:
            names = REQUESTS if plan.has_our_users or not plan.has_fleet else ()
            check_names(plan.terms, names + (fleet_rows.NAMES if plan.has_fleet else ()))

    def prepare(self, *, may_start: bool = True, may_get_host: bool = False) -> None:
        """Read and validate the flags, find or start the cluster, and preload the keys.

        ``may_get_host`` says that the locustfile's listeners have not run yet, and may still set an application's host.
        """
        options = self.options
        plan = flags.plan_of(
            options,
            can_pace=self._has_our_users,
            has_http_users=self._has_http_users,
            has_fleet=bool(self._fleet_classes),
            services=self.cluster.service_names() if options.dkv_events else (),
        )
        self._adopt(plan)
        self._check_users()
        flags.check_run_time(plan, options.dkv_event_time, self._timer.run_time_s)
        self._keeper.reserve()
        if options.dkv_system != "dkv" and plan.workload and ycsb.Operation.SCAN in plan.workload.per_cent:
            raise ValueError(f"--dkv-workload {options.dkv_workload} needs scans, which an adapter does not have")
        uses_cluster = plan.has_our_users or plan.has_fleet
        starts_cluster = options.dkv_nodes or self.cluster.setup.path or self.foreign
        if may_get_host and not (uses_cluster or self.environment.host or starts_cluster):
            self.cluster.aim_for_now(plan.events, may_start=may_start)
            return
        if sentence := self.cluster.aim(plan.events, may_start=may_start):
            self.say(sentence)
        self._note_faults()
        if plan.events:
            self._check_node_names()
        if plan.workload or plan.events or may_start:
            self._preload.prepare(self.cluster, self.environment, plan)

    def _check_node_names(self) -> None:
        plan = self.plan
        roster = self.cluster.owned().load()
        event_list.check_names(plan.events, list(roster.names) if roster else [])
        if roster and plan.repeat > 1:
            event_list.check_enough_names(plan.schedule, roster.next_number)

    def _note_faults(self) -> None:
        """Print a warning for each fault that is active in the cluster and was not reported before.

        ``prepare`` calls this twice for one test, so faults that were already reported are skipped. The warnings come
        before the preloading of keys, because a fault can make that slow.
        """
        known = self._faults
        self._faults = self.cluster.active_faults()
        for warning in fault_warnings(fault for fault in self._faults if fault not in known):
            self.say(f"dkv: {warning}")

    def _refuse(self, error: str) -> None:
        """Abort the test before any load, by killing the greenlet that starts it."""
        super()._refuse(error)
        if self._last_statistics and self._last_section:
            self._last_statistics.restore()
        self.refusal = error
        self.end()
        raise GreenletExit

    def _is_preparing(self) -> bool:
        return self._phase is Phase.PREPARING

    def _limit_per_s(self) -> float | None:
        """Return the highest rate that held, if the last test was a search that is over."""
        if self.is_running or self._is_page_cleared or not self._course.steps:
            return None
        held = limit.best(self._course.steps)
        return held.rate_per_s if held else 0

    def _before_form(self, form: Mapping[str, str]) -> None:
        """Note the form of Start or Edit, which Locust is about to apply."""
        has_run_time = bool(form.get("run_time"))
        if self._phase in (Phase.IDLE, Phase.OVER):
            self._timer.note_start_form(has_run_time=has_run_time)
            self._last_statistics = LastStatistics(self.environment)
            return
        self._undone_edits.clear()
        if has_run_time:
            self._timer.note_edited_run_time()

    def _after_form(self) -> str:
        """Return why the test was refused, or "". Under a load shape, Locust has no timer for the run time."""
        self.hide_secrets()
        has_timer = self._timer.is_of_page and self._timer.run_time_s and not self.environment.shape_class
        if has_timer and self._phase is not Phase.OVER:
            runners.restore_timer(self.environment.web_ui)
        return self.refusal

    def _clear(self) -> None:
        super()._clear()
        self._observer = Observer(self.environment, self.options, self._timer)
        self._added_before = self._answered_before = 0
        self._stopped_s = math.inf
        self._is_page_cleared = False
        self._warnings: list[str] = []
        self._undone_edits: list[str] = []
        """Why the page's latest edit was not applied."""
        self._troubles: list[Reason] = []
        self._edits = Edits(self.options, is_rate_of_fleet=self.plan.has_fleet and not self.plan.has_our_users)
        self._fleet_orders = Orders(uuid.uuid4().hex[:8])
        self._rise = Rise(shape.stages if isinstance(shape := self.environment.shape_class, choices.Ramp) else ())
        self._events = EventRun(self.cluster, self.ledger, self.options.dkv_event_time)
        self._course = Course(self, self._events, self._edits)

    def _start(self) -> None:
        plan = self.plan
        options = self.options
        self._observer.note_start(plan, self.cluster, self._preload, self._faults)
        is_shown = bool(getattr(options, "html_file", None) or self.environment.web_ui)
        has_event_terms = any(term.event is not None for term in plan.terms)
        self.ledger.keeps_seconds = self._keeper.may_keep or is_shown or has_event_terms
        self.ledger.keeps_requests = self.ledger.keeps_seconds and not plan.finds_limit
        self._warn(difference.text for difference in differences.at_start(self._observer.record))
        self._warn(event_list.repetition_warnings(plan.events, plan.repeat))
        if self._keeper.may_keep:
            self._keeper.begin()
        if not self._has_our_users and has_event_terms:
            self._events.watch_traffic(self.tasks)
        if plan.events:
            if plan.rate_per_s and not str(options.dkv_rate).strip():
                self.say(
                    f"dkv: the impact of --dkv-events is measured at {plan.rate_per_s} requests per second; "
                    "--dkv-rate changes that"
                )
            self._events.prepare(plan.schedule, options.dkv_system)
        if not self.is_running:  # It was stopped meanwhile.
            raise GreenletExit
        super()._start()
        self.tasks.spawn(self._supervise)
        self._start_writers()
        if self.ledger.keeps_requests:
            self.tasks.spawn(self._events.keep_folding, self.collect)
        if self.ledger.keeps_seconds:
            self.tasks.spawn(polling.conditions, self.cluster, self.timeline, self._users, self.tasks)
        machine = usage.Machine(self.cluster.run_dir, knows_all=self._knows_local_processes(), answered=self._answered)
        self.tasks.spawn(polling.usage, machine, self.ledger)
        self.tasks.spawn(polling.metrics, self.cluster, self.ledger)
        if plan.rate_per_s or plan.events:
            self.tasks.spawn(self._course.follow).link(lambda _: self._end_test())
        if plan.requests:
            self.tasks.spawn(self._wait_for_requests, plan.requests).link(lambda _: self._end_test())

    def _wait_for_requests(self, total: int) -> None:
        """Return when that many requests have ended. At a rate, return when they have begun, since more become due.

        The end of the test then waits for their answers.
        """
        made = RequestsMade()
        while (made.begun if self.plan.rate_per_s else made.ended) < total:
            made = self._next_requests_made()
        self._observer.has_all_requests = True

    @abstractmethod
    def _next_requests_made(self) -> RequestsMade:
        """Wait a moment, and return the count of all processes' requests."""

    def _start_writers(self) -> None:
        if self.fleets is None:
            return
        polled = self.timeline
        if not self.ledger.keeps_seconds:  # The test records no polls, but the writers must know of the leader.
            polled = Timeline()
            self.tasks.spawn(polling.conditions, self.cluster, polled, self._users, self.tasks)
        for user in self._fleet_classes:
            self.fleets.start_writer(user, self.tasks, polled)
        if self.ledger.keeps_requests:
            self.tasks.spawn(polling.watchers, self.cluster, self.timeline)

    def _orders(self) -> Orders:
        return self._fleet_orders

    def _knows_local_processes(self) -> bool:
        """Whether dkv can identify every process on this machine that belongs to the test.

        It can if they all descend from Locust or from the testbed. It cannot if a local node was started in another
        way.
        """
        return bool(self.cluster.run_dir) or not any(map(usage.is_on_this_machine, self.cluster.addresses))

    # While a test runs.

    def keep_step(self, step: Step) -> None:
        self._keeper.keep_step(step)

    def _warn(self, sentences: Iterable[str]) -> None:
        self._warnings += _logged(sentences)

    def _supervise(self) -> None:
        """Until killed, count the running users, and apply the changes that are made in the web UI's Edit form."""
        while True:
            since_s = CLOCK.now_s()
            sleep(polling.POLL_S)
            self.window.user_s += self._observer.count_users() * (CLOCK.now_s() - max(since_s, self.window.began_s))
            self._undone_edits += _logged(self._edits.follow())

    def _users(self) -> int:
        return int(runner_of(self.environment).user_count + self._added_before + self.window.counts["added"])

    def _answered(self) -> int:
        return self._answered_before + self.window.answered.total()

    def spawned(self, user_count: int, **_: Any) -> None:
        """Record that Locust has finished spawning ``user_count`` users.

        With ``--reset-stats``, reset the statistics if the number of users is still in its initial ramp-up.
        """
        self._observer.note_spawned(user_count)
        wanted = runner_of(self.environment).target_user_count
        have_events_begun = self.plan.events and self._course.all_spawned.is_set()
        if self._leaves_out_rise and not have_events_begun and self._rise.continues_to(wanted):
            logging.getLogger(__name__).info("Resetting stats")
            self._reset_everywhere()
            self.tasks.spawn(self._note_hold, wanted)
        if self.plan.rate_per_s and not self._course.all_spawned.is_set():
            self._warn(choices.left_out(self.environment))
        self._course.all_spawned.set()

    def _reset_everywhere(self) -> None:
        self.environment.stats.reset_all()

    def _note_hold(self, users: int) -> None:
        sleep(HOLD_S)
        if runner_of(self.environment).target_user_count == users:
            self._rise.held(users)

    def cut(self) -> Window:
        """End the current measurement window, start a new one, and return the ended window."""
        self.collect()
        window = self.ledger.cut()
        self._added_before += window.counts["added"]
        self._answered_before += window.answered.total()
        return window

    def reset(self, **_: Any) -> None:
        """Reset dkv's statistics along with Locust's. The chart is kept, and a search for the limit is not affected."""
        super().reset()
        if self.is_running and not self.plan.finds_limit:
            self.cut()
            self.timeline.shares.take()

    def _clear_page(self, **_: Any) -> None:
        """Handle the web UI's Reset button after a test, by removing dkv's section from the page.

        The test's verdict is kept, and still decides the exit code.
        """
        if self._phase is Phase.OVER:
            self._is_page_cleared = True
            self._last_section = ""

    # Ending a test.

    def _end_test(self) -> None:
        runner = runner_of(self.environment)
        web_ui = self.environment.web_ui
        if not self.is_running:
            return
        if web_ui is None:
            runner.quit()
            return
        runner.stop()
        if (autoquit_s := getattr(self.options, "autoquit", -1)) >= 0:
            sleep(autoquit_s)
            runner.quit()
            web_ui.stop()

    def _close(self, **_: Any) -> None:
        """End the measured interval.

        If Locust's ``--run-time`` timer has expired, first continue until that whole time was really measured. Locust's
        timer expires too early, because it includes the time in which the users were connecting.
        """
        timer = self._timer
        is_time_up = self.is_running and timer.is_over(timer.elapsed_s)
        if is_time_up and not (self._course.is_over or runners.is_stopped_by_locustfile()):
            self._course.make_up_for_warm_up(timer.run_time_s or 0)
        super()._close()

    def _stop(self) -> None:
        self._preload.forget()
        has_error = bool(self._course.trouble or self._events.error)
        self._observer.note_stop(self.plan, self._course, has_error=has_error)
        self._stopped_s = CLOCK.now_s()
        self._events.stop_clock()
        super()._stop()

    def end(self, **_: Any) -> None:
        """Clean up after a test. With the web UI, Locust keeps running, so the test is also judged and reported now."""
        with self._ending:
            super().end()
            self._events.finish()
            if self.environment.web_ui is not None and self._phase is Phase.MEASURING and not self._is_dismissing:
                self.report()
        # Locust only stops a test that has lost its last worker or raised StopTest, and would then wait for ever.
        if self._is_last_test() and self.environment.web_ui is None and hasattr(self.options, "locustfile"):
            spawn(runner_of(self.environment).quit)

    def _is_last_test(self) -> bool:
        """Whether Locust can quit after this test. If not, the locustfile may still start another test."""
        return bool(self.refusal or self.cluster.lacks_host or self.plan.events or self.plan.finds_limit)

    def quitting(self, **_: Any) -> None:
        """Stop a test that still runs when Locust quits, as after a signal."""
        if self.is_running:
            runner_of(self.environment).stop()
        with self._ending:
            self._events.finish()

    def decide(self, **_: Any) -> None:
        """Set Locust's exit code from the verdict, unless a locustfile has already set a failing one."""
        if self.verdict is not None and (late := [*self._after_verdict()]):
            self.verdict = replace(self.verdict, reasons=[*self.verdict.reasons, *late])
            self._failures_judged = self.window.counts[BY_LOCUST]
        self._judge()
        if self.environment.process_exit_code:
            return
        if self.verdict is not None:
            self.environment.process_exit_code = self.verdict.exit_code
        elif self._phase is not Phase.IDLE:
            when = "within a test_start listener" if self._phase is Phase.STARTING else "while it was being prepared"
            if RAISED.has_defect:
                self.say(f"dkv: {DEFECT}")
            elif not self.refusal:
                self.say(f"dkv: the test ended {when}, so nothing was measured")
            self.environment.process_exit_code = 2 if RAISED.is_flagged else 1  # As in Locust.

    def breaking_off(self, error: SystemExit) -> None:
        if is_success(error) and self._phase is not Phase.IDLE:
            unjudged = "dkv: sys.exit() ended the test before its verdict; end a test by environment.runner.quit()"
            error.code = unjudged if self.verdict is None else self.verdict.exit_code

    def _after_verdict(self) -> Iterator[Reason]:
        """Yield the failure reasons that arose after a test's verdict was given.

        With the web UI, Locust keeps running after the verdict. An example is an exception in a ``quitting`` listener.
        """
        assert self.verdict is not None, "no test was judged"
        yield from (reason for reason in self._exceptions() if reason.cause not in self.verdict.causes)
        is_excused = self.plan.terms or not self.verdict.code_on_error or self.environment.process_exit_code == 0
        if (failed := self.window.counts[BY_LOCUST] - self._failures_judged) > 0 and not is_excused:
            yield Reason(Cause.FAILURES, f"{failed:,} failed after the test's end")

    def _crashes(self) -> list[Reason]:
        return [
            Reason(Cause.SERVICE_CRASH if crash.is_service else Cause.CRASH, f"{crash.node} crashed: it {crash.how}")
            for crash in self._events.seen().crashes
        ]

    def _all_troubles(self) -> Iterator[Reason]:
        yield from (*self._crashes(), *self._troubles)
        if self._events.error:
            yield Reason(Cause.EVENT, masked(self._events.error))
        yield from self._exceptions()

    def _exceptions(self) -> Iterator[Reason]:
        return exceptions.take_reasons(self.environment.runner)

    def _happened(self) -> Happened:
        return replace(
            self._events.happened(self.ledger.frozen_s, self._stopped_s),
            is_of_service=self.cluster.is_service_loaded(),
            steps=self._course.steps,
            stages=self._course.stages,
            requests_by_locust=self.environment.stats.total.num_requests,
            troubles=[*self._all_troubles()],
            load=self._observer.finished(self.ledger, self._course),
            own_exit_code=self.environment.process_exit_code,
            stored_keys=self._preload.stored_keys,
            given_up=self._course.trouble,
            proxy=self.cluster.proxy,
            has_tls=self.cluster.access.tls is not None,
            unapplied=[*self.skipped_settings, *self._warnings, *self._undone_edits],
            has_cluster=bool(self._observer.record.observed.nodes),
            names=self.cluster.names(),
            faults=self._faults,
            caveats=[*self._caveats()],
            fleet=self._observer.fleet(is_over=True),
        )

    def _caveats(self) -> Iterator[Caveat]:
        if self.cluster.other_cluster and not self._has_only_packaged_users:  # Those never read DKV_NODES.
            yield Caveat(masked(self.cluster.other_cluster), (Affects.EVENTS,))
        if self.plan.has_fleet and self.foreign and self.foreign.adapter.fleet_warning:
            yield Caveat(self.foreign.adapter.fleet_warning)
        if self.fleets:
            yield from blind_spots.of_ttls(shape.ttl_s for shape in self.fleets.untested)

    def _judge(self) -> None:
        """Give the verdict and write the files, once for each test."""
        if self._phase is not Phase.MEASURING:
            return
        self._phase = Phase.OVER
        self._failures_judged = self.window.counts[BY_LOCUST]
        verdict = judge(self.ledger, self._happened(), self.plan, getattr(self.options, "exit_code_on_error", 1))
        if verdict.window.counts[missing_credentials.COUNT]:
            advice = missing_credentials.advice(self.access, self.cluster.run_dir_of_credentials)
            verdict = replace(verdict, caveats=[*verdict.caveats, Caveat(advice)])
        verdict = replace(verdict, rate_varies=self._edits.rate_varies)
        lines = summary.of_test(self, verdict)
        crash_log = summary.of_first_crash(self, self._events.seen().crashes)
        self._unprinted = [*screen.lines(Rank.FIGURES, ""), *lines, *crash_log]
        self._concluded = []
        self._is_kept = False
        self._cell = self._cell_of_test()
        if self._keeper.must_keep(self._events):
            try:
                self._keep(verdict, [line.text for line in lines])
            except (HarnessError, OSError) as error:
                unsaved = Reason(Cause.UNSAVED, f"the run could not be saved: {error}")
                verdict = replace(verdict, reasons=[*verdict.reasons, unsaved])
        self._unprinted += verdict.ranked_table(self.timeline.zero_s)
        self.verdict = verdict
        self._faults = []

    def _cell_of_test(self) -> Cell:
        """``compare`` pairs runs by their cells, so a cell has the users that were asked for if not all started."""
        observed = self._observer.record.observed
        users = self._observer.spawned_users or self._observer.target_users
        classes = [*observed.kv_classes, *observed.other_classes]
        return results.cell_of(self.options, self.plan, classes, users, observed.nodes)

    def _keep(self, verdict: Verdict, lines: list[str]) -> None:
        rates = self._edits.rates if self._edits.rate_varies else ()
        for page_line in self._keeper.keep(verdict, lines, self._events, rates, self._cell):
            self._unprinted += screen.lines(Rank.ALWAYS, page_line)
        self._is_kept = True

    def report(self, **_: Any) -> None:
        """Print the last test's results, events and verdict below Locust's own statistics.

        A second call prints only the lines that are new.
        """
        self._judge()
        if self.verdict is not None:
            *reasons, last = map(clean, self.verdict.conclusion())
            news = [line for line in reasons if line not in self._concluded]
            lines = [*self._unprinted, *screen.lines(Rank.ALWAYS, *news, last)]
            lines_max = screen.FLEET_LINES_MAX if self.plan.has_fleet else screen.LINES_MAX
            room = lines_max - self._said - len(self._warnings) if self.verdict.held else len(lines)
            self.say(*screen.fitted(lines, room, is_kept=self._is_kept))
            self._concluded = reasons
        self._unprinted = []
        self._said = 0

    def draw(self, **_: Any) -> None:
        """Add dkv's section to the ``--html`` report that Locust has just written.

        Do nothing if there is no report, as after SIGTERM.
        """
        path = Path(self.options.html_file)
        if path.is_file() and path.stat().st_mtime - CLOCK.wall_lead_s >= self.timeline.zero_s:
            path.write_text(page.with_section(path.read_text("utf-8"), self.section()), "utf-8")

    def _note_open_requests(self) -> None:
        self.collect()

    def section(self) -> str:
        """Render dkv's section of the web UI and of the HTML reports.

        While a test runs, it shows the guarantees and requirements that were already violated.
        """
        if self.refusal:
            return page.refusal(self.refusal, self._last_section)
        if self._is_page_cleared or not self.timeline.users:
            return ""
        if self.verdict is not None:
            rows = self.verdict.costs
            kept = self._keeper.path if self._is_kept else None
            top = page.answer_line(answer.sentences(self.verdict, self._cell), kept)
            top += page.verdict_banner(self.verdict)
            top += page.cause_line(self.verdict.result)
            top += page.rates_section(self.verdict.result)
        else:
            if self.is_running:
                self._note_open_requests()
            rows = self._events.rows_so_far()
            missed = so_far.missed(self.ledger, self.plan, rows)
            top = page.banner("Failing", [*map(str, self._crashes()), *missed])
            top += page.banner("Not applied", [*self._warnings, *self._undone_edits], page.AMBER)
            top += page.banner("Warning", fault_warnings(self._faults), page.AMBER)
        top += page.worst_event(rows)
        result = self.verdict.result if self.verdict else None
        section = page.section(
            self.timeline, rows, result, is_closed_loop=self.plan.is_closed_loop, conditions=self.cluster.conditions
        )
        is_over = self.verdict is not None
        fleet = self._observer.fleet(is_over=is_over)
        return page.headline(self.timeline.headline, is_over=is_over, fleet=fleet) + top + section


def _logged(sentences: Iterable[str]) -> list[str]:
    """Log these warnings, and return them without their secrets."""
    warnings = [*map(masked, sentences)]
    for warning in warnings:
        logging.getLogger(__name__).warning("dkv: %s", warning)
    return warnings


class LocalRun(CoordinatingRun, SendingRun):
    """The only process: it leads the test, and generates its load."""

    def _next_requests_made(self) -> RequestsMade:
        sleep(ALLOWANCE_POLL_S)
        return self.requests_made()


class MasterRun(CoordinatingRun):
    """The master: it divides the rate among its workers, and adds up what they measure."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._workers = Workers(environment.runner, self.receive)
        self._lost_workers = False
        self._awaits_load = False
        self._limits = WorkerLimits(0)

    def listen(self, hooks: Any) -> None:
        super().listen(hooks)
        listeners.add(hooks.worker_report, self.receive)
        listeners.add(hooks.worker_connect, self._brief)
        runners.around_quit(self.environment.runner, self._quit)

    def _knows_local_processes(self) -> bool:
        return bool(getattr(self.options, "processes", None)) and super()._knows_local_processes()

    def _quit(self, quit_runner: Callable[[], None]) -> None:
        self._workers.quit(quit_runner, self.plan.await_s)

    def _reset_everywhere(self) -> None:
        super()._reset_everywhere()
        runner_of(self.environment).send_message(RESET)

    def _start(self) -> None:
        super()._start()
        self._awaits_load = True
        self._limits = WorkerLimits(self.plan.requests or 0)
        self._fleet_orders = self._fleet_orders._replace(contending="")
        self._brief()
        self.tasks.spawn(self._workers.follow)
        if self.fleets:
            self.tasks.spawn(self._keep_contenders)

    def _next_requests_made(self) -> RequestsMade:
        self._workers.allow(self._limits, is_paced=bool(self.plan.rate_per_s))
        sleep(LIMITS_S)
        self._workers.collect()
        return self._limits.made

    def _keep_contenders(self) -> None:
        """Until killed, keep one worker chosen as the only one whose ``FleetUser`` instances compete for the locks.

        If that worker disappears, choose another.
        """
        while True:
            worker = self._workers.steady(self._fleet_orders.contending)
            if worker != self._fleet_orders.contending:
                self._fleet_orders = self._fleet_orders._replace(contending=worker)
                self._send_briefing()
            sleep(polling.POLL_S)

    def _brief(self, client_id: str | None = None, **_: Any) -> None:
        """Send the test's details to the worker ``client_id``, or to all workers, before Locust tells them to start."""
        if self.is_running:
            worker_clock.send_first_time(self.environment.runner, client_id)
            self._send_briefing(client_id)

    def _send_briefing(self, client_id: str | None = None) -> None:
        briefing = Briefing(
            cluster=self.cluster.description,
            listed=self.plan.listed,
            can_pace=self._has_our_users,
            keeps_requests=self.ledger.keeps_requests,
            default_host=self.cluster.default_host,
            fleet=self._fleet_orders if self.plan.has_fleet else None,
            user_classes=[*self.environment.user_classes_by_name],
            why_not_light=plain.why_not(self.environment, self.plan, self.environment.user_classes),
            paces_application=self.plan.paces_application,
            services=self.cluster.services,
        )
        runner_of(self.environment).send_message(BRIEFING, briefing, client_id)

    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        return self._workers.share(rate_per_s, users)

    def provide(self, users: Mapping[str, float]) -> None:
        self._workers.provide(users)

    def receive(self, data: dict[str, Any], **_: Any) -> None:
        """Add a worker's report to the master's counts.

        The report has no ledger if the worker has no ``Run`` yet, or if its locustfile does not import dkv.
        """
        RAISED.add(data.get(EXCEPTIONS, {}))
        if MADE in data:
            worker, made = data[MADE]
            self._limits.reported[worker] = RequestsMade(*made)
        if LEDGER in data:
            if data[LEDGER]["is_running"] and self._awaits_load:  # Until now the workers' own listeners ran.
                self._awaits_load = False
                self.ledger.begin(CLOCK.now_s())
            self.ledger.add(data[LEDGER])
            if data[LEDGER]["is_running"]:
                self.ledger.advance(CLOCK.now_s())
        elif "stats_total" in data:
            self.window.counts[BY_LOCUST] += data["stats_total"]["num_failures"]

    def collect(self) -> None:
        super().collect()
        if self.fleets:  # The writers are no users, so they do not count as users that still run.
            self.ledger.users[WRITERS] = Users(self.fleets.waits(), stopped_s=0.0, delays=self.fleets.delays())
        self._workers.collect()

    def _note_open_requests(self) -> None:
        """Do nothing, since the workers' regular reports have them."""

    def _stop(self) -> None:
        self._awaits_load = False
        self._lost_workers = self._workers.are_gone
        if self._lost_workers:
            self._troubles.append(Reason(Cause.NO_LOAD, "the last worker was lost, which ended the test early"))
        self._workers.share(0, {})
        if self.fleets:
            self._fleet_orders = self._fleet_orders._replace(stopped_s=CLOCK.now_s())
            self._send_briefing()
        super()._stop()

    def _is_last_test(self) -> bool:
        return self._lost_workers or super()._is_last_test()

    def quitting(self, **_: Any) -> None:
        if self.is_running:
            self._is_dismissing = True
            runner_of(self.environment).quit()
        super().quitting()

    def breaking_off(self, error: SystemExit) -> None:
        super().breaking_off(error)
        self._workers.release()

    def _happened(self) -> Happened:
        return replace(super()._happened(), lost_users_s=self._workers.lost_users_s)

    def _exceptions(self) -> Iterator[Reason]:
        yield from super()._exceptions()
        if workers := self._workers.unfinished():
            unheard = f"{counted(len(workers), 'worker')} did not finish on_stop or a listener, which may hide an error"
            yield Reason(Cause.UNFINISHED, f"{unheard}; Locust's stop timeout gives more time")
