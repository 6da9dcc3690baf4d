"""Runs the steps of ``--dkv-find-limit``. The module ``limit`` chooses each step's rate and judges its result.

Invariant: before a step begins, its users are connected and all requests of earlier steps have ended. The only
exception is that the wait for this has timed out.
"""

import time
from collections.abc import Callable, Iterator, Sequence

from gevent import sleep

from dkv_harness.load.counters.requirement import Term
from dkv_harness.load.counters.window import Window
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.pacing.rates import Rates
from dkv_harness.load.pacing.warm_up import Paced, WarmUp

SETTLE_S = 1.0
"""The unmeasured start of a step, in which queues reach their usual length. It is at most a quarter of the step."""
APPLICATION_DRAIN_S = 30.0
"""How long the requests of a step may take to end if they have no timeout. An application keeps working on them."""


class Search:
    """One run of ``--dkv-find-limit``, the search for the highest rate that meets the requirement.

    The callback ``end_step`` ends the current measurement window and returns it, including its unanswered requests.
    """

    def __init__(
        self,
        run: Paced,
        rates: Rates,
        terms: Sequence[Term],
        end_step: Callable[[], Window],
        *,
        is_of_application: bool = False,
    ) -> None:
        self._is_of_application = is_of_application
        self._run = run
        self._rates = rates
        self._warm_up = WarmUp(run, rates)
        self._terms = terms
        self._end_step = end_step

    def steps(self, first_per_s: int) -> Iterator[Step]:
        """Yield each step when it ends."""
        steps: list[Step] = []
        rate_per_s: int | None = first_per_s
        probed_s = self._warm_up.probe_latency_s(first_per_s)
        while rate_per_s is not None:
            self._warm_up.start_users(rate_per_s, limit.usual_latency_s(steps) or probed_s)
            steps.append(self._measure(rate_per_s))
            yield steps[-1]
            rate_per_s = limit.next_rate(steps)
            if rate_per_s is not None:
                self._drain(steps[-1])

    def _measure(self, rate_per_s: int) -> Step:
        run = self._run
        step_s = run.options.dkv_step_time
        self._rates.hold(rate_per_s, min(SETTLE_S, step_s / 4))
        run.cut()
        peak_per_s = 0.0
        for _ in range(limit.PARTS):
            peak_per_s = max(peak_per_s, self._answered_per_s(rate_per_s, step_s / limit.PARTS))
            if limit.is_hopeless(rate_per_s, run.ledger.window, peak_per_s):
                break
        window = self._end_step()
        run.offer(0, {})
        return limit.judged(rate_per_s, window, self._terms, peak_per_s)

    def _answered_per_s(self, rate_per_s: int, seconds: float) -> float:
        answered = self._run.ledger.window.answered
        before = answered.total()
        began_s = time.monotonic()
        self._rates.hold(rate_per_s, seconds)
        self._run.collect()
        return (answered.total() - before) / (time.monotonic() - began_s)

    def _drain(self, step: Step) -> None:
        timeout_s = self._run.options.dkv_timeout
        self._warm_up.drain(APPLICATION_DRAIN_S if self._is_of_application else timeout_s)
        sleep(limit.pause_s([step.window, self._run.ledger.window], timeout_s))
