"""dkv's own messages between a Locust master and its workers: a briefing, shares of the rate, and frequent reports.

``Workers`` runs at the master and represents the workers. ``Master`` runs at each worker and represents the master.
"""

import atexit
import logging
import math
import os
import signal
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from time import monotonic
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import gevent
import psutil
from locust.runners import MASTER_HEARTBEAT_TIMEOUT, STATE_RUNNING

from dkv_harness.load.counters.allowance import WorkerLimits
from dkv_harness.load.patches import runners
from dkv_harness.load.roles import worker_clock

BRIEFING = "dkv_briefing"
RATE = "dkv_rate"
ASK = "dkv_ask"
REPORT = "dkv_report"
RESET = "dkv_reset"
PROVIDE = "dkv_provide"
ALLOW = "dkv_allow"
MADE = "dkv_made"
"""With ``--dkv-requests``, ALLOW has a worker's limit, and the field MADE of a report has its ``RequestsMade``."""
QUITTING = "dkv_quitting"
"""The message by which the master announces that it is quitting.

Locust's own ``quit`` message follows after the master's ``test_stop`` listeners have run.
"""
ACK = "dkv_ack"
"""The message by which the master acknowledges a worker's report. It carries the report's number.

The number infinity means that the master will read no more reports.
"""
LEDGER = "dkv_ledger"
"""The field of a report that has the worker's measurements."""
EXCEPTIONS = "dkv_exceptions"
"""The field of a worker's report that holds the exceptions raised in that worker."""
ANSWER_S = 3.0
"""The timeout for all workers to answer a request for reports. Locust gives up on a worker that is silent longer."""
ENDING_S_MAX = 30.0
"""The maximum time for which a master waits for its workers' ``on_stop`` methods and listeners.

It comes in addition to ``--stop-timeout`` and to the wait for the last answers.
"""
ACK_S_MAX = 10.0
"""The maximum time for which an exiting worker waits for the master to acknowledge its last report.

In that time even a link of 1 Mbit/s carries over a megabyte.
"""
QUIT_S = 5.0
"""The time that a forked worker gets to exit after its master, in addition to ``--stop-timeout``.

A worker normally needs a tenth of this time.
"""
POLL_S = 0.01
REPORT_S = 0.25
"""How often a worker reports during a test. If it dies, at most this much of its measurements is lost."""
SILENT_S = 1.0
"""A worker counts as unresponsive ("silent") if its last report is this much older than the newest report of any
worker.

Its share of the rate and its users are then given to the other workers. Locust itself would mark it as missing only
after four seconds.
"""


class Briefing(NamedTuple):
    """The information about a test that a master sends to its workers, in addition to the flags.

    The defaults apply if the master has no ``Run``, and so sends no briefing.
    """

    cluster: Any = None
    listed: str | None = None
    can_pace: bool = True
    keeps_requests: bool = False
    default_host: str | None = None
    fleet: Any = None
    """The ``Orders`` of the test's fleets, if it has any. The master sends the briefing again when they change."""
    user_classes: Sequence[str] = ()
    why_not_light: str = "the master does not import dkv"
    paces_application: bool = False
    services: dict[str, str] | None = None
    """The URLs of the testbed's services. A worker gets nothing else of a set-up file."""


_briefings = WeakKeyDictionary[Any, Briefing]()


def is_briefed_on_application(runner: Any) -> bool:
    """Whether the master has said that an application's users need dkv, for their host or for their pace."""
    briefing = _briefings.get(runner, Briefing())
    return briefing.paces_application or bool(briefing.services)


def hear_briefings(runner: Any) -> None:
    """Register a worker's listeners that store the ``Briefing`` and the time that its master sends.

    A worker that joins a running test gets its briefing before Locust fires ``init``.
    """
    if BRIEFING not in runner.custom_messages:
        runner.register_message(BRIEFING, lambda msg, **_: _briefings.update({runner: Briefing(*msg.data)}))
        worker_clock.hear_first_time(runner)


