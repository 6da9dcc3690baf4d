"""``Tally`` counts the light generator's successes in batches, for dkv's ledger and for Locust's statistics.

Locust's ``request`` event and its listeners would cost more than sending the request does.
"""

import math
import time
from collections import Counter, defaultdict
from typing import Final

from locust.stats import RequestStats

from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.counters.hiccups import Hiccups
from dkv_harness.load.counters.latency import rounded
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.patches import runners
from dkv_harness.runtime.shared_clock import CLOCK

METHOD: Final = "POST"
BATCH_S: Final = 0.1
"""The longest time that a success waits to be counted. A worker's report takes longer to reach its master."""


def route_of(operation: str) -> tuple[str, str]:
    return f"kv:{operation}", METHOD


class _Successes:
    """The successes of one operation at one node. Invariant: all have ended within the same second."""

    __slots__ = ("ended_s", "micros", "reply_bytes")

    def __init__(self) -> None:
        self.micros: list[int] = []
        self.reply_bytes = 0
        self.ended_s = 0.0


class Tally:
    """Collects successes until ``flush``. ``pauses`` tracks this process's own pauses, if the test logs requests."""

    def __init__(self, ledger: Ledger, stats: RequestStats, pauses: Hiccups | None) -> None:
        self._ledger = ledger
        self._stats = stats
        self._pauses = pauses
        self._batches: defaultdict[tuple[str, str], _Successes] = defaultdict(_Successes)
        self._origin_s = CLOCK.origin_s
        self._flush_at_s = 0.0
        self.count = 0
        """The number of successes that wait for ``flush``."""

    def note(self, operation: str, node: str, due_s: float, reply_bytes: int) -> None:
        """Count a success that has just ended. ``due_s`` is by the monotonic clock."""
        now_s = time.monotonic()
        took_s = now_s - due_s
        if now_s >= self._flush_at_s:
            self.flush()
        ended_s = now_s + self._origin_s
        batch = self._batches[operation, node]
        batch.micros.append(int(took_s * 1e6))
        batch.reply_bytes += reply_bytes
        batch.ended_s = ended_s
        self.count += 1
        if self._ledger.keeps_requests:
            held_s = self._pauses.held_s(ended_s, took_s) if self._pauses else 0.0
            self._ledger.log.note(ended_s - took_s, took_s, operation != "get", "", held_s, route_of(operation))

    def flush(self) -> None:
        for (operation, node), batch in self._batches.items():
            route = route_of(operation)
            micros = Counter(map(rounded, batch.micros))
            self._ledger.note_successes(batch.ended_s, micros, route, node)
            runners.log_successes(self._stats, route, micros, batch.reply_bytes)
        self._batches.clear()
        CALLS.allowance.ended += self.count
        self.count = 0
        self._origin_s = CLOCK.origin_s  # A worker keeps correcting its clock.
        now_s = CLOCK.now_s()
        self._flush_at_s = min(now_s + BATCH_S, math.floor(now_s) + 1) - self._origin_s
