"""The online checker of real runs, without a process of its own: for runs in virtual time."""

import asyncio
from collections.abc import Sequence

from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.experiment.checker_process import JUDGE_INTERVAL_S, CheckerReport, HistoryChecker
from dkv_harness.history.events import Event, Header
from dkv_harness.history.records import Check, Validity


class LocalChecker:
    """See ``dkv_harness.experiment.online_checker.OnlineChecker``."""

    def __init__(self, workload: str, promise: Promise = Promise.LINEARIZABLE) -> None:
        self.violated = asyncio.Event()
        self.report = CheckerReport(judged=0, validity=Validity.VALID)
        self._checker = HistoryChecker(workload, promise)

    def feed(self, event: Event) -> None:
        self._checker.feed(event)

    async def run(self, header: Header) -> None:
        while True:
            await asyncio.sleep(JUDGE_INTERVAL_S)
            self.report = self._checker.report()
            if self.report.validity is Validity.INVALID:
                self.violated.set()

    async def finish(self) -> Sequence[Check]:
        return self._checker.report(last=True).checks
