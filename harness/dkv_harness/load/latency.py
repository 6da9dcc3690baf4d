"""Latencies in microseconds and failures by code, beside Locust's own figures. Pure.

Locust rounds below 100 ms to whole milliseconds, where all of dkv happens; an HDR histogram keeps three digits. Only
requests that succeeded are timed: a refused connection is quick and says nothing about the store.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from dkv_harness.measures import statistics

LATENCY_MICROS_MAX = statistics.HIGHEST_US
"""Two minutes: longer than any deadline; a longer one counts as this."""
BITS = 11
"""What an HDR histogram of three digits keeps of a number. Counting by it costs a tenth of the histogram's own call."""
PERCENTILES = (50, 90, 99, 99.9)


def rounded(micros: int, bits: int = BITS) -> int:
    """The middle of all numbers that have the same first ``bits``, so that there are few kinds to count."""
    shift = micros.bit_length() - bits
    return micros if shift <= 0 else (micros >> shift << shift) + (1 << shift - 1)


class Latencies:
    """Latencies and failures by the name of the request. Workers ``encode`` theirs, and the master adds them up."""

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
        """Add another process's measurements."""
        for name, counts in encoded["counts"].items():
            for micros, count in counts:
                self._counts[name][micros] += count
        for name, code, count in encoded["failures"]:
            self.failures[name, code] += count

    def histogram(self, name: str | None = None) -> Any:
        """The latencies of the requests of that name, or of all."""
        together: Counter[int] = Counter()
        for each, counts in self._counts.items():
            if name in (None, each):
                together.update(counts)
        return statistics.histogram(together)

    def successes(self, name: str | None = None) -> int:
        """The number of successes of that name, or of all."""
        return sum(sum(counts.values()) for each, counts in self._counts.items() if name in (None, each))

    def failure_count(self, name: str | None = None) -> int:
        """The number of failures of that name, or of all."""
        return sum(count for (each, _), count in self.failures.items() if name in (None, each))

    def lines(self, seconds: float) -> list[str]:
        """The table: a row a name, then the failures by code."""
        heads = "".join(f"{f'p{percentile:g} µs':>12}" for percentile in PERCENTILES)
        lines = [f"{'succeeded':<12}{'requests':>10}{'per s':>10}{heads}{'max µs':>12}"]
        for name in [*sorted(self._counts), *([None] if len(self._counts) > 1 else [])]:
            histogram, count = self.histogram(name), self.successes(name)
            shown = "".join(f"{histogram.get_value_at_percentile(percentile):>12}" for percentile in PERCENTILES)
            lines.append(
                f"{name or 'all':<12}{count:>10}{count / seconds:>10.1f}{shown}{histogram.get_max_value():>12}"
            )
        lines += [f"{'failed':<12}{'requests':>10}  code"] if self.failures else ["no failures"]
        lines += [f"{name:<12}{count:>10}  {code}" for (name, code), count in sorted(self.failures.items())]
        return lines
