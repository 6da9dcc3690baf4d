"""``Course`` drives a load test from its first request to its planned end.

It follows a given request rate, a search for the highest rate, or a list of events.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

import gevent.event
from gevent import sleep
from gevent.pool import Group

from dkv_harness.experiment.event_driver import WARM_S, planned_windows
from dkv_harness.generators.schedule import RATE_PER_S_MIN
from dkv_harness.load.cluster.event_process import Order
from dkv_harness.load.counters import shortfall
from dkv_harness.load.counters.by_stage import StageMarks
from dkv_harness.load.counters.window import Window
from dkv_harness.load.events import fleet_start, quiet
from dkv_harness.load.events.event_run import EventRun
from dkv_harness.load.options import flags
from dkv_harness.load.options.edits import Edits
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.pacing.rates import READY_S, SHARE_S, Rates
from dkv_harness.load.pacing.search import Search
from dkv_harness.load.pacing.warm_up import Paced, WarmUp
from dkv_harness.load.verdict import failures
from dkv_harness.results.request_log import Request
from dkv_harness.runtime.shared_clock import CLOCK

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

LOWERINGS_MAX = 3
"""The maximum number of times that the default rate is lowered when the cluster cannot sustain it.

Each time at least halves the rate, so if three times do not help, the rate is not the problem.
"""
ORDER_S = 1.5
"""The test evaluates its baseline period at least this long before the first event that has a fixed start time.

That leaves enough time for the event to start punctually.
"""
CATCH_UP_S = 1.0
"""How long the load generator gets to catch up after it has fallen behind the requested rate.

That is enough if only a brief pause caused the backlog.
"""
OVERTIME_S_MAX = 15.0
"""The maximum time for which the load continues after the last listed event, to see whether failures stop.

