"""Runs the events of one load test, and builds the table of their effects on the requests.

An event is a command such as ``kill leader``, from ``--dkv-events`` or given by hand. With ``--dkv-events``, a few
extra clients record their operations for a linearizability check (``recorded_clients``).
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace

import gevent
import gevent.event
from gevent.pool import Group

from dkv_harness.cluster import acts
from dkv_harness.cluster.access.traffic import Traffic
from dkv_harness.cluster.crashes import Crash
from dkv_harness.experiment.event_driver import planned_windows
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.cluster.conditions import CALM_POLL_S
from dkv_harness.load.cluster.event_process import END_S, EventProcess, Order
from dkv_harness.load.cluster.polling import POLL_S
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.events import by_hand, recorded_clients
from dkv_harness.load.events.lengthening import Lengthening
from dkv_harness.load.events.recorded_clients import RecordedClients
from dkv_harness.load.events.running_table import RunningTable
from dkv_harness.load.options import flags
from dkv_harness.load.patches.raised import RAISED
from dkv_harness.load.verdict import screen
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened
from dkv_harness.results import event_table
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.measurements import EventList
from dkv_harness.results.recovery import Normal
from dkv_harness.results.request_log import Request
from dkv_harness.runtime.shared_clock import CLOCK

FOLD_PERIOD_S = 20.0
"""How often a long test summarises ("folds") its logged requests to save memory.

Each time, it reads the testbed's whole record of commands.
"""
FOLD_PAUSE_S = 0.002
FOLD_SHARE = 0.25
"""The time spent on summarising ("folding") logged requests, as a fraction of the time that Locust's users take.

