"""``Replies`` counts the replies of each program, runs the trials side by side, and reports the result as one check."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec.structs import replace

from dkv_harness.faults.plan.plan import TRIAL, Plan
from dkv_harness.faults.plan.workloads import REPLIES
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.report.summary import replay_command
from dkv_harness.runtime import linux
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.owners.model.notes import shown
from dkv_harness.workloads.owners.model.promises import Broken
from dkv_harness.workloads.owners.replies.bench import TRIAL_S_MAX, Bench
from dkv_harness.workloads.owners.replies.programs import PROGRAMS
from dkv_harness.workloads.owners.replies.pulse import Pulse
from dkv_harness.workloads.owners.replies.trials import Trial, TrialEnd, clean_trials, counted_ends
from dkv_harness.workloads.owners.scripted import Scripted, cast_for
from dkv_harness.workloads.owners.scripts.script import Cast
from dkv_harness.workloads.owners.wire import request
from dkv_harness.workloads.side_client import Exercised, RunContext

PREFIX = "replies/"
AT_ONCE_MAX = 112
"""The most trials at a time. A trial sleeps for nearly all of its few seconds."""
FILES_PER_TRIAL = 50
FILES_PER_LINK = 12
"""The open files that a trial is allowed, plus those for each node. A connection through a link takes three."""
START_EVERY_S = 0.03
"""The least time between two starts of trials. A burst would make all of them slow."""
CLEAN_TRIES = 3
FINAL_CHECKS_S = 6.0
"""The end of a run's time limit that the last trials leave to the final checks."""


