"""``EventDriver`` carries out a list of events, such as ``kill leader``, while a load runs.

Each event gets a window: the span of time whose requests are measured for it. The first window is the quiet one, a
baseline before any event.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence

from dkv_harness.errors import HarnessError
from dkv_harness.experiment.event_list import Event, left_out
from dkv_harness.experiment.event_operators import Operator
from dkv_harness.measures.event_costs import EventWindow

WARM_S = 1.0
"""The warm-up before the quiet window, while clients connect."""
LEAD_S = 0.25
"""How long before its command a window opens, so that it includes the requests in flight when the event hits."""
WINDOW_S = 4.0
"""The default length of the quiet window, and how long an event's window stays open after its command has finished.
That covers an election, and leaves time to see whether latency has recovered.
"""
TAIL_S = 1.25
"""How long the load continues after the last window. A request of that window that is still unanswered at the end has
then waited for over a second.
"""


class EventDriver:
    """Carries out the events in order, and records the time window of each.

    ``windows`` holds the quiet window and one window per event. All are created at the start, so that a test that ends
    early can report which events it missed. The caller must call the operator's ``restore`` at the end.
    """

    def __init__(
        self,
        events: Sequence[Event],
        operator: Operator,
        say: Callable[[str], None],
        window_s: float = WINDOW_S,
        healed_s: float | None = None,
    ) -> None:
        self._healed_s = window_s if healed_s is None else healed_s
        """The length of the window after a command that only ends a fault."""
        self._events, self._operator, self._say, self._window_s = events, operator, say, window_s
        reasons = left_out(events, operator.lacks)
        self.windows = [EventWindow("quiet")]
        self.windows += [EventWindow(event.command, left_out=why) for event, why in zip(events, reasons, strict=True)]

    def run(self) -> None:
        """Carry out all events. Call it when the load starts; it returns when the load may stop."""
        began_s, before = time.time(), self.windows[0]
        before.from_s = before.at_s = began_s + min(WARM_S, (self._events[0].at_s or WINDOW_S) / 4)
        until_s = before.from_s + self._window_s
        for number, (event, window) in enumerate(zip(self._events, self.windows[1:], strict=True), 1):
            if window.left_out:
                continue
            if event.at_s is None:
                self._settle(until_s)
            else:
                _sleep_until(began_s + event.at_s - (0 if event.ends_a_fault else LEAD_S))
            outcome = self._carry_out(event, window, before)
            self._say(f"event {number} of {len(self._events)} at {window.at_s - began_s:.1f} s: {outcome}")
            before, until_s = window, time.time() + (self._healed_s if event.ends_a_fault else self._window_s)
        self._settle(until_s)
        before.to_s = time.time()
        time.sleep(TAIL_S)

    def _carry_out(self, event: Event, window: EventWindow, before: EventWindow) -> str:
        """Run the event's command, closing the window ``before`` and opening the event's. Return what was done.

        A fault lasts until the command that ends it has finished, so the requests until then stay in the fault's
        window.
        """
        if not event.ends_a_fault:
            before.to_s = window.from_s = time.time()
            time.sleep(LEAD_S)
            window.at_s = time.time()
        window.given_s = time.time()
        try:
            sentences = self._operator.carry_out(event)
            window.nodes = _nodes_in(sentences)
        except HarnessError as error:
            window.error = f"{event.command}: {error}"
            sentences = [window.error]
        window.done_s = time.time()
        if event.ends_a_fault:
            before.to_s = window.from_s = window.at_s = window.done_s
        return "; ".join(sentences)

    def _settle(self, until_s: float) -> None:
        _sleep_until(until_s)
        self._operator.wait_for_election()


def _sleep_until(time_s: float) -> None:
    time.sleep(max(0, time_s - time.time()))


def _nodes_in(sentences: Sequence[str]) -> tuple[str, ...]:
    """Return the nodes that a command acted on: those that its sentences name before any parenthesis or colon."""
    subjects = " ".join(re.split(r"[(:]", sentence)[0] for sentence in sentences)
    return tuple(dict.fromkeys(re.findall(r"\bn\d+\b", subjects)))
