"""The figures of a curve, as they are taken from the runs that Locust has kept. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from dkv_harness.curve.factors import Variant
from dkv_harness.measures import percentiles, statistics
from dkv_harness.measures.measurements import HIGHEST_RATE, LIMITED_BY
from dkv_harness.measures.recording import Recording
from dkv_harness.measures.statistics import Spread

COMMON_SHARE = 0.5
"""The common rate is this share of the lowest limit. Nearer to a limit, latency is mostly the length of a queue."""

TITLES = {"rate_per_s": "per s", "p50_ms": "p50 ms", "p99_ms": "p99 ms", "stall_ms": "stall ms", "failed": "failed"}
"""The figures of a round, with their headings."""


@dataclass
class Row:
    """What has been measured of one variant."""

    variant: Variant
    limit_per_s: float | None = None
    limited_by: str = ""
    """What the search says, as in "the machine, whose cores were 96% busy: …"."""
    rounds: list[dict[str, float]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    runs: dict[str, str] = field(default_factory=dict)
    """The folder of each kept run, by the run's name."""

    def add(self, name: str, folder: str, run: Recording) -> None:
        """Take the figures and the verdict of a search or a round."""
        self.runs[name] = folder
        limits = [figure.value for figure in run.figures if figure.name == HIGHEST_RATE]
        if limits:
            self.limit_per_s = limits[0]
            self.limited_by = run.manifest[LIMITED_BY]
        elif run.samples:
            self.rounds.append(_of_round(run))
        if not run.manifest["held"]:
            self.failures.append(f"{name}: {'; '.join(run.manifest['missed'])}")
        elif not (limits or run.samples):
            self.failures.append(f"{name}: the test ended before it had measured a whole second")
        self.warnings += [f"{name}: {warning}" for warning in run.manifest["warnings"]]

    def spread(self, figure: str) -> Spread | None:
        """Return a figure of TITLES over the rounds, or None if no round has it."""
        values = [each[figure] for each in self.rounds if figure in each]
        return statistics.spread(values) if values else None

    @property
    def bottleneck(self) -> str:
        """The subject of ``limited_by``, such as "the machine"."""
        return self.limited_by.partition(":")[0].partition(",")[0]


@dataclass
class Curve:
    """A row for each value of ``factor``. ``rate_per_s`` is the rounds' rate, or None if the users keep their own."""

    factor: str
    rows: list[Row]
    keys: int
    rate_per_s: float | None = None
    is_complete: bool = False


def common_rate(rows: Iterable[Row]) -> float | None:
    """Return a round rate that all variants with a limit hold easily, or None if none has a limit."""
    limits = [row.limit_per_s for row in rows if row.limit_per_s]
    if not limits:
        return None
    return float(f"{COMMON_SHARE * min(limits):.2g}")


def _of_round(run: Recording) -> dict[str, float]:
    micros: Counter[int] = Counter()
    for sample in run.samples:
        micros += statistics.counts_of(sample.histogram)
    completed = sum(sample.completed for sample in run.samples)
    duration_s = sum(sample.duration_s for sample in run.samples)
    figures = {"rate_per_s": completed / duration_s, "failed": sum(sample.failed for sample in run.samples)}
    for per_cent in (50, 99):
        if (latency_us := percentiles.percentile(per_cent, micros)) is not None:
            figures[f"p{per_cent}_ms"] = latency_us / 1000
    for event in run.events[1:]:  # The first row is the quiet window.
        if (stall_ms := event.cost["stall_ms"]) is not None:
            stall_ms = float("inf") if stall_ms == "never" else stall_ms
            figures["stall_ms"] = max(stall_ms, figures.get("stall_ms", 0))
    return figures