class Workers:
    """The master's side of dkv's messages to and from the workers.

    ``receive`` is called with each of dkv's frequent worker reports. They come in addition to the reports that Locust
    itself sends every three seconds.
    """

    def __init__(self, runner: Any, receive: Callable[..., None]) -> None:
        self._runner = runner
        self._receive = receive
        self._questions = count()
        self._answered: dict[str, int] = {}
        self._ready: dict[str, tuple[float, str]] = {}
        """For each worker: when it last reported itself ready, and the random id that it chose for the current test."""
        self._orders: dict[str, object] = {}
        self._counted_until_s: dict[str, float] = {}
        """Maps each worker to the time up to which its load has been accounted for.

        Up to that time, its users either counted as running or were added to ``lost_users_s``.
        """
        self._reported_s: dict[str, float] = {}
        self._quit_by_s: float | None = None
        self._quits_under_way = 0
        self._dismissed: set[str] = set()
        self._ending: set[str] = set()
        """The workers that have begun to stop or to quit, and have not yet reported that they are done."""
        self.lost_users_s = 0.0
        """The load that was lost because workers stopped reporting, in seconds of the full load.

        It is the sum over those workers of the time without reports, multiplied by the worker's share of the users.
        """
        runner.register_message(REPORT, self._on_report)
        worker_clock.serve(runner)

    def _active(self) -> list[str]:
        return sorted(worker.id for worker in self._runner.clients.spawning + self._runner.clients.running)

    @property
    def are_gone(self) -> bool:
        """Whether Locust has lost its last worker, which makes it stop the test."""
        return not self._runner.worker_count

    def share(self, rate_per_s: float, users: Mapping[str, float]) -> bool:
        """Divide the rate among the ready workers, and send each its share if that has changed.

        Return whether any worker is ready.
        """
        ready = {worker: self._ready[worker] for worker in self._active() if worker in self._ready}
        newest_s = max((heard_s for heard_s, _ in ready.values()), default=0)
        sending = [worker for worker, (heard_s, _) in ready.items() if newest_s - heard_s < SILENT_S]
        for place, (worker, (_, test)) in enumerate(ready.items()):
            own_per_s = rate_per_s / len(sending) if worker in sending else 0
            if self._orders.get(worker) != (order := (test, own_per_s, dict(users))):
                self._orders[worker] = order
                # Stagger the workers by one request each, so that together they send evenly.
                delay_s = place / rate_per_s if own_per_s else 0
                message = {"rate_per_s": own_per_s, "weights": dict(users), "delay_s": delay_s}
                self._runner.send_message(RATE, message, worker)
        return bool(sending)

    def provide(self, users: Mapping[str, float]) -> None:
        """Have each active worker start its share of these users."""
        active = self._active()
        for worker in active:
            self._runner.send_message(PROVIDE, {name: count / len(active) for name, count in users.items()}, worker)

    def allow(self, limits: WorkerLimits, *, is_paced: bool) -> None:
        """Send the workers their next limits for ``--dkv-requests``. In a paced test they send even without users."""
        active = self._active()
        sending = [worker for worker in active if is_paced or self._runner.clients[worker].user_count]
        for worker, limit in limits.next_round(active, sending).items():
            self._runner.send_message(ALLOW, limit, worker)

    def follow(self) -> None:
        """Redistribute the users whenever workers come, go or return. Runs for one test, until it is killed.

        Locust itself does that only a minute after a worker dies, and not always in the other cases.
        """
        runner = self._runner
        distributed_to = self._alive()
        self._ready.clear()
        self._reported_s.clear()
        self._ending.clear()
        self.lost_users_s = 0.0
        while True:
            gevent.sleep(REPORT_S)
            self._give_up_silent()
            if runner.state == STATE_RUNNING and (alive := self._alive()) and alive != distributed_to:
                distributed_to = alive
                runner.start(runner.target_user_count, runner.spawn_rate)

    def _give_up_silent(self) -> None:
        """Give up on the workers that have stopped reporting.

        Their missing load is added to ``lost_users_s``, and Locust's next heartbeat check will mark them as missing.
        """
        newest_s = max(self._reported_s.values(), default=0)
        for worker in self._runner.clients.running:
            if newest_s - self._reported_s.get(worker.id, newest_s) >= SILENT_S:
                share = worker.user_count / max(1, self._runner.target_user_count)
                self.lost_users_s += share * (newest_s - self._counted_until_s[worker.id])
                self._counted_until_s[worker.id] = newest_s
                worker.heartbeat = -1

    def steady(self, current: str | None) -> str:
        """Return the worker ``current`` if it still has users, otherwise another worker that has users, or "" if none
        has.
        """
        working = [worker for worker in self._active() if self._runner.clients[worker].user_count]
        return current if current and current in working else min(working, default="")

    def _alive(self) -> set[str]:
        return {*self._active(), *(worker.id for worker in self._runner.clients.ready)}

    def collect(self) -> None:
        """Ask every active worker to report now, and wait up to ANSWER_S for the reports."""
        question = next(self._questions)
        until_s = monotonic() + ANSWER_S
        asked = self._active()
        for worker in asked:
            self._runner.send_message(ASK, question, worker)
        while monotonic() < until_s and any(self._answered.get(worker, -1) < question for worker in asked):
            gevent.sleep(POLL_S)

    def quit(self, quit_runner: Callable[[], None], await_s: float = 0) -> None:
        """Shut down the workers in an orderly way, and then call ``quit_runner``.

        The workers get ``await_s`` to finish their open requests, and send their last reports before Locust stops
        listening.

        A call from a message listener blocks the greenlet that receives the workers' messages. In that case a second
        greenlet is started to receive them.
        """
        runner = self._runner
        if runners.is_hearing_workers(runner):
            if self._quits_under_way:
                return
            runner.greenlet.spawn(runner.client_listener)
        self._quits_under_way += 1
        try:
            self.dismiss(await_s + (runner.environment.stop_timeout or 0))
            quit_runner()
        finally:
            self._quits_under_way -= 1
            if not self._quits_under_way:
                self.release()

    def release(self) -> None:
        """Tell the workers that no more reports will be read, so that none waits for an ACK."""
        self._tell_reporting(ACK, math.inf)

    def _tell_reporting(self, kind: str, data: object = None) -> None:
        """Send a message to each worker that has ever sent dkv a report, even if Locust has since dropped that worker.

        Other workers are skipped, because their locustfile may not import dkv.
        """
        for worker in [*self._reported_s]:
            self._runner.send_message(kind, data, worker)

    def dismiss(self, stop_timeout_s: float) -> None:
        """Stop the test, tell the workers to quit, and wait until they have.

        Locust itself listens for only another half second, and would miss the failures and exceptions of a slower
        shutdown.
        """
        self._tell_reporting(QUITTING)
        self._runner.stop(send_stop_to_client=False)
        if self._quit_by_s is None:
            self._quit_by_s, self._dismissed = monotonic() + ENDING_S_MAX + stop_timeout_s, self._alive()
            self._runner.send_message("quit")
        while self.unfinished() and monotonic() < self._quit_by_s:
            gevent.sleep(POLL_S)

    def unfinished(self) -> set[str]:
        """Return the workers that were told to quit, but have not reported that they have finished.

        A worker that died before the order is left out, because it already counts as lost load. A worker that stops
        responding during its shutdown is included. It may be alive and running a CPU-bound listener, which delays its
        heartbeat.
        """
        return self._dismissed & (self._alive() | self._ending.intersection(self._runner.clients))

    def _on_report(self, msg: Any, **_: Any) -> None:
        self._receive(msg.data)
        self._reported_s[msg.node_id] = self._counted_until_s[msg.node_id] = monotonic()
        (self._ending.add if msg.data.get("is_ending") else self._ending.discard)(msg.node_id)
        if test := msg.data.get("ready"):
            self._ready[msg.node_id] = (monotonic(), test)
        if (question := msg.data.get("question")) is not None:
            self._answered[msg.node_id] = question
        if number := msg.data.get("number"):
            self._runner.send_message(ACK, number, msg.node_id)


