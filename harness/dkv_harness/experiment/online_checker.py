"""The online checker judges an ``Experiment``'s history while it grows, so that a violation can end the run at once.

It runs in its own process, because checking takes CPU time that would delay the clients' event loop. It checks only the
keys that were touched since its last report (``dkv_harness.checker``), so it keeps up however long the run.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.cluster.processes.child_process import ChildProcess
from dkv_harness.experiment.checker_process import CheckerJob, CheckerReport, check_history
from dkv_harness.history.events import Event, Header
from dkv_harness.history.records import Check, Validity

FEED_S = 0.05
"""How long events are buffered before they are sent to the checker's process."""
FINISH_S = 60.0
"""How long ``finish`` waits for the last report. Checking the history, and reducing a violation to a minimal
sub-history, take only seconds at the concurrency of the testbed's workloads.
"""


class OnlineChecker(Protocol):
    """Checks a history while it grows. ``violated`` is set as soon as the history so far cannot be valid."""

    violated: asyncio.Event
    report: CheckerReport

    def feed(self, event: Event) -> None: ...

    async def run(self, header: Header) -> None:
        """Check the events that are fed, until cancelled."""
        ...

    async def finish(self) -> Sequence[Check]:
        """Return the final checks on everything that was fed, with their explanations."""
        ...


@dataclass
class SubprocessChecker:
    """The ``OnlineChecker`` used in real runs. It checks the history in a child process (see ``checker_process``)."""

    promise: str = Promise.LINEARIZABLE
    violated: asyncio.Event = field(default_factory=asyncio.Event)
    report: CheckerReport = field(default_factory=lambda: CheckerReport(judged=0, validity=Validity.VALID))
    _pending: list[Event] = field(default_factory=list)
    _is_fed: bool = False
    _finished: asyncio.Event = field(default_factory=asyncio.Event)

    def feed(self, event: Event) -> None:
        self._pending.append(event)

    async def run(self, header: Header) -> None:
        child = ChildProcess("the checker's process", check_history, CheckerJob(header.workload, Promise(self.promise)))
        try:
            self.report = await child.receive_async(CheckerReport)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._listen(child))
                group.create_task(self._send(child))
        finally:
            child.end()

    async def finish(self) -> Sequence[Check]:
        self._is_fed = True
        try:
            async with asyncio.timeout(FINISH_S):
                await self._finished.wait()
        except TimeoutError:
            sentence = (
                f"the checker did not finish within {FINISH_S:g} s: `dkv-harness check` on this run can take longer"
            )
            return (Check(name="linearizability", validity=Validity.UNKNOWN, sentence=sentence),)
        return self.report.checks

    async def _send(self, child: ChildProcess) -> None:
        is_last = False
        while not is_last:
            await asyncio.sleep(FEED_S)
            events = self._pending
            self._pending = []
            is_last = self._is_fed
            child.send(*events)
            await child.drain()
        child.close_input()

    async def _listen(self, child: ChildProcess) -> None:
        while not self.report.last:
            self.report = await child.receive_async(CheckerReport)
            if self.report.validity is Validity.INVALID:
                self.violated.set()
        self._finished.set()
