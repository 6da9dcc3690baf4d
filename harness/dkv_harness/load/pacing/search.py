"""Runs the steps of ``--dkv-find-limit``, whose rates and verdicts come from ``limit``.

Invariant: a step begins with its users connected, and with no request of an earlier step under way, unless waiting for
that has timed out.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from gevent import sleep

from dkv_harness.load.measurements.ledger import Ledger
from dkv_harness.load.measurements.requirement import Term
from dkv_harness.load.measurements.window import Window
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.pacing.rates import Rates

SETTLE_S = 1.0
"""The unmeasured start of a step, in which queues reach their usual length. It is at most a quarter of the step."""
IN_FLIGHT_S = 0.05
"""A step begins with enough users for requests that take this long, which is half of the usual limit on the p99."""
START_S_MAX = 30.0
"""How long a step waits for its users: about the time of a thousand users' TLS handshakes."""
POLL_S = 0.05


class Searched(Protocol):
    """What a search needs of the run."""

    options: Any
    ledger: Ledger

    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool: ...

    def provide(self, users: Mapping[str, float]) -> None: ...

    def collect(self) -> None: ...

    def cut(self) -> Window: ...


class Search:
    """One search. ``end_step`` ends the current window, and returns it with the requests that are still open."""

    def __init__(self, run: Searched, rates: Rates, terms: Sequence[Term], end_step: Callable[[], Window]) -> None:
        self._run = run
        self._rates = rates
        self._terms = terms
        self._end_step = end_step

    def steps(self, first_per_s: int) -> Iterator[Step]:
        """Yield each step when it ends."""
        steps: list[Step] = []
        rate_per_s: int | None = first_per_s
        while rate_per_s is not None:
            self._start_users(rate_per_s)
            steps.append(self._measure(rate_per_s))
            yield steps[-1]
            rate_per_s = limit.next_rate(steps)
            if rate_per_s is not None:
                self._drain(steps[-1])

    def _start_users(self, rate_per_s: int) -> None:
        mix = self._rates.mix(time.monotonic())
        self._run.provide({name: rate_per_s * IN_FLIGHT_S * part / sum(mix.values()) for name, part in mix.items()})
        self._wait_while(lambda _: any(users.starting for users in self._run.ledger.users.values()), START_S_MAX)

    def _measure(self, rate_per_s: int) -> Step:
        run = self._run
        step_s = run.options.dkv_step_time
        self._rates.hold(rate_per_s, min(SETTLE_S, step_s / 4))
        run.cut()
        peak_per_s = max(self._answered_per_s(rate_per_s, step_s / limit.PARTS) for _ in range(limit.PARTS))
        window = self._end_step()
        run.offer(0, {})
        return limit.judged(rate_per_s, window, self._terms, peak_per_s)

    def _answered_per_s(self, rate_per_s: int, seconds: float) -> float:
        answered = self._run.ledger.window.answered
        before = answered.total()
        began_s = time.monotonic()
        self._rates.hold(rate_per_s, seconds)
        return (answered.total() - before) / (time.monotonic() - began_s)

    def _drain(self, step: Step) -> None:
        """Wait for the step's requests. Younger ones are from users that keep no rate, and go on sending."""
        ledger = self._run.ledger
        timeout_s = self._run.options.dkv_timeout
        self._wait_while(lambda waited_s: any(wait.age_s > waited_s - POLL_S for wait in ledger.open), timeout_s)
        sleep(limit.pause_s([step.window, ledger.window], timeout_s))

    def _wait_while(self, is_busy: Callable[[float], bool], timeout_s: float) -> None:
        """``is_busy`` gets the time that has passed."""
        began_s = time.monotonic()
        while (waited_s := time.monotonic() - began_s) < timeout_s:
            self._run.ledger.users.clear()  # Only live processes report again. A dead worker's requests never end.
            self._run.collect()
            if not is_busy(waited_s):
                return
            sleep(POLL_S)