Clients that reconnect slowly need about half of it.
"""
OVERTIME_POLL_S = 0.25


class Steered(Paced, Protocol):
    """The interface that ``Course`` needs from the ``Run`` whose test it drives."""

    environment: Environment
    plan: flags.Plan
    tasks: Group

    def say(self, *lines: str, end: str = "\n") -> None: ...

    def keep_step(self, step: Step) -> None: ...


class Course:
    """Drives one load test to its planned end. If that end could not be reached, ``trouble`` says why."""

    def __init__(self, run: Steered, events: EventRun, edits: Edits) -> None:
        self._run = run
        self._events = events
        self._edits = edits
        self._rates = Rates(run.environment, run.offer, lambda: run.ledger.window)
        self._warm_up = WarmUp(run, self._rates)
        self._latency_s = 0.0
        """The latency without load."""
        self._measured_from_s = math.inf
        self.steps: list[Step] = []
        self.stages = StageMarks()
        self.all_spawned = gevent.event.Event()
        self.trouble = ""
        self.is_over = False
        self._is_making_up = False

    def follow(self) -> None:
        """Drive the test, and return at its planned end. A test at a constant rate has no planned end."""
        run = self._run
        plan = self._run.plan
        if not plan.rate_per_s:
            run.say(
                "dkv: --dkv-events begins when all users have been spawned; a higher spawn rate (-r) shortens the wait"
            )
            self._wait_spawned()
            if plan.has_fleet:
                self._wait_fleet_started()
            self._wait_quiet(began_s := self._begin())
            self._run_events_and_wait(began_s)
        elif not self._rates.wait_until_ready():
            self.trouble = f"no user was ready to send within {READY_S:g} s; the log may tell why"
        elif plan.finds_limit:
            run.say(limit.HEAD)
            search = Search(run, self._rates, plan.terms, self._cut, is_of_application=plan.paces_application)
            for step in search.steps(int(plan.rate_per_s)):
                self.steps.append(step)
                run.keep_step(step)
                run.say(limit.row(step) + ("; trying again" if limit.is_repeated(self.steps) else ""))
        elif plan.events:
            self._prepare_users(plan.rate_per_s)
            self._events_at(plan.rate_per_s, LOWERINGS_MAX if self._may_lower() else 0)
        else:
            self._prepare_users(self._edits.peak_per_s)
            self._measure_from_now()
            self._rates.follow(self._rate_at)
        self.is_over = True

    def _rate_at(self, now_s: float) -> float | None:
        """Return the rate, and note where its stages begin. The last stage lasts until the test's end."""
        rate_per_s = self._edits.rate_at(now_s)
        stage = self._edits.stage_at(now_s)
        if rate_per_s is not None and stage != self.stages.stage:
            self._run.collect()
            self.stages.begin(stage, self._run.ledger.window)
        return rate_per_s

    def _prepare_users(self, rate_per_s: float) -> None:
        # The probe counts towards --dkv-requests, and so may take a tenth of them at most.
        self._latency_s = self._warm_up.probe_latency_s(min(rate_per_s, self._run.plan.requests or math.inf))
        self._warm_up.start_users(rate_per_s, self._latency_s)

    @property
    def has_warm_up(self) -> bool:
        """Whether the test begins with a warm-up that does not count towards its duration.

        It is false for ``--dkv-find-limit``, which warms up before each of its steps instead.
        """
        return bool(self._run.plan.rate_per_s) and not self._run.plan.finds_limit

    @property
    def measured_s(self) -> float:
        """The time since the warm-up has ended, or 0."""
        return max(0.0, time.monotonic() - self._measured_from_s)

    def make_up_for_warm_up(self, run_time_s: float) -> None:
        """Keep the load running until ``run_time_s`` seconds have been measured, not counting the warm-up.

        A second call, as happens at Ctrl-C, ends the first call's wait.
        """
        if self._is_making_up:
            self._is_making_up = False
            return
        self._is_making_up = self.has_warm_up
        while self._is_making_up and not self.is_over and self.measured_s < run_time_s:
            sleep(SHARE_S)

    def _wait_spawned(self) -> None:
        """Wait until all users are running.

        A Locust master reports that after one second even if its workers are still preparing data, so the workers are
        checked too.
        """
        self.all_spawned.wait()
        workers = getattr(self._run.environment.runner, "clients", None)
        until_s = time.monotonic() + READY_S
        while workers and workers.spawning and time.monotonic() < until_s:
            sleep(SHARE_S)

    def _wait_fleet_started(self) -> None:
        run = self._run
        until_s = time.monotonic() + fleet_start.START_S_MAX
        while time.monotonic() < until_s:
            sleep(fleet_start.BEHIND_S_MAX)  # Users that were just spawned have no instance yet.
            run.collect()
            if fleet_start.is_over(run.ledger.users.values()):
                return
        run.say(f"dkv: the fleet is still behind after {fleet_start.START_S_MAX:g} s; the events begin anyway")

    def _may_lower(self) -> bool:
        """Whether the rate may be lowered automatically.

        It may if the user gave no ``--dkv-rate``, no requirement is checked, and no ``--dkv-out`` saves the results.
        """
        options = self._run.options
        return not (str(options.dkv_rate).strip() or self._run.plan.terms or options.dkv_out)

    def _measure_from_now(self) -> None:
        """Leave the warm-up out of the measurement."""
        self._run.collect()
        self._run.ledger.begin(CLOCK.now_s())
        self._measured_from_s = min(self._measured_from_s, time.monotonic())

    def _cut(self) -> Window:
        """End the current step of ``--dkv-find-limit``, and return its measurements, including unanswered requests."""
        run = self._run
        run.collect()
        window, _ = failures.with_open(run.ledger, failures.Disturbances(), run.plan)
        run.cut()
        return window

    def _begin(self) -> int:
        """Wait for the next whole second, and return it as the test's time zero.

        The times in ``--dkv-events``, in the table of events and in the chart all count from it.
        """
        began_s = math.ceil(CLOCK.now_s())
        sleep(began_s - CLOCK.now_s())
        self._run.ledger.timeline.begin_at(began_s)
        self._events.windows = planned_windows(self._run.plan.schedule, began_s)
        return began_s

    def _wait_quiet(self, began_s: int) -> None:
        times_s = [began_s + event.at_s - ORDER_S for event in self._run.plan.events if event.at_s]
        until_s = min([self._events.windows[0].from_s + self._run.options.dkv_event_time, *times_s])
        sleep(max(0, until_s - WARM_S - CLOCK.now_s()))
        self._events.record()  # The first event should find writes that it could lose.
        sleep(max(0, until_s - CLOCK.now_s()))

    def _events_at(self, rate_per_s: float, lowerings: int, *, is_repeat: bool = False) -> None:
        """Run the test's events at ``rate_per_s``, after a baseline period has shown that this rate can be sustained.

        If the rate is not sustained, repeat the baseline period once. If that fails too, try a lower rate. Give up
        after the rate was lowered ``lowerings`` times.
        """
        run = self._run
        began_s = self._begin()
        self._measure_from_now()
        offering = run.tasks.spawn(self._rates.follow, lambda _: rate_per_s)
        self._wait_quiet(began_s)
        lower = self._rate_to_try(rate_per_s)
        if lower is not None:
            sleep(CATCH_UP_S)
            lower = self._rate_to_try(rate_per_s)
        if lower is None and lowerings and self._is_strained():
            lower = rate_per_s // 2
        if lower is None:
            self._run_events_and_wait(began_s)
        elif not is_repeat:
            run.say("dkv: the baseline before the first event was overloaded; repeating it")
            self._pause(offering)
            self._events_at(rate_per_s, lowerings, is_repeat=True)
        elif lower < RATE_PER_S_MIN:
            self.trouble = "no request ended before the first event: does the cluster serve?"
        elif not lowerings:
            unheld = f"{rate_per_s:,g} requests per second could not be sustained even before the first event"
            self.trouble = f"{unheld}{shortfall.cause(run.ledger.window)}; try --dkv-rate {lower:g}"
        else:
            run.say(f"dkv: {rate_per_s:g} requests per second cannot be sustained; restarting at {lower:g}")
            self._pause(offering)
            run.environment.stats.reset_all()
            run.plan = replace(run.plan, rate_per_s=lower)
            self._events_at(lower, lowerings - 1)

    def _pause(self, offering: gevent.Greenlet) -> None:
        offering.kill()
        self._warm_up.drain(self._run.plan.await_s)

    def _rate_to_try(self, rate_per_s: float) -> float | None:
        """Return a lower rate if the throughput so far is too low for ``rate_per_s``, and otherwise None.

        It counts the requests that have ended, because users cannot send faster than they get answers.
        """
        run = self._run
        run.collect()
        window = run.ledger.window
        seconds = window.seconds - self._latency_s
        if window.seconds < quiet.JUDGED_S_MIN or seconds <= 0:
            return None
        ended = window.latencies.ended_inside()
        test_s = window.seconds + flags.planned_s(run.plan.schedule, run.options.dkv_event_time)
        if shortfall.is_short(rate_per_s * seconds, ended, seconds, test_s):
            return shortfall.rate_to_try(ended / seconds)
        return None

    def _is_strained(self) -> bool:
        return quiet.is_strained(self._quiet_requests(), self._run.ledger.window.generator_share, self._latency_s)

    def _quiet_requests(self) -> list[Request]:
        return self._run.ledger.requests_around(self._events.windows[0].from_s, math.inf)

    def _run_events_and_wait(self, began_s: int) -> None:
        run = self._run
        lead_s = quiet.lead_s(() if run.plan.rate_per_s else self._quiet_requests())
        order = Order(run.plan.schedule, began_s, run.options.dkv_event_time, lead_s, CLOCK.origin_s)
        self._events.run_in_process(order, run.say)
        if self._events.error:
            return
        until_s = time.monotonic() + OVERTIME_S_MAX
        self._wait_answers(until_s)
        if self._do_failures_last():
            self._wait_failures_end(until_s)

    def _wait_answers(self, until_s: float) -> None:
        """Keep measuring until each request that is open now is answered, or has waited long enough to count as failed.

        Otherwise a hang that began near the end of the events would look like a request that is merely in flight.
        """
        run = self._run
        ended_s = CLOCK.now_s()
        events = self._events.disturbances(ended_s)
        run.collect()
        run.ledger.prolong()
        while time.monotonic() < until_s and failures.are_undecided(run.ledger, events, run.plan, ended_s):
            sleep(OVERTIME_POLL_S)
            run.collect()

    def _do_failures_last(self) -> bool:
        """Whether there are failures that would fail the test, and that may still be going on."""
        run = self._run
        run.collect()
        are_judged = getattr(run.options, "exit_code_on_error", 1)
        events = self._events.disturbances(CLOCK.now_s())
        return bool(are_judged) and any(
            failures.lasting(run.ledger, events, run.plan, self._events.windows, failures.CHANCE_TO_WAIT)
        )

    def _wait_failures_end(self, until_s: float) -> None:
        """End the measurement, but keep the load and the faults until the failures stop or ``until_s`` is reached."""
        self._run.ledger.freeze()
        self._run.say(
            f"dkv: requests still fail; the load continues until they succeed, for {OVERTIME_S_MAX:g} s at most"
        )
        while time.monotonic() < until_s and self._do_failures_last():
            sleep(OVERTIME_POLL_S)
