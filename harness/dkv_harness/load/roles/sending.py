"""The role of a Locust process that has users: a worker, or the only process."""

from __future__ import annotations

import gc
import logging
import math
import os
import signal
import time
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

from gevent import get_hub, getcurrent, kill, sleep, spawn, spawn_later
from gevent.event import Event
from locust.runners import WorkerRunner

from dkv_harness.load.clients import open_files
from dkv_harness.load.clients.pool import Pool
from dkv_harness.load.clients.python_client import PythonClient
from dkv_harness.load.clients.records import Records
from dkv_harness.load.clients.routing import RoutedCluster, Router
from dkv_harness.load.counters.allowance import Allowance, RequestsMade
from dkv_harness.load.counters.calls import CALLS, speaks_http, wait_of
from dkv_harness.load.counters.hiccups import BEAT_S, Hiccups
from dkv_harness.load.counters.ledger import Users
from dkv_harness.load.counters.processors import Processors
from dkv_harness.load.fleet.fleets import Orders
from dkv_harness.load.light import plain
from dkv_harness.load.light.generator import LightGenerator
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import application, choices
from dkv_harness.load.pacing.pacer import Pacer
from dkv_harness.load.patches import listeners
from dkv_harness.load.patches.raised import LISTENER, RAISED
from dkv_harness.load.patches.runners import runner_of
from dkv_harness.load.roles.run_state import Run
from dkv_harness.load.roles.worker_clock import RoundTrips
from dkv_harness.load.roles.workers import ALLOW, EXCEPTIONS, LEDGER, MADE, PROVIDE, Master
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.workloads import ycsb

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

ANSWERS_POLL_S = 0.01
NOTICE_S = 1.0
"""If the wait for the last answers takes longer than this, a message is printed so that it does not look like
a hang.
"""
TIMEOUT_SLACK_S = 0.5
"""The extra time that a request gets after its timeout, to report that it has timed out."""
TIMER_S = 0.1
TIMERS_PER_READING = 7
"""The CPU counters are read once in this many iterations of a loop that sleeps for TIMER_S.

That is more often than once per second, which is what the chart needs.
"""
PARENT_S = 1.0
"""How often a worker of ``--processes`` checks that its master lives. Locust by itself takes a minute to notice."""
DISMISSAL_S = 3.0
"""How long a worker of ``--processes`` waits after Ctrl-C for its master's message that it is quitting.

The master writes the ``--html`` report before it sends that message.
"""


