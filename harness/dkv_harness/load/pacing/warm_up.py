"""Warms up a fixed-rate test: it measures the latency, and starts as many users as the rate needs at that latency.

By Little's law, 600 requests per second that take 200 ms each keep 120 users busy. If those users connected only on
demand, requests would queue while they connect, and the test would measure that queue.
"""

import time
from argparse import Namespace
from collections.abc import Callable, Mapping
from typing import Protocol

from gevent import sleep

from dkv_harness.load.counters.bottleneck import backlog_s
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.window import Window
from dkv_harness.load.pacing.rates import Rates

PROBE_S = 0.1
PROBE_PER_S_MAX = 100
"""The maximum rate of the probe that measures the latency before a test.

The probe then sends at most ten requests: enough to include reads and writes, and too few to form a queue.
"""
PROBE_ANSWER_S_MAX = 2.0
"""How long the probe waits for its answers. A cluster that does not serve should not hold up the test."""
START_S_MAX = 30.0
"""How long users may take to start: about the time of a thousand users' TLS handshakes."""
POLL_S = 0.05


class Paced(Protocol):
    """The interface that ``WarmUp`` and ``Search`` need from the ``Run`` whose load they control."""

    options: Namespace
    ledger: Ledger

    def offer(self, rate_per_s: float, users: Mapping[str, float]) -> bool: ...

    def provide(self, users: Mapping[str, float]) -> None: ...

    def collect(self) -> None: ...

    def cut(self) -> Window: ...


class WarmUp:
    """The warm-up actions that precede a measurement at a fixed rate. Each method blocks, and leaves the load
    paused.
    """

    def __init__(self, run: Paced, rates: Rates) -> None:
        self._run = run
        self._rates = rates

    def probe_latency_s(self, rate_per_s: float) -> float:
        """Have the users send a few requests, and return their mean latency.

        Return 0 without sending anything if ``rate_per_s`` is so low that no probe is needed.
        """
        probe_per_s = min(rate_per_s, PROBE_PER_S_MAX)
        requests = probe_per_s * PROBE_S
        if requests < 1:
            return 0.0
        self._start(requests)
        ledger = self._run.ledger
        ledger.window.latencies.put_outside()  # The users' logins may be much slower than their tasks.
        self._rates.hold(probe_per_s, PROBE_S)
        self.drain(PROBE_ANSWER_S_MAX)
        if mean_ms := ledger.window.latencies.mean_ms():
            return mean_ms / 1e3
        return max((wait.age_s for wait in ledger.open), default=0.0)

    def start_users(self, rate_per_s: float, latency_s: float) -> None:
        """Start and connect enough users to sustain ``rate_per_s`` even if the latency rises.

        ``latency_s`` is the latency at a low rate. The users suffice up to ``backlog_s(latency_s)``, the latency from
        which the cluster counts as having a backlog.
        """
        self._start(rate_per_s * backlog_s(latency_s))

    def drain(self, timeout_s: float) -> None:
        """Pause the load, and wait up to ``timeout_s`` for the answers to the requests that are in flight.

        Requests that begin after the pause are not awaited. They come from users that the pacer does not control.
        """
        ledger = self._run.ledger
        self._run.offer(0, {})
        self._wait_while(lambda waited_s: any(wait.age_s > waited_s - POLL_S for wait in ledger.open), timeout_s)

    def _start(self, users: float) -> None:
        mix = self._rates.mix(time.monotonic())
        self._run.provide({name: users * part / sum(mix.values()) for name, part in mix.items()})
        self._wait_while(lambda _: any(each.starting for each in self._run.ledger.users.values()), START_S_MAX)

    def _wait_while(self, is_busy: Callable[[float], bool], timeout_s: float) -> None:
        """Poll until ``is_busy`` returns false or ``timeout_s`` has passed. ``is_busy`` gets the seconds
        waited so far.
        """
        began_s = time.monotonic()
        while (waited_s := time.monotonic() - began_s) < timeout_s:
            self._run.ledger.users.clear()  # Only live processes report again. A dead worker's requests never end.
            self._run.collect()
            if not is_busy(waited_s):
                return
            sleep(POLL_S)
