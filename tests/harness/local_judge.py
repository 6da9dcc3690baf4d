"""The judge of real runs, without a process of its own: for runs in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from dkv_harness.experiment.checker_process import LOOK_S, JudgeProcess
from dkv_harness.experiment.online_checker import Word
from dkv_harness.history.events import Event, Header
from dkv_harness.history.records import Check, Validity


class LocalJudge:
    """See ``dkv_harness.experiment.online_checker.Judge``."""

    def __init__(self, workload: str) -> None:
        self.violated = asyncio.Event()
        self.word = Word(judged=0, validity=Validity.VALID)
        self._jury = JudgeProcess(workload)

    def feed(self, event: Event) -> None:
        self._jury.feed(event)

    async def run(self, header: Header) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            self.word = self._jury.word()
            if self.word.validity is Validity.INVALID:
                self.violated.set()

    async def finish(self) -> Sequence[Check]:
        return self._jury.word(last=True).checks