class SendingRun(Run):
    """Holds what the process's users share: the pacer, the workload's records and the client."""

    def _clear(self) -> None:
        super()._clear()
        self.pacer: Pacer | None = None
        self.light: LightGenerator | None = None
        """The sender of a plain test's requests. The pacer then gets no rate, so that Locust's users only wait."""
        self._why_not_light = ""
        self.records: Records | None = None
        self.python_client: PythonClient | None = None
        self._pools: WeakValueDictionary[object, Pool] = WeakValueDictionary()
        self._cpu_counters = Processors()
        self.awaits_answers = False
        """Whether the test has ended and is waiting for its last answers. While it is true, dkv's users send no new
        requests.
        """

    def _start(self) -> None:
        super()._start()
        plan = self.plan
        options = self.options
        CALLS.ledger = self.ledger
        CALLS.allowance = Allowance(self._first_allowance() if plan.requests else math.inf)
        CALLS.has_stop_timeout = bool(self.environment.stop_timeout)
        CALLS.user_ended_s = CLOCK.now_s()
        open_files.raise_limit()
        gc.freeze()  # A collection of the imported modules' objects would hold up all users for a tenth of a second.
        if plan.workload:
            own_skew = None if options.dkv_zipf == ycsb.THETA else self.zipf
            self.records = Records(plan.workload, options.dkv_keys, uuid.uuid4().hex[:8], own_skew)
        if plan.rate_per_s:
            users_dial = plan.has_our_users and plan.client != flags.RAW and self.access.tls is not None
            self.pacer = Pacer(self.environment, lambda: self.window, users_dial=users_dial)
        if plan.client == flags.RAW:
            self.tasks.spawn(self.cluster.follow_health)
        elif self.cluster.addresses:
            self.python_client = PythonClient(
                self.nodes.known,
                self.access,
                options.dkv_timeout,
                lambda node: self.timeline.shares.answered(node, CLOCK.now_s()),
                is_async=plan.client == flags.ASYNC,
                spreads_reads=options.dkv_reads == flags.SPREAD,
                expects_failover=bool(plan.events),
            )
        self.tasks.spawn(self._watch_loop)
        # Another kind of user may block the process while it waits, and a stall would then look like its own pause.
        if self.ledger.keeps_requests and all(map(speaks_http, self.environment.user_classes)):
            self._pauses = Hiccups(CLOCK.now_s())
            self.tasks.spawn(self._beat, self._pauses)
        if plan.rate_per_s and plan.has_our_users and self.has_nodes:
            self._why_not_light = self._why_not_plain()
            if not self._why_not_light:
                self.light = LightGenerator(self, self._pauses)
                _replace_sigint(signal.default_int_handler, _interrupt_between_greenlets)

    def _first_allowance(self) -> float:
        return self.plan.requests or 0

    def _why_not_plain(self) -> str:
        return plain.why_not(self.environment, self.plan, self.environment.user_classes)

    def _beat(self, pauses: Hiccups) -> None:
        with get_hub().loop.timer(BEAT_S, BEAT_S) as timer:  # Cheaper than waking a greenlet each time.
            timer.start(lambda: pauses.beat(CLOCK.now_s()))
            try:
                Event().wait()
            finally:
                timer.stop()

    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        if self.pacer is None or not self.pacer.is_ready():
            return False
        (self.light or self.pacer).set_rate(rate_per_s, users)
        return True

    def provide(self, users: Mapping[str, float]) -> None:
        if sender := self.light or self.pacer:
            sender.provide(users)

    def pace(self, user: Any) -> None:
        """Make a user that is about to start follow the rate, if that is the rate of an application's users."""
        if self.pacer and self.plan.paces_application and choices.is_application_over_http(type(user)):
            application.pace(user, self.pacer)

    def router(self) -> Router:
        return Router(cast(RoutedCluster, self.cluster), spreads_reads=self.options.dkv_reads == flags.SPREAD)

    def requests_made(self) -> RequestsMade:
        open_count = len(CALLS.open)
        if self.light:
            self.light.flush()
            open_count += self.light.open_count
        return RequestsMade(CALLS.allowance.ended + open_count, CALLS.allowance.ended)

    def pool_for(self, headers: Mapping[str, str], timeout_s: float) -> Pool:
        """Return the connection pool for a user.

        Users share a pool only in a test at a fixed rate, because there a user does not represent a separate client.
        """
        pool = Pool(self.access.tls, headers, timeout_s)
        return self._pools.setdefault((*headers.items(), timeout_s), pool) if self.pacer else pool

    def collect(self) -> None:
        if self.light:
            self.light.flush()
        super().collect()
        self._count_cpu()
        self._note_users()

    def _watch_loop(self) -> None:
        """Until killed, measure how late this process's timers fire, and read the CPU counters.

        Late timers reveal a blocking task, which delays all users and may use no CPU.
        """
        while True:
            for _ in range(TIMERS_PER_READING):
                due_s = time.monotonic() + TIMER_S
                sleep(TIMER_S)
                self.window.blocked_s[self._process] += max(0, time.monotonic() - due_s)
            self._count_cpu()

    def _count_cpu(self) -> None:
        before = self._cpu_counters
        with suppress(OSError):  # A locustfile's users may have taken the last open file.
            self._cpu_counters = Processors()
        if self.ledger.closed_s == math.inf:
            self._cpu_counters.count_since(before, self.window, self._process)

    @property
    def _process(self) -> str:
        return getattr(self.environment.runner, "client_id", "")

    def _note_users(self) -> None:
        """Record in the ledger what this process's users are waiting for.

        Once Locust is stopping the users, only their open requests are updated.
        """
        users = self.ledger.users.get(self._process, Users())
        if not self.ledger.is_stopping:
            have_stopped = not self.pacer and not runner_of(self.environment).user_count
            users = Users((), [*map(wait_of, CALLS.silent.values())], CALLS.user_ended_s if have_stopped else math.inf)
            users = users._replace(silent_classes=CALLS.silent_classes(), in_on_start=CALLS.count_long_starts())
        if self.pacer:
            users = users._replace(starting=self.pacer.starting, paced=self.pacer.paced_classes)
        waits = [*map(wait_of, CALLS.open.values())]
        if self.fleets:
            waits += self.fleets.waits()
        if self.light:
            waits += self.light.waits()
            users = users._replace(starting=int(self.light.is_connecting))
        delays = self.fleets.delays() if self.fleets else ()
        self.ledger.users[self._process] = users._replace(open=waits, delays=delays, why_not_light=self._why_not_light)

    def _stop(self) -> None:
        self._pauses = None
        if self.pacer:
            self.pacer.end_rate()
        if self.light:
            self.light.end_rate()
        if self.requests_made().begun >= CALLS.allowance.limit:  # Later requests were not meant to be sent.
            del self.window.counts["unsent"]
        super()._stop()
        self.awaits_answers = True
        try:
            self._await_answers()
        finally:
            self.awaits_answers = False
            if self.pacer:
                self.pacer.stop()
            if light := self.light:
                self.light = None
                light.close()
                _replace_sigint(_interrupt_between_greenlets, signal.default_int_handler)

    def _await_answers(self) -> None:
        """Wait until each open request of dkv's users, or each paced one, has been answered or has timed out.

        Without this wait, Locust would kill the users in the middle of those requests.
        """
        awaited = {(user, call) for user, call in CALLS.open.items() if self.plan.awaits(wait_of(call).name)}
        until_s = time.monotonic() + self.plan.await_s + TIMEOUT_SLACK_S
        sentence = f"dkv: waiting for the last answers, for {self.plan.await_s:g} s at most"
        notice = spawn_later(NOTICE_S, logging.getLogger(__name__).info, sentence)

        def is_waiting() -> bool:
            return not awaited.isdisjoint(CALLS.open.items()) or bool(self.light and self.light.open_count)

        while is_waiting() and time.monotonic() < until_s:
            sleep(ANSWERS_POLL_S)
        notice.kill(block=False)
        if awaited:
            sleep(ANSWERS_POLL_S)  # The users that were answered last go back to waiting, and so send no more.

    def end(self, **_: Any) -> None:
        super().end()
        gc.unfreeze()
        if self.pacer:
            self.pacer.join()
        self.ledger.abandoned += map(wait_of, CALLS.open.values())  # Those of a locustfile's own greenlets.
        CALLS.open.clear()
        self._note_users()
        if self.python_client:
            self.python_client.close()


