"""``Series`` performs all runs of one ``dkv-harness measure`` command in order, and shows its progress."""

import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from dkv.notation import counted
from dkv_harness.bench.runner import in_turn
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.load.pacing.limit import FIRST_PER_S
from dkv_harness.measure import results, runs
from dkv_harness.measure.figures import Curve, Row, common_rate
from dkv_harness.measure.files import SEARCH
from dkv_harness.measure.locust_words import LocustWords
from dkv_harness.results import wording
from dkv_harness.results.record import Requests, Result, SearchStep
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import clean

RUN_OVERHEAD_S = 9.0
NODE_START_S = 1.0
"""The approximate time that a run takes on two cores, apart from its load.

RUN_OVERHEAD_S covers Locust's start, the preload and the report. NODE_START_S is added for each node.
"""


class Estimate:
    """Estimates the time that the remaining runs of one kind will take.

    It uses ``guess_s`` for each run until the first has ended, and then the mean of the finished runs.
    """

    def __init__(self, count: int, guess_s: float) -> None:
        self.count = count
        self.guess_s = guess_s
        self.took_s: list[float] = []

    @property
    def left_s(self) -> float:
        return max(0, self.count - len(self.took_s)) * fmean(self.took_s or [self.guess_s])


class Series:
    """Performs the runs of ``measure``: a search for each row's limit if ``finds_limits``, and then the rounds.

    Each run's result is stored in its row as soon as the run ends.
    """

    def __init__(
        self, curve: Curve, locust: LocustWords, out: Path, *, rounds: int, finds_limits: bool, workers: int
    ) -> None:
        self._curve = curve
        self._locust = locust
        self._out = out
        self._rounds = rounds
        self._finds_limits = finds_limits
        self._workers = workers
        self._began_s = time.monotonic()
        rows = curve.rows
        overhead_s = RUN_OVERHEAD_S + NODE_START_S * fmean(row.variant.spec.count for row in rows)
        overhead_s += fmean(locust.preload_s.values())
        search_s = locust.search_steps * locust.step_s + overhead_s
        self._of_searches = Estimate(len(rows) if finds_limits else 0, search_s)
        self._of_rounds = Estimate(rounds * len(rows), locust.round_s + overhead_s)

    async def run(self) -> None:
        curve = self._curve
        self._announce()
        sets_pace = curve.rows[0].variant.sets_pace or curve.is_of_fleet
        try:
            if self._finds_limits:
                await self._run_rounds(await self._find_limits())
            else:
                curve.rate_per_s = None if sets_pace else self._locust.rate_per_s or FIRST_PER_S
                await self._run_rounds(curve.rows)
        except runs.Unpaced:
            if sets_pace:
                raise UsageError(
                    "only a KvUser, an HttpUser or a FastHttpUser can send at a fixed rate, and the locustfile has "
                    "none: use `users` in place of `rate`"
                ) from None
            await self._run_unpaced()
        curve.is_complete = True

    def _announce(self) -> None:
        search = "a search for its maximum throughput and " if self._finds_limits else ""
        each = f"each with {search}{counted(self._rounds, 'round')}"
        say(
            f"measuring {counted(len(self._curve.rows), 'configuration')}, {each}. This takes {self._time_left()}; "
            f"output in {self._out}"
        )
        if self._workers:
            say(f"Locust runs {self._workers} worker processes, to use the CPU cores that the nodes leave free")

    def _time_left(self) -> str:
        return f"about {math.ceil((self._of_searches.left_s + self._of_rounds.left_s) / 60)} min"

    async def _find_limits(self) -> list[Row]:
        """Search for each row's throughput limit, choose the rate of the rounds, and return the rows that will get
        rounds.
        """
        curve = self._curve
        for row in curve.rows:
            words = self._locust.for_search(row.variant, self._out / row.variant.folder(SEARCH))
            await self._run(row, SEARCH, words, self._of_searches)
        curve.rate_per_s = self._locust.rate_per_s or common_rate(curve.rows)
        return [row for row in curve.rows if curve.rate_per_s and row.limit]

    async def _run_unpaced(self) -> None:
        say(
            "skipping the search for the maximum throughput, since the locustfile has no KvUser: its users keep "
            "their own pace, unless --setup or --rate is given"
        )
        if self._locust.rate_per_s:
            self._curve.warnings.append("--dkv-rate has no effect: no user is a KvUser")
        if self._workers:  # Each worker would run the locustfile's listeners, and have its own globals.
            say("the locustfile's users run in one process; to start N workers, add `-- --processes N`")
        self._workers = 0
        self._finds_limits = False
        self._of_searches.count = 0
        self._curve.rate_per_s = None
        await self._run_rounds(self._curve.rows)

    async def _run_rounds(self, rows: Sequence[Row]) -> None:
        self._of_rounds.count = self._rounds * len(rows)
        for number in range(self._rounds):
            name = f"round {number + 1}"
            for row in in_turn(rows, number):
                folder = self._out / row.variant.folder(name)
                words = self._locust.for_round(
                    row.variant, folder, self._curve.rate_per_s, has_limit=self._finds_limits
                )
                await self._run(row, name, words, self._of_rounds)

    async def _run(self, row: Row, name: str, words: Sequence[str], estimate: Estimate) -> None:
        def show_step(step: SearchStep) -> None:
            outcome = f"missed {', '.join(step.missed)}" if step.missed else "held"
            self._show(row, "step", f"{step.offered_per_s:,} per second: {_latency(step.requests)}, {outcome}")

        folder = self._out / row.variant.folder(name)
        failures = len(row.failures)
        began_s = time.monotonic()
        words = [*words, *runs.for_workers(self._workers)]
        expected_s = estimate.guess_s + self._locust.preload_s[row.variant.title]
        try:
            row.add(name, await runs.run(row.variant, words, folder, expected_s, show_step))
        except runs.Unpaced:
            raise
        except HarnessError as error:
            row.failures.append(masked(f"{name}: {error}"))
        estimate.took_s.append(time.monotonic() - began_s)
        outcome = f"FAILED; the logs are in {folder}" if len(row.failures) > failures else _outcome(row.runs[name])
        if self._of_rounds.left_s:
            outcome += f"  ({self._time_left()} left)"
        self._show(row, name, outcome)
        results.write_csv(self._out, self._curve)

    def _show(self, row: Row, name: str, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        width = max(len(each.variant.title) for each in self._curve.rows)
        say(f"{minutes:2}:{seconds:02}  {row.variant.title:{width}}  {name:9}{text}")


def _outcome(result: Result) -> str:
    return f"{result.limit.rate_per_s:,.0f} per second" if result.limit else _latency(result.all)


def _latency(requests: Requests) -> str:
    p50, p99 = (wording.NOTHING if ms is None else wording.duration(ms) for ms in map(requests.percentile_ms, (50, 99)))
    return f"p50 {p50}, p99 {p99}"


def say(text: str) -> None:
    print(clean(text), file=sys.stderr, flush=True)