The folding greenlet lets the users run, measures how long they took, and then works for this fraction of that time. So
it delays no request for long, and still keeps up in a busy process.
"""


class EventRun:
    """Runs and tracks the events of one test.

    Every test has an ``EventRun``, since events can be caused manually at any time. ``prepare`` adds those of
    ``--dkv-events``.
    """

    def __init__(self, cluster: UnderLoad, ledger: Ledger, window_s: float) -> None:
        self._cluster = cluster
        self._ledger = ledger
        self._window_s = window_s
        self.windows: list[EventWindow] = []
        """The time windows of the test, as last reported by the process that runs the events.

        The first is the baseline (quiet) window, and the others belong to the events of ``--dkv-events``.
        """
        self.error = ""
        """The error that aborted the events of ``--dkv-events``, or "" if there was none."""
        self.judged: recorded_clients.Judged | None = None
        """The recorded clients' history and its verdict; final after ``finish``."""
        self._began_s = CLOCK.now_s()
        self._ended_s = 0.0
        self._earlier = {*self._acts(), *cluster.crashes()}
        """The testbed commands and crashes that were already on record when the test began. The test ignores them.

        They cannot be recognised by their timestamps, because the machine may have rebooted or its clock may have
        changed.
        """
        self._crashes: dict[Crash, Crash] = {}
        """Maps each crash with its wall-clock time to the same crash with its time on the test's clock."""
        self._process: EventProcess | None = None
        self._of_process = ExitStack()
        self._listed_by = 0
        self._listener: gevent.Greenlet | None = None
        self._recorded: RecordedClients | None = None
        self._running_table = RunningTable(ledger)
        self._lengthening = Lengthening(self._requests_since, self._normal_in)
        self._traffic: Traffic | None = None
        self._is_recording = False

    def watch_traffic(self, tasks: Group) -> None:
        """Start checking whether the application under load sends any requests to this cluster.

        Call it before ``prepare`` and before the load begins. The test's own clients for the linearizability check
        would disturb this check, because a node cannot distinguish their requests from the application's. So they start
        only once application traffic has been seen, or when ``record`` is called.
        """
        traffic = self._traffic = Traffic(self._cluster.served())

        def watch() -> None:
            while traffic.is_absent and not self._is_recording:
                gevent.sleep(POLL_S if self.windows else CALM_POLL_S)
                self._look_for_traffic()
            self.record()

        tasks.spawn(watch)

    def _look_for_traffic(self) -> None:
        if self._traffic and self._traffic.is_absent:
            served = self._cluster.served()
            if not self._is_recording:
                self._traffic.note(served)

    def record(self) -> None:
        """Start the clients that record a history for the linearizability check, unless they have already started."""
        if self._recorded is not None and not self._is_recording:
            self._look_for_traffic()
        if self._recorded is not None and not self._is_recording:  # Another greenlet may have been quicker.
            self._is_recording = True
            self._recorded.begin()

    def prepare(self, events: Sequence[Event], system: str) -> None:
        """Start two child processes: one runs the events, and one records a history for the linearizability check.

        Both run until ``finish`` is called. Raises HarnessError.
        """
        run_dir = self._cluster.owned()
        self.windows = planned_windows(events, CLOCK.now_s())
        self.judged = recorded_clients.unjudged("Locust ended before they were judged")
        starting = gevent.spawn(RecordedClients, run_dir, system, self._cluster.layout)
        try:
            self._process = self._of_process.enter_context(self._cluster.event_process())
        finally:
            self._recorded = starting.get()
        self._listed_by = self._process.pid
        if not (self._traffic and self._traffic.is_absent):
            self.record()

    def run_in_process(self, order: Order, say: Callable[..., None]) -> None:
        """Send ``order`` to the child process that runs the events, and block until the load is no longer needed.

        Progress messages are printed with ``say``.
        """
        process = self._process
        over = gevent.event.Event()
        assert process is not None, "the events were not prepared"
        if self._ended_s:
            return

        def listen() -> None:
            is_in_line = False
            last = order.events[-1]
            repetition = 1
            for report in process.reports():
                self.windows = report.windows or self.windows
                self.error = report.error
                if report.kind == "progress":
                    continue
                if report.kind != "done":
                    say(end="\n" if is_in_line else "")
                    is_in_line = False
                    over.set()
                elif (event := order.events[report.number - 1]).repetition > 1:
                    if event.repetition > repetition:
                        first = f"repetition {event.repetition} of {last.repetition}"
                        separator = "; " if is_in_line else ""
                        say(f", {event.repetition}" if repetition > 1 else separator + first, end="")
                        repetition = event.repetition
                        is_in_line = True
                elif report.number == 1 or (last.number or len(order.events)) <= screen.EVENT_LINES_MAX:
                    say(event_table.progress(self.windows, report.number, order.began_s))
                else:
                    say(f", {report.number}" if is_in_line else f"then event {report.number}", end="")
                    is_in_line = True

        self._listener = gevent.spawn(RAISED.guarded(listen))
        self._listener.link(lambda _: over.set())
        process.send(order)
        over.wait()

    def stop_clock(self) -> None:
        """Mark the end of the measurement. No further event starts, and no event's window extends past this time.

        Only the first call has an effect.
        """
        if not self._ended_s:
            self._ended_s = CLOCK.now_s()
            if self._process is not None and self._listener is not None:
                self._process.send(None)

    def finish(self) -> None:
        """Wait until the events' faults are undone, then check the recorded clients' history for linearizability.

        Faults that the cluster had before the test remain.
        """
        self.stop_clock()
        if self._listener is not None:
            self._listener.join(END_S)
            self._listener.kill()
        recorded = self._recorded
        self._process = None
        self._recorded = None
        self._of_process.close()
        if recorded is not None:
            self.judged = recorded.verdict()

    def seen(self) -> by_hand.Seen:
        """Return what has happened to the cluster since the test began."""
        done = [act.on_clock(CLOCK.origin_s) for act in self._acts() if act not in self._earlier]
        done.sort(key=lambda act: act.began_s)
        for crash in self._cluster.crashes():
            if crash not in self._earlier:
                self._crashes.setdefault(crash, crash._replace(at_s=crash.at_s - CLOCK.wall_lead_s))
        return by_hand.Seen(self._ledger.timeline.spans, done, [*self._crashes.values()], self._listed_by)

    def _acts(self) -> list[acts.Act]:
        return acts.read(run_dir, 0) if (run_dir := self._cluster.run_dir) else []

    def disturbances(self, ended_s: float) -> Disturbances:
        """Return the times of the events, in a test whose load has lasted until ``ended_s``."""
        return by_hand.disturbed(self.seen(), self.windows[1:], self._began_s, ended_s)

    def happened(self, measured_s: float, ended_s: float) -> Happened:
        """Return the events of a finished test.

        If the test logged its individual requests, the result includes the events' windows, up to ``measured_s``.
        """
        has_requests = self._ledger.log or self._ledger.folded.is_used
        windows = self._windows(min(self._ended_s, measured_s), self.windows) if self.windows or has_requests else []
        when = "before the first event" if self.windows else "during the test"
        unused = when if self._traffic and self._traffic.is_absent else ""
        history = self.judged.check if self.judged else None
        return Happened(
            windows, self.disturbances(ended_s), history, unused_cluster=unused, elections=self._elections()
        )

    def _elections(self) -> int | None:
        timeline = self._ledger.timeline
        window = self._ledger.measured.window
        measured = (each for each in timeline.elections if window.began_s < each.to_s <= window.ended_s)
        return by_hand.uncaused_elections(self.seen(), measured) if timeline.has_seen_leader else None

    def listed(self, title: str, rows: Sequence[EventResult]) -> EventList | None:
        """Return the commands and settings of the events in ``rows``, for the saved results, or None if there are none.

        Events that were caused manually are included.
        """
        commands = tuple(row.command for row in rows[1:])
        has_kernel, has_fuse = self._cluster.means
        return EventList(title, commands, self._window_s, has_kernel, has_fuse) if commands else None

    def rows_so_far(self) -> list[EventResult]:
        """Return the table of a running test."""
        now_s = CLOCK.now_s()
        return self._running_table.rows(self._windows(self._ended_s or now_s, self.windows), now_s)

    def keep_folding(self, collect: Callable[[], None]) -> None:
        """Until killed, periodically replace old logged requests with summaries ("fold" them) to save memory.

        That starts only once the log is large. ``collect`` is called before each pass, to update the list of unanswered
        requests.
        """
        ledger = self._ledger
        while True:
            gevent.sleep(FOLD_PERIOD_S)
            if ledger.folded.is_used or len(ledger.log) + len(ledger.window.pauses_s) >= flags.EVENT_REQUESTS_MAX:
                collect()
                self._fold()

    def _fold(self) -> None:
        now_s = CLOCK.now_s()
        listed = [replace(each, to_s=each.to_s or now_s) if each.from_s else each for each in self.windows]
        pause_at_s = 0.0
        for _ in self._ledger.fold(now_s, self._windows(now_s, listed)):
            if (paused_s := time.monotonic()) >= pause_at_s:
                gevent.sleep(FOLD_PAUSE_S)
                resumed_s = time.monotonic()
                pause_at_s = resumed_s + FOLD_SHARE * (resumed_s - paused_s)

    def _windows(self, now_s: float, listed: Sequence[EventWindow]) -> list[EventWindow]:
        began_s = listed[0].from_s if listed else self._began_s
        usual = by_hand.windows(self.seen(), listed, began_s, now_s, self._window_s)
        return self._lengthening.windows(usual, now_s)

    def _requests_since(self, from_s: float) -> list[Request]:
        return self._ledger.measured.requests_since(from_s)

    def _normal_in(self, quiet: EventWindow) -> Normal | None:
        return self._running_table.finished_row(quiet).normal