class SingleRun(SendingRun):
    """The ``Run`` for Locust's ``run_single_user``, which has no runner.

    It only finds the cluster. It does not control the request rate, and gives no verdict.
    """

    def prepare(self) -> None:
        self._adopt(replace(flags.plan_of(self.options), rate_per_s=None))
        self.cluster.aim(())

    def breaking_off(self, error: SystemExit) -> None:
        """Do nothing, since there is no verdict."""

    def _orders(self) -> Orders:
        raise AssertionError("a single user has no fleet")


class WorkerRun(SendingRun):
    """A worker: it takes the flags, the cluster and its rate from the master, and reports what it measures."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._master = Master(environment.runner, self.send, self.offer)
        self._round_trips = RoundTrips(environment.runner)
        runner_of(environment).register_message(PROVIDE, lambda msg, **_: self.provide(msg.data))
        runner_of(environment).register_message(ALLOW, lambda msg, **_: self._allow(msg.data))
        if getattr(self.options, "processes", None):
            spawn(self._quit_with_parent, os.getppid())
            _replace_sigint(signal.default_int_handler, self._defer_interrupt)

    def listen(self, hooks: Any) -> None:
        super().listen(hooks)
        listeners.add(hooks.report_to_master, self.send)
        listeners.add(hooks.heartbeat_received, self._master.time_heartbeat)
        # Locust calls these in reverse. Its own signs off at the master, so the last report comes just before that.
        listeners.add_after_locusts(hooks.quitting, self._report_last)
        listeners.add(hooks.quitting, self._quitting)

    def _quitting(self, **_: Any) -> None:
        """Restart the worker's heartbeat, so that the master waits while the locustfile's ``quitting`` listeners run.

        Locust has already stopped its own heartbeat at this point.
        """
        self._master.report_ending(is_over=False)
        spawn(cast(WorkerRunner, self.environment.runner).heartbeat)

    def _report_last(self, **_: Any) -> None:
        self._master.report_ending(is_over=True)
        RAISED.restore_flag()  # For this worker's own exit code.

    def starting(self, **_: Any) -> None:
        self.cluster.default_host = self._master.briefing.default_host
        self.cluster.provide_variables(self._master.briefing.cluster)  # The locustfile's listeners may need them.
        super().starting()

    def prepare(self) -> None:
        briefing = self._master.briefing
        self.ledger.keeps_seconds = True
        self.ledger.keeps_requests = briefing.keeps_requests
        has_fleet = briefing.fleet is not None
        self._adopt(
            flags.plan_of(
                self.options,
                can_pace=briefing.can_pace,
                has_http_users=briefing.paces_application,
                has_fleet=has_fleet,
                listed=briefing.listed,
                services=briefing.services or (),
            )
        )
        self._choose_system()
        self.cluster.default_host = briefing.default_host
        self.cluster.services = briefing.services or {}
        self.cluster.follow_master(briefing.cluster)

    def _start(self) -> None:
        super()._start()
        self._master.report()  # The measured time of a closed loop begins with the first such report.
        self.tasks.spawn(self._master.keep_reporting, self.pacer.is_ready if self.pacer else lambda: False)
        if self._master.has_briefed:
            self.tasks.spawn(self._round_trips.keep_correcting)

    def _first_allowance(self) -> float:
        return 0

    def _allow(self, limit: int) -> None:
        CALLS.allowance.limit = limit
        if self.light:
            self.light.flush()

    def _why_not_plain(self) -> str:
        """A worker has all classes of its locustfile, so its master names those of the test."""
        briefing = self._master.briefing
        users = [user for user in self.environment.user_classes if user.__name__ in briefing.user_classes]
        return briefing.why_not_light or plain.why_not(self.environment, self.plan, users)

    def _orders(self) -> Orders:
        return Orders(*self._master.briefing.fleet)

    def send(self, data: dict[str, Any], **_: Any) -> None:
        """Move the measurements since the last report into ``data``, which is sent to the master."""
        self.collect()
        data[LEDGER] = self.ledger.take() | {"is_running": self.is_running}
        data[EXCEPTIONS] = RAISED.take()
        if self.is_running and self.plan.requests:
            data[MADE] = self._process, self.requests_made()

    def _stop(self) -> None:
        super()._stop()
        self._master.report_ending(is_over=False)

    def end(self, **_: Any) -> None:
        super().end()
        self._master.report_ending(is_over=True)

    def breaking_off(self, error: SystemExit) -> None:
        """Report to the master that a ``SystemExit`` is ending this worker.

        Otherwise the master would just give this worker's users to the other workers.
        """
        RAISED.note(LISTENER, error)
        self._master.report_ending(is_over=True)

    def _defer_interrupt(self, *_: object) -> None:
        """Handle the first Ctrl-C in a worker by waiting for the master's order to quit.

        The master gets the same signal. If the worker quit first, the master would count it as lost.
        """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if self.is_running and self._master.is_parent():
            spawn_later(DISMISSAL_S, self._interrupt_unless_dismissed)
        else:
            _interrupt_main_greenlet()

    def _interrupt_unless_dismissed(self) -> None:
        if not self._master.is_quitting:
            _interrupt_main_greenlet()

    def _quit_with_parent(self, parent: int) -> None:
        while os.getppid() == parent:
            sleep(PARENT_S)
        runner_of(self.environment).quit()


def _replace_sigint(old: Callable[..., object], new: Callable[..., object]) -> None:
    """Replace the handler of Ctrl-C, unless it is not ``old``. A locustfile may have its own."""
    if signal.getsignal(signal.SIGINT) is old:
        signal.signal(signal.SIGINT, new)


def _interrupt_between_greenlets(*_: object) -> None:
    """Handle the first Ctrl-C so that it does not strike within the light generator, which must await its answers."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _interrupt_main_greenlet()


def _interrupt_main_greenlet() -> None:
    """Start Locust's shutdown by raising ``KeyboardInterrupt`` in the main greenlet.

    Raised in any other greenlet, it would only kill that greenlet and print a traceback.
    """
    main = get_hub().parent
    if getcurrent() is main:
        raise KeyboardInterrupt
    kill(main, KeyboardInterrupt)
