"""``EventDriver`` runs a list of commands (*events*), such as ``kill leader``, while a load is running.

Each event has a measurement *window*: the period whose requests count towards that event's results. An extra first
window, called "quiet", measures the baseline before any event.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from dkv_harness.cluster.access import applications
from dkv_harness.cluster.cluster import ELECTION_S, Cluster
from dkv_harness.cluster.definitions.application_faults import ApplicationFault
from dkv_harness.cluster.floods.flood import Flood
from dkv_harness.cluster.operator import Command
from dkv_harness.cluster.verbs import commands
from dkv_harness.errors import HarnessError, NodeDied
from dkv_harness.experiment.event_list import Event, left_out
from dkv_harness.results.event_result import EventWindow
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.survey.survey import Survey, electing

WARM_S = 1.0
"""The warm-up time in which clients connect, before the baseline measurement without faults begins."""
LEAD_S = 0.25
"""How long before an event's command its measurement window opens.

The window then includes the requests that are in flight when the event takes effect.
"""
WINDOW_S = 4.0
"""The default length of the baseline measurement, and how long an event is measured after its command has ended.

That covers an election, and leaves time to see whether latency has recovered.
"""
TAIL_S = 1.25
"""How long the load continues after the last measurement window.

It is over a second. So if a request from that window is still unanswered when the load stops, it has had at least that
long to complete.
"""


def planned_windows(events: Sequence[Event], began_s: float) -> list[EventWindow]:
    """Return the measurement windows for a load that begins at ``began_s``.

    The first is the baseline ("quiet") window. It is followed by one window for each event, whose times are not set
    yet.
    """
    from_s = began_s + min(WARM_S, (events[0].at_s or WINDOW_S) / 4)
    of_events = (EventWindow(event.command, number=event.number, repetition=event.repetition) for event in events)
    return [EventWindow("quiet", from_s, from_s), *of_events]


class EventDriver:
    """Runs scheduled commands (events), such as ``kill leader``, in order. Afterwards it restores the earlier faults.

    ``windows`` holds the periods over which requests are measured: one for the baseline, and one per event. All are
    created at the start, so that a test that ends early can report which events never ran. ``on_done`` is called with
    an event's number when its command has finished. ``healed_s`` is the length of the window after a command that only
    ends a fault, such as ``heal``.
    """

    def __init__(
        self,
        events: Sequence[Event],
        cluster: Cluster,
        on_done: Callable[[int], None],
        *,
        began_s: float,
        window_s: float,
        healed_s: float,
        lead_s: float = LEAD_S,
    ) -> None:
        self._events = events
        self._cluster = cluster
        self._on_done = on_done
        self._began_s = began_s
        self._window_s = window_s
        self._healed_s = healed_s
        self._lead_s = lead_s
        self.windows = planned_windows(events, began_s)
        self._running: dict[Future[None], Event] = {}
        self._floods: dict[Flood, EventWindow] = {}
        """Maps each flood (background load generator) to the measurement window of the event that started it."""

    async def run(self, after_load: Callable[[], object] = lambda: None) -> None:
        """Run all events in worker threads.

        ``after_load`` is called in a worker thread as soon as the load may stop, before the faults are healed.
        """

        def drive() -> None:
            with self._cluster.operator.restoring():
                with ThreadPoolExecutor() as threads:
                    self._drive(threads)
                self._tally_floods()
                for flood, window in self._floods.items():
                    window.flood_trouble = flood.trouble()
                self._warn_of_unfired_faults()
                after_load()

        driving = asyncio.create_task(asyncio.to_thread(drive))
        try:
            await asyncio.shield(driving)
        finally:
            self._cluster.cancelled.set()
            await driving

    def _drive(self, threads: ThreadPoolExecutor) -> None:
        reasons = left_out(self._events, lambda event: self._cluster.lacks(event.definition))
        for window, reason in zip(self.windows[1:], reasons, strict=True):
            window.left_out = reason
        before = self.windows[0]
        length_s = self._window_s
        for number, (event, window) in enumerate(zip(self._events, self.windows[1:], strict=True), 1):
            if window.left_out:
                continue
            if event.at_s is None:
                self._settle(before, length_s)
                due_s = CLOCK.now_s() + (0 if event.is_instant_repair else self._lead_s)
            else:
                due_s = window.due_s = self._began_s + event.at_s
                self._finish([future for future, earlier in self._running.items() if not overtakes(event, earlier)])
            if not self._sleep_until(due_s - LEAD_S):
                return
            self._running[threads.submit(self._run_event, number, due_s, before)] = event
            before = window
            length_s = self._healed_s if event.is_instant_repair else self._window_s
        self._settle(before, length_s)
        if not self._cluster.cancelled.is_set():
            before.to_s = CLOCK.now_s()
            self._sleep_until(before.to_s + TAIL_S)

    def _run_event(self, number: int, due_s: float, before: EventWindow) -> None:
        """Run the command of event ``number`` at the time ``due_s``, and begin that event's measurement window.

        ``before`` is the previous window, which this call ends. If the command ends a fault, as ``heal`` does, the
        previous window stays open until the command has finished. Requests up to that moment thus count towards the
        fault.
        """
        event = self._events[number - 1]
        window = self.windows[number]
        command = Command(event.command, due_s)
        window.at_s = max(due_s, CLOCK.now_s())
        if not event.is_instant_repair:
            before.to_s = window.from_s = max(window.at_s - self._lead_s, (before.at_s + window.at_s) / 2)
        try:
            said = commands.carry_out(self._cluster, command, event.verb, *event.words)
            window.warnings = tuple(sentence for sentence in said if sentence.startswith("WARNING"))
            if event.verb == "flood":
                self._floods[self._cluster.operator.floods[-1]] = window
        except HarnessError as error:
            if not (isinstance(error, NodeDied) and window.to_s):  # Otherwise a later event may have killed the node.
                window.error = f"{event.command}: {error}"
        window.done_s = CLOCK.now_s()
        window.nodes = tuple(dict.fromkeys(name for act in command.acts for name in act.nodes))
        window.at_s = command.acts[0].began_s if command.acts else window.at_s
        if event.is_instant_repair:
            before.to_s = window.from_s = window.at_s = window.done_s
        if event.verb == "heal":
            self._tally_floods()
        self._on_done(number)

    def _warn_of_unfired_faults(self) -> None:
        """Add a warning for each active fault between an application and the nodes that has not affected any traffic.

        For faults that have already ended, ``heal`` gives this warning.
        """
        pairs = zip(self._events, self.windows[1:], strict=True)
        windows = [window for event, window in pairs if window.at_s and isinstance(event.definition, ApplicationFault)]
        if windows:
            with suppress(HarnessError):  # The cluster is gone.
                windows[-1].warnings += tuple(applications.warnings_about(applications.active(self._cluster.run_dir)))

    def _tally_floods(self) -> None:
        """Store in each measurement window the request counts of the floods (background load) during that window.

        No other command may be running during this call.
        """
        lead_s = CLOCK.wall_lead_s  # A flood's process has the wall clock.
        for window in self.windows:
            times_s = window.from_s + lead_s, (window.to_s or math.inf) + lead_s
            tallies = (flood.tally(*times_s) for flood in self._floods if window.from_s)
            window.floods = tuple(tally for tally in tallies if tally.seconds)

    def _finish(self, futures: Sequence[Future[None]]) -> None:
        for future in futures:
            future.result()
            del self._running[future]

    def _settle(self, window: EventWindow, length_s: float) -> None:
        """Wait until the measurement window is over, and then until no election is under way.

        The window is over ``length_s`` after its event's command has finished.
        """
        self._finish([*self._running])
        if self._sleep_until(max(window.at_s, window.done_s) + length_s):
            with suppress(HarnessError):
                self._cluster.wait(_has_no_election, ELECTION_S, "the election")

    def _sleep_until(self, time_s: float) -> bool:
        """Sleep until ``time_s`` and return True. If the test is cancelled meanwhile, return False at once."""
        return not self._cluster.cancelled.wait(max(0, time_s - CLOCK.now_s()))


def overtakes(event: Event, earlier: Event) -> bool:
    """Whether ``event`` may start on time while the command of the event ``earlier`` is still running.

    This is allowed only if ``event`` merely sends a signal, as ``kill`` does, and ``earlier`` waits for nodes, as
    ``start`` does.
    """
    is_later = earlier.at_s is not None and event.at_s is not None and event.at_s - earlier.at_s > LEAD_S
    is_signal = event.definition in commands.PROCESSES and not event.definition.waits
    return is_later and is_signal and earlier.definition.waits


def _has_no_election(survey: Survey) -> bool:
    return not any(map(electing, (survey, *survey.groups.values())))