class Replies(Scripted):
    """The workload ``replies``. ``Bench`` explains ``has_had_faults``, and ``folder`` is the run's directory."""

    name = declare_check(REPLIES.check, "both Python clients behave as the manual says, whichever reply fails")
    prefix = PREFIX

    def __init__(
        self,
        system: DkvSystem,
        plan: Plan,
        clock: Callable[[], float],
        *,
        is_sharded: bool,
        clocks_right_until_s: float,
        has_had_faults: Callable[[], bool],
        folder: Path,
    ) -> None:
        super().__init__(system, plan, clock, is_sharded=is_sharded, clocks_right_until_s=clocks_right_until_s)
        self._has_had_faults = has_had_faults
        self._folder = folder
        self._pulse = Pulse(self._shared.clock)
        self._numbers = itertools.count(1)
        self._starting = asyncio.Lock()
        self._promises = Counter[str]()
        self._reasons = Counter[str]()
        """Why trials were inconclusive."""
        self._ends: dict[Trial, TrialEnd] = {}
        self._late_calls: list[str] = []
        """A message for each trial that was cancelled with a call past its timeout."""
        self._uncounted: list[Trial] = []
        """The clean trials that have not passed. Their programs have no other trials."""

    @property
    def promises(self) -> dict[str, int]:
        return dict(self._promises)

    def exercised(self) -> Exercised:
        programs = {
            name: counted_ends([end for trial, end in self._ends.items() if trial.program is program])
            for name, program in PROGRAMS.items()
        }
        return Exercised(promises=self.promises, inconclusive=self._reasons, trials=self._counts(), programs=programs)

    def check(self) -> Check:
        counts = self._counts()
        if self._violation is not None:
            return replace(self._violation, detail=self._violation.detail | counts)
        sentence = "{tried} of {planned} trials were tried".format_map(counts) + self._inconclusive()
        if counts["cancelled"]:
            sentence += f", and {counts['cancelled']} more were cancelled"
        if self._uncounted:
            sentence += f", and the replies of these were not counted: {', '.join(t.name for t in self._uncounted)}"
        doubt = ""
        if self._late_calls:
            doubt = f"{self._late_calls[0]}, so the client may hang; repeat the run with more time or CPU: "
        elif not counts["conclusive"]:
            doubt = "no trial was conclusive, so use fewer faults or a lower --rate: "
        validity = Validity.UNKNOWN if doubt else Validity.VALID
        return Check(name=self.name, validity=validity, sentence=doubt + sentence, detail=counts)

    def online_checks(self) -> list[Check]:
        return [self.check()] if self._violation else []

    def checks(self) -> list[Check]:
        return [self.check()]

    async def run(self, context: RunContext) -> None:
        self._start_clock()
        self._tasks = [context.tasks.create_task(self._try_all())]
        await asyncio.sleep(self._plan.duration_s - self._run_clock())

    async def after_load(self, context: RunContext) -> None:
        """Let the last trials end, or cancel them if the run's time is short. They would slow the final checks."""
        context.announce("waiting for the last trials")
        await asyncio.wait(self._tasks, timeout=min(TRIAL_S_MAX, context.left_s() - FINAL_CHECKS_S))
        self._ended.set()
        await asyncio.wait(self._tasks)

    async def after_reads(self, context: RunContext) -> None:
        """Delete the trials' keys, since a TTL would keep the cluster's Raft logs growing."""
        if self._violation is None:
            await self._session("end").send(request("DELETE", "/v1/kv", prefix=PREFIX))

    def _counts(self) -> dict[str, int]:
        return counted_ends(self._ends.values())

    async def _try_all(self) -> None:
        files_per_trial = FILES_PER_TRIAL + FILES_PER_LINK * self._plan.nodes
        at_once = max(1, min(AT_ONCE_MAX, linux.allow_most_files() // files_per_trial))
        async with cast_for(self._system) as cast, asyncio.TaskGroup() as group:
            beating = group.create_task(self._pulse.keep_beating())
            trials = await self._list_trials(cast, at_once)
            self._ends = dict.fromkeys(trials, TrialEnd.NOT_BEGUN)
            waiting = iter(trials)
            await asyncio.wait([group.create_task(self._keep_trying(cast, waiting)) for _ in range(at_once)])
            beating.cancel()

    async def _list_trials(self, cast: Cast, at_once: int) -> list[Trial]:
        """Count each program's replies in a clean trial, and return the other trials in the seed's order."""
        if TRIAL in self._plan.mix:
            return [Trial.named(self._plan.mix[TRIAL], PROGRAMS)]
        room = asyncio.Semaphore(at_once)

        async def count_replies(clean: Trial) -> int:
            for _ in range(CLEAN_TRIES):
                async with room:
                    if not await self._wait_turn():
                        break
                    bench = await self._try(cast, clean)
                if _end_of(bench) is TrialEnd.CONCLUSIVE:
                    self._uncounted.remove(clean)
                    return bench.replies
            return 0

        cleans = clean_trials(PROGRAMS)
        self._uncounted = [*cleans]
        async with asyncio.TaskGroup() as group:
            counts = [group.create_task(count_replies(clean)) for clean in cleans]
        trials = [
            trial
            for clean, count in zip(cleans, counts, strict=True)
            for reply in range(1, count.result() + 1)
            for trial in clean.failing(reply)
        ]
        return sorted(trials, key=lambda trial: self._rng(trial.name).random())  # Other counts keep this order.

    async def _keep_trying(self, cast: Cast, waiting: Iterator[Trial]) -> None:
        """Run trials until the load ends. The first one runs in any case, so that a short run tries some."""
        for trial in waiting:
            if not await self._wait_turn():
                return
            self._ends[trial] = TrialEnd.CANCELLED
            self._ends[trial] = _end_of(await self._try(cast, trial))
            if self._run_clock() >= self._plan.duration_s:
                return

    async def _wait_turn(self) -> bool:
        """Wait until the next trial may begin. Return False if none may any more."""
        async with self._starting:
            if not self._ended.is_set():
                await asyncio.sleep(START_EVERY_S)
        return not self._ended.is_set()

    async def _try(self, cast: Cast, trial: Trial) -> Bench:
        bench = Bench(trial, self._session(str(next(self._numbers))), cast, self._pulse, self._has_had_faults)
        await bench.run(self._ended)
        findings = bench.findings
        self._promises.update({f"{promise} ({trial.client})": count for promise, count in findings.counts.items()})
        if not bench.is_cancelled:
            self._reasons.update(findings.inconclusive)
        if findings.broken is not None and self._violation is None:
            self._report_trial(bench, findings.broken)
            self._ended.set()
        if bench.late_call:
            self._late_calls.append(f"the trial {trial.name} was cancelled with {bench.late_call} past its timeout")
        return bench

    def _report_trial(self, bench: Bench, broken: Broken) -> None:
        key = broken.key or bench.session.key_in(str(broken))
        command = f"{replay_command(str(self._folder), is_violation=True)} --trial {bench.trial.name}"
        lines = shown(broken.evidence, broken.evidence, key, bench.prefix)
        self._report(broken, key, [*lines, f"  repeat only this trial: {command}"])
        assert self._violation is not None, "the violation was not recorded"
        self._violation = replace(self._violation, sentence=f"{bench.trial}, and {broken}")


def _end_of(bench: Bench) -> TrialEnd:
    if bench.findings.broken is not None:
        return TrialEnd.CONCLUSIVE
    if bench.is_cancelled:
        return TrialEnd.CANCELLED
    return TrialEnd.INCONCLUSIVE if bench.findings.inconclusive else TrialEnd.CONCLUSIVE
