"""Counts latencies in microseconds and failures by error code, in addition to Locust's own statistics. Pure.

Locust rounds latencies below 100 ms to whole milliseconds, which is too coarse for dkv; an HDR histogram keeps three
significant digits. Only successful requests are timed: a refused connection is quick and says nothing about the store.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from dkv_harness.measures import statistics, wording
from dkv_harness.terminal import table

LATENCY_MICROS_MAX = statistics.HIGHEST_US
"""The largest latency that is recorded: two minutes, more than any deadline. Longer ones are clamped to it."""
BITS = 11
"""The leading bits of a latency that are kept, as in an HDR histogram with three significant digits. Counting rounded
values in a dict takes a tenth of the time of recording them in the histogram.
"""
PERCENTILES = (50, 90, 99, 99.9)


def rounded(micros: int, bits: int = BITS) -> int:
    """Round to the midpoint of the values with the same leading ``bits`` bits, so that few distinct values remain."""
    shift = micros.bit_length() - bits
    return micros if shift <= 0 else (micros >> shift << shift) + (1 << shift - 1)


class Latencies:
    """Latencies and failures by request name. Locust workers ``encode`` theirs, and the master sums them by ``add``."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, defaultdict[int, int]] = defaultdict(lambda: defaultdict(int))
        self.failures: Counter[tuple[str, str]] = Counter()

    def succeeded(self, name: str, seconds: float) -> None:
        """Count a successful request and its latency."""
        self._counts[name][rounded(round(seconds * 1e6))] += 1

    def failed(self, name: str, code: str) -> None:
        """Count a failed request by its code."""
        self.failures[name, code] += 1

    def encode(self) -> dict[str, Any]:
        """Return the data as plain values, which a worker can send to the master."""
        return {
            "counts": {name: list(counts.items()) for name, counts in self._counts.items()},
            "failures": [[name, code, count] for (name, code), count in self.failures.items()],
        }

    def add(self, encoded: dict[str, Any]) -> None:
        """Add the measurements that ``encode`` returned in another process."""
        for name, counts in encoded["counts"].items():
            for micros, count in counts:
                self._counts[name][micros] += count
        for name, code, count in encoded["failures"]:
            self.failures[name, code] += count

    def histogram(self, name: str | None = None) -> Any:
        """Return an HDR histogram of the latencies of the requests called ``name``, or of all requests."""
        together: Counter[int] = Counter()
        for each, counts in self._counts.items():
            if name in (None, each):
                together.update(counts)
        return statistics.histogram(together)

    def successes(self, name: str | None = None) -> int:
        """Return the number of successful requests called ``name``, or of any name."""
        return sum(sum(counts.values()) for each, counts in self._counts.items() if name in (None, each))

    def failure_count(self, name: str | None = None) -> int:
        """Return the number of failed requests called ``name``, or of any name."""
        return sum(count for (each, _), count in self.failures.items() if name in (None, each))

    def lines(self, seconds: float) -> list[str]:
        """Format a table with one row per request name, then the failures by code. ``seconds`` is the time covered."""
        rows = [["succeeded", "requests", "per s", *(f"p{percentile:g}" for percentile in PERCENTILES), "max"]]
        for name in [*sorted(self._counts), *([None] if len(self._counts) > 1 else [])]:
            histogram, count = self.histogram(name), self.successes(name)
            times = (wording.duration(histogram.get_value_at_percentile(at) / 1e3) for at in (*PERCENTILES, 100))
            rows.append([name or "all", str(count), f"{count / seconds:.1f}", *times])
        failed = [(name, str(count), code) for (name, code), count in sorted(self.failures.items())]
        return table(rows, 1) + (table([("failed", "requests", "code"), *failed]) if failed else ["no failures"])
