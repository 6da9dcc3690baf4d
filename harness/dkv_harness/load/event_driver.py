"""Makes the events of a list happen while the load runs, each in a window of its own."""

from __future__ import annotations

import random
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from gevent import sleep

from dkv_harness.cluster.cluster import ELECTION_S, Cluster
from dkv_harness.cluster.process import module_command
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.survey import Survey, electing
from dkv_harness.errors import HarnessError
from dkv_harness.load.event_costs import EventWindow
from dkv_harness.load.event_list import Event

WARM_S, QUIET_S = 1.0, 4.0
"""Before the quiet window, while users connect; and the quiet window, with 2,000 requests at the usual rate."""
LEAD_S = 0.25
"""A window opens so long before its command, so that it has the requests that the event catches on their way."""
AFTER_S = 4.0
"""A window lasts so long after its command is over: an election, and time to see whether latency has recovered."""
TAIL_S = 1.25
"""Load after the last window. A request that is older than a second when the users stop is told as unanswered."""
RESTORE_S = 30.0


class EventDriver:
    """``windows`` has the quiet one and one for each event from the start, so that a test that ends early tells which
    it has missed. ``finish`` must be called in the end."""

    def __init__(self, events: Sequence[Event], run_dir: RunDir, say: Callable[[str], None]) -> None:
        self._events, self._say = events, say
        self._cluster = Cluster(run_dir, random.Random(), lambda _: None)
        self.windows = [EventWindow(command, 0, 0) for command in ("quiet", *(event.command for event in events))]
        command = [*module_command("dkv_harness.load.restorer"), str(run_dir.path)]
        self._restorer = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def run(self) -> None:
        """From the start of the load until it may stop."""
        began_s, window = time.time(), self.windows[0]
        window.from_s = window.at_s = began_s + min(WARM_S, (self._events[0].at_s or QUIET_S) / 4)
        until_s = window.from_s + QUIET_S
        for number, event in enumerate(self._events, 1):
            if event.at_s is None:
                self._settle(until_s)
            else:
                sleep(max(0, began_s + event.at_s - LEAD_S - time.time()))
            window.to_s, window = (now_s := time.time()), self.windows[number]
            window.from_s = now_s
            sleep(LEAD_S)
            window.at_s = time.time()
            try:
                told = "; ".join(event.happen(self._cluster))
            except HarnessError as error:
                told = window.error = f"{event.command}: {error}"
            self._say(f"event {number} of {len(self._events)} at {window.at_s - began_s:.1f} s: {told}")
            until_s = time.time() + AFTER_S
        self._settle(until_s)
        window.to_s = time.time()
        sleep(TAIL_S)

    def _settle(self, until_s: float) -> None:
        """Wait until then, and for an election that is under way. A cluster that cannot elect is not waited for."""

        def is_settled(survey: Survey) -> bool:
            return not any(map(electing, (survey, *survey.groups.values())))

        sleep(max(0, until_s - time.time()))
        with suppress(HarnessError):
            self._cluster.wait(is_settled, ELECTION_S, "the election")

    def finish(self) -> None:
        """Leave nothing paused, cut or slowed. It may be called again."""
        assert self._restorer.stdin is not None, "the pipe was asked for"
        self._restorer.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            self._restorer.wait(RESTORE_S)
