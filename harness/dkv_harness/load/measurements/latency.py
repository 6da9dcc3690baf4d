"""Counts latencies in microseconds and failures by error code, in addition to Locust's own statistics. Pure.

Locust rounds latencies below 100 ms to whole milliseconds, which is too coarse for dkv; an HDR histogram keeps three
significant digits. Failed requests are not timed: a refused connection is quick and says nothing about the store.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Any

from dkv.notation import counted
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


def spellings(name: str, method: str) -> tuple[str, ...]:
    """Return the ways to name a request: ``kv:get`` is also ``get``, and with its method ``POST kv:get``."""
    return name, name.removeprefix("kv:"), f"{method} {name}"


Counts = defaultdict[tuple[str, str], defaultdict[Any, int]]
"""For each name and method, the number of requests with each latency or code."""


class Latencies:
    """Latencies and failures by request. Locust workers ``encode`` theirs, and the master sums them by ``add``.

    A method that reads them takes one of a request's ``spellings``, or None for all requests.
    """

    def __init__(self) -> None:
        self._answered: Counts = defaultdict(lambda: defaultdict(int))
        self._failed: Counts = defaultdict(lambda: defaultdict(int))
        self._open: Counts = defaultdict(lambda: defaultdict(int))

    def succeeded(self, name: str, seconds: float, method: str = "") -> None:
        """Count a successful request and its latency."""
        self._answered[name, method][rounded(round(seconds * 1e6))] += 1

    def failed(self, name: str, code: str, method: str = "") -> None:
        """Count a failed request by its code."""
        self._failed[name, method][code] += 1

    def waiting(self, name: str, seconds: float, method: str = "") -> None:
        """Count an open request's age among the latencies. That request is no success."""
        self._open[name, method][rounded(round(seconds * 1e6))] += 1

    def encode(self) -> dict[str, Any]:
        """Return the ended requests as plain values, which a worker can send to the master."""
        parts = {"counts": self._answered, "failures": self._failed}
        return {part: [(*key, [*counts.items()]) for key, counts in rows.items()] for part, rows in parts.items()}

    def add(self, encoded: dict[str, Any]) -> None:
        """Add the measurements that ``encode`` returned in another process."""
        for part, rows in (("counts", self._answered), ("failures", self._failed)):
            for name, method, counts in encoded[part]:
                for value, count in counts:
                    rows[name, method][value] += count

    @property
    def failures(self) -> Counter[tuple[str, str]]:
        """The number of failures by name and code."""
        found = Counter[tuple[str, str]]()
        for (name, _), counts in self._failed.items():
            found.update({(name, code): count for code, count in counts.items()})
        return found

    def histogram(self, name: str | None = None) -> Any:
        """Return an HDR histogram of the latencies of answered requests, and the ages of open ones."""
        return statistics.histogram(_sum(*_called(name, self._answered), *_called(name, self._open)))

    def slowest_s(self, name: str | None = None) -> float:
        """Return the longest latency of a success; 0 if there was none."""
        return float(max(map(max, _called(name, self._answered)), default=0)) / 1e6

    def successes(self, name: str | None = None) -> int:
        return sum(sum(counts.values()) for counts in _called(name, self._answered))

    def failure_count(self, name: str | None = None) -> int:
        return sum(sum(counts.values()) for counts in _called(name, self._failed))

    def lines(self, seconds: float) -> list[str]:
        """Format a table with one row per request name, then the failures by code. ``seconds`` is the time covered."""
        rows = [["succeeded", "requests", "per s", *(f"p{percentile:g}" for percentile in PERCENTILES), "max"]]
        names = sorted({name for name, _ in self._answered})
        for name in [*names, *([None] if len(names) > 1 else [])]:
            answered, waiting = (
                _sum(*(part[key] for key in part if name in (None, key[0]))) for part in (self._answered, self._open)
            )
            count, times = answered.total(), map(wording.duration, _percentiles_ms(answered + waiting))
            rows.append([name or "all", str(count), f"{count / seconds:.1f}", *times])
        failed = [(name, str(count), code) for (name, code), count in sorted(self.failures.items())]
        lines = table(rows, 1)
        if still := sum(sum(counts.values()) for counts in self._open.values()):
            oldest = wording.duration(max(map(max, self._open.values())) / 1e3)
            lines.append(f"still open: {counted(still, 'request')}, for up to {oldest}; the latencies contain that")
        return lines + (table([("failed", "requests", "code"), *failed]) if failed else ["no failures"])


def _percentiles_ms(counts: Mapping[int, int]) -> list[float]:
    """Return PERCENTILES and the maximum, by the ranks of an HDR histogram. Building one takes 10 ms for each row."""
    micros = sorted(counts)
    ranks = [*accumulate(counts[each] for each in micros)]
    return [micros[bisect_left(ranks, int(ranks[-1] * at / 100 + 0.5))] / 1e3 for at in (*PERCENTILES, 100)]


def _called(name: str | None, rows: Counts) -> Iterator[Mapping[Any, int]]:
    """Yield the counts of the requests that can be spelled so."""
    return (counts for key, counts in rows.items() if name in (None, *spellings(*key)))


def _sum(*parts: Mapping[int, int]) -> Counter[int]:
    together = Counter[int]()
    for counts in parts:
        together.update(counts)
    return together