def end_forked_workers_at_exit(stop_timeout_s: float) -> None:
    """Register an exit handler that kills any ``--processes`` workers that are still running when this master exits.

    Call it before any other child process is started. Locust leaves a worker running if it could not tell it to quit,
    and that worker would join the next test that uses the same port.
    """
    own = psutil.Process()
    forked = [child for child in own.children() if _runs(child, own.cmdline())]

    def end() -> None:
        until_s = monotonic() + QUIT_S + stop_timeout_s
        while any(_runs(child, own.cmdline()) for child in forked) and monotonic() < until_s:
            gevent.sleep(POLL_S)
        for child in forked:
            with suppress(psutil.Error):
                child.kill()

    atexit.register(end)


def _runs(process: psutil.Process, command: list[str]) -> bool:
    try:
        return bool(process.cmdline() == command)
    except psutil.Error:
        return False


def _tcp_states(pid: int, port: int) -> set[str]:
    """Return the TCP states of those of a process's sockets whose local or remote port is ``port``.

    This is needed because ZeroMQ reports neither where a peer is nor whether it has died.
    """
    try:
        connections = psutil.Process(pid).net_connections("tcp")
    except OSError, psutil.Error:
        return set()
    return {each.status for each in connections if port in (*each.laddr, *each.raddr)}


@contextmanager
def _until_signal() -> Iterator[None]:
    """A context manager whose block ends without an error at Ctrl-C or SIGTERM.

    It replaces Locust's SIGTERM handler meanwhile, because that handler works only while other greenlets can run.
    """
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            yield
    finally:
        signal.signal(signal.SIGTERM, before or signal.SIG_DFL)


class Master:
    """A worker's side of the messages.

    ``send(data)`` adds this worker's measurements to the dict ``data`` before it is sent. ``set_rate(rate, weights)``
    applies the rate and the weights of the user classes that the master assigned.
    """

    def __init__(self, runner: Any, send: Callable[..., None], set_rate: Callable[..., object]) -> None:
        self._runner = runner
        self._fill_report = send
        self._set_rate = set_rate
        self._delayed: Any = None
        self._heartbeat_timer: Any = None
        self._order: Mapping[str, Any] = {}
        self._is_ending = False
        self._last_number = 0
        """The sequence number of the latest report that ``report_ending`` sent.

        Only those reports are numbered, and acknowledged by the master.
        """
        self._acknowledged = 0.0
        self.is_quitting = False
        runner.register_message(QUITTING, self._take_quitting)
        runner.register_message(ACK, self._take_ack)
        runner.register_message(ASK, lambda msg, **_: self.report(msg.data))
        runner.register_message(RATE, self._take_rate)
        runner.register_message(RESET, lambda **_: runner.stats.reset_all())
        atexit.register(self._wait_for_ack, os.getpid())

    @property
    def briefing(self) -> Briefing:
        return _briefings.get(self._runner, Briefing())

    @property
    def has_briefed(self) -> bool:
        """Whether the master has sent a ``Briefing``. If not, the master's locustfile may not import dkv."""
        return self._runner in _briefings

    def report(self, question: int | None = None, ready: str = "", number: int | None = None) -> None:
        data = {"question": question, "ready": ready, "number": number, "is_ending": self._is_ending}
        self._fill_report(data)
        self._runner.send_message(REPORT, data)

    def report_ending(self, *, is_over: bool) -> None:
        """Report to the master that this worker's shutdown has begun or, if ``is_over``, that it is complete.

        If the master gets only the first report, it knows that results from the locustfile's shutdown code may be
        missing.
        """
        self._is_ending = not is_over
        self._last_number += 1
        self.report(number=self._last_number)

    def time_heartbeat(self, **_: Any) -> None:
        """Restart dkv's own timeout for the master's next heartbeat, and disable Locust's timeout.

        Locust's timeout would fire wrongly when the wall clock jumps.
        """
        self._runner.last_heartbeat_timestamp = None
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.kill(block=False)
        self._heartbeat_timer = gevent.spawn_later(MASTER_HEARTBEAT_TIMEOUT, self._quit_without_master)

    def _quit_without_master(self) -> None:
        self._heartbeat_timer = None
        if self._runner.greenlet:  # Otherwise it has quit already.
            logging.getLogger(__name__).error("dkv: no heartbeat from the master for %g s", MASTER_HEARTBEAT_TIMEOUT)
            self._runner.quit()

    def _take_quitting(self, **_: Any) -> None:
        self.is_quitting = True

    def _take_ack(self, msg: Any, **_: Any) -> None:
        self._acknowledged = max(self._acknowledged, msg.data)

    def _wait_for_ack(self, worker_pid: int) -> None:
        """Delay the worker's exit until the master has acknowledged the last report, or is gone.

        Otherwise the report could be lost: ZeroMQ sends from a background thread, and neither Locust nor Python waits
        for that thread. In a process that the locustfile has forked, this exit handler returns at once, because the
        thread is not inherited.
        """
        if os.getpid() != worker_pid or not self.has_briefed:
            return
        until_s = monotonic() + ACK_S_MAX
        with _until_signal():
            while self._acknowledged < self._last_number and monotonic() < until_s:
                message = runners.next_message(self._runner, REPORT_S)
                if message is None:
                    if not self._can_answer():
                        return
                elif message.type == ACK:
                    self._take_ack(message)

    def _can_answer(self) -> bool:
        """Whether the master can still acknowledge a report: it is connected, and it runs in another process.

        A script may run a master and a worker in the same process.
        """
        states = _tcp_states(os.getpid(), self._runner.master_port)
        return psutil.CONN_ESTABLISHED in states and psutil.CONN_LISTEN not in states

    def is_parent(self) -> bool:
        """Whether this worker's parent process is the master.

        It is false with ``--worker --processes``, where workers are forked by a process that is not the master.
        """
        return psutil.CONN_LISTEN in _tcp_states(os.getppid(), self._runner.master_port)

    def keep_reporting(self, is_ready: Callable[[], bool]) -> None:
        """Send a report to the master every REPORT_S, until killed.

        Each report includes the result of ``is_ready``. The master assigns a request rate only to ready workers, so a
        worker never gets a rate before it can send requests.
        """
        test = uuid.uuid4().hex
        while True:
            gevent.sleep(POLL_S)  # Let newly spawned users start connecting before ``is_ready`` is asked.
            self.report(ready=test if is_ready() else "")
            gevent.sleep(REPORT_S)

    def _take_rate(self, msg: Any, **_: Any) -> None:
        self._order = msg.data
        if self._delayed is None or self._delayed.dead or not msg.data["delay_s"]:
            self._delayed = gevent.spawn_later(msg.data["delay_s"], self._obey)

    def _obey(self) -> None:
        self._set_rate(self._order["rate_per_s"], self._order["weights"])
