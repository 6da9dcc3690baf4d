"""Tables and charts of how events such as ``kill leader`` affected each system, as medians over the rounds. No I/O.

``summary`` and ``compare`` use them. The *quiet window* is the period before the first event, which serves as the
baseline.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from dkv_harness.results import wording
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.kept_events import EventRow
from dkv_harness.results.measurements import EventList
from dkv_harness.results.plots import Dots
from dkv_harness.results.whole_runs import Failures
from dkv_harness.results.window_counts import SLOW_S

KINDS = ("writes", "reads")
FIGURES = {
    "stall_ms": "Longest stall, ms",
    "slow_per_cent": f"Requests that failed or took over {SLOW_S * 1e3:g} ms, %",
    "median_recovery_ms": "From the command until the median is within twice the quiet one, ms",
    "p50_ms": "Median latency, ms",
    "failed": "Requests that failed",
}
"""The fields of ``KindCost`` that get a table, and their headings."""
FLOODS = "The flood's own requests: successes per second; failures; writes of unknown outcome among those"
QUIET_SLOW_PER_CENT_MAX = 1.0
"""A system gets a warning if more than this percentage of its requests are slow before the first event.

On an idle machine no request is slow, and a single pause of 0.1 s stays below this limit.
"""
LEFT_OUT = "left out"
MISSED = "missed"


@dataclass(frozen=True)
class EventTable:
    """The results of all rounds of one list of events.

    An event is identified by its number in the list. Number 0 is the baseline before the first event (the *quiet
    window*).
    """

    listed: EventList
    rows: Sequence[EventRow]

    @property
    def systems(self) -> list[str]:
        return sorted({row.system for row in self.rows}, key=wording.order)

    @property
    def commands(self) -> list[str]:
        return ["quiet", *self.listed.commands]

    def rounds(self, system: str) -> int:
        return len({row.round for row in self.rows if row.system == system})

    def costs(self, number: int, system: str) -> list[EventResult]:
        """Return the event's results for this system, one for each round."""
        return [row.cost for row in self.rows if row.system == system and row.number == number]

    def numbers(self, system: str) -> dict[tuple[str, int], int]:
        """Return the numbers of the events that were not skipped for this system, by (command, occurrence).

        The occurrence counts from 0. For example, the second ``kill leader`` has the key ``("kill leader", 1)``.
        """
        commands = self.listed.commands
        return {
            (command, commands[: number - 1].count(command)): number
            for number, command in enumerate(commands, 1)
            if not any(cost.window.left_out for cost in self.costs(number, system))
        }

    def failures(self, number: int, system: str) -> Failures:
        """Return the event's failed and total requests, summed over all rounds."""
        costs = self.costs(number, system)
        return Failures(sum(cost.failed for cost in costs), sum(cost.requests for cost in costs))

    def median(self, number: int, system: str, figure: str, kind: str | None = None) -> float | None:
        """Return the median of the field ``figure`` over the rounds that have it, or None if none does.

        ``kind`` is "writes" or "reads", or None for all requests.
        """
        parts = (getattr(cost, kind) if kind else cost for cost in self.costs(number, system))
        values = [value for part in parts if part and (value := getattr(part, figure)) is not None]
        return median(values) if values else None

    def text(self, number: int, system: str, figure: str) -> str:
        """Format one table entry as ``sets; gets``, or say why there is no value."""
        costs = self.costs(number, system)
        if all(cost.window.left_out for cost in costs):
            return LEFT_OUT
        if all(cost.error for cost in costs):
            return MISSED
        return "; ".join(_text(self.median(number, system, figure, kind)) for kind in KINDS)

    def grid(self, figure: str) -> tuple[list[str], list[list[str]]]:
        """Return the headings and the rows of the table for one field of FIGURES, for ``markdown_table``."""
        return self._head, [
            [command, *(self.text(number, system, figure) for system in self.systems)]
            for number, command in enumerate(self.commands)
        ]

    def flooded(self, number: int, system: str) -> dict[str, float] | None:
        """Return the throughput and error counts of the extra background loads (*floods*) during the event ``number``.

        The values are medians over the rounds. Returns None if no flood ran.
        """
        rounds = [floods for cost in self.costs(number, system) if (floods := cost.window.floods)]
        if not rounds:
            return None
        return {
            "per_s": median(sum(each.per_s for each in floods) for floods in rounds),
            "failed": median(sum(sum(each.failures.values()) for each in floods) for floods in rounds),
            "unknown": median(sum(each.unknown for each in floods) for floods in rounds),
        }

    def flood_grid(self) -> tuple[list[str], list[list[str]]]:
        """Return the headings and rows of the table of extra background loads (FLOODS). Only events with one
        get a row.
        """
        rows = []
        for number, command in enumerate(self.commands):
            if any(found := [self.flooded(number, system) for system in self.systems]):
                rows.append([command, *("; ".join(map(_text, each.values() if each else [None])) for each in found)])
        return self._head, rows

    @property
    def _head(self) -> list[str]:
        return ["event", *(f" {wording.style(system).label}" for system in self.systems)]

    def left_out(self) -> Iterator[str]:
        """Yield sentences that say which events were skipped for which system and why, one per system and reason."""
        commands: dict[tuple[str, str], dict[str, None]] = {}
        for row in self.rows:
            if reason := row.cost.window.left_out:
                commands.setdefault((row.system, reason), {})[f"`{row.cost.command}`"] = None
        for (system, reason), those in commands.items():
            yield f"Left out for {wording.style(system).label}: {', '.join(those)} ({reason})."

    def caveats(self) -> Iterator[str]:
        """Yield a warning for each system that was already slow in the baseline before the first event."""
        for system in self.systems:
            if (slow := self.median(0, system, "slow_per_cent") or 0) > QUIET_SLOW_PER_CENT_MAX:
                yield (
                    f"**{wording.style(system).label} was slow without any event** in `{self.listed.title}`: "
                    f"{_text(slow)} % of the quiet window's requests. Its results are not the events' costs alone."
                )

    def worst(self) -> str:
        """Describe each system's longest stall, among the events that were measured on all systems."""
        stalls = [
            [self.median(number, system, "stall_ms") for system in self.systems]
            for number in range(1, len(self.commands))
        ]
        common = [row for row in stalls if None not in row]
        longest = (
            f"{wording.style(system).label} {_text(max(row[place] or 0.0 for row in common))}"
            for place, system in enumerate(self.systems)
        )
        return f"Longest stall in ms: {', '.join(longest)}" if common else "No event was measured on all systems"

    def data(self) -> Iterator[dict[str, Any]]:
        """Yield the medians for ``summary.json``, one dict per event and system. Infinity is written as "never"."""
        for number, command in enumerate(self.commands):
            for system in self.systems:
                medians = {kind: {name: self.median(number, system, name, kind) for name in FIGURES} for kind in KINDS}
                if flooded := self.flooded(number, system):
                    medians["flood"] = {**flooded}
                yield {"list": self.listed.title, "number": number, "command": command, "system": system} | {
                    kind: {name: "never" if value == math.inf else value for name, value in figures.items()}
                    for kind, figures in medians.items()
                }


def _text(value: float | None) -> str:
    if value is None:
        return wording.NOTHING
    return "never" if value == math.inf else f"{value:,.0f}" if value >= 10 else f"{round(value, 1):g}"


def tables_of(rows: Iterable[EventRow]) -> list[EventTable]:
    """Group rows into one table per list of events, in the order in which the lists were first run."""
    by_list: dict[EventList, list[EventRow]] = {}
    for row in rows:
        by_list.setdefault(row.events, []).append(row)
    return [EventTable(listed, those) for listed, those in by_list.items()]


def charts(rows: Iterable[EventRow]) -> Iterator[Dots]:
    """Yield charts of the longest stall and of the fraction of slow requests, by event and system.

    Each list of events gets its own charts.
    """
    for place, table in enumerate(tables_of(rows), 1):
        slow = "Sets and gets together, each timed from its intended start"
        for figure, stem, finding in (("stall_ms", "stalls", table.worst()), ("slow_per_cent", "slow", slow)):
            columns = {
                system: tuple(table.median(number, system, figure) for number in range(len(table.commands)))
                for system in table.systems
            }
            title, _, unit = FIGURES[figure].rpartition(", ")
            yield Dots(
                f"events-{place}-{stem}",
                f"{title}, by event",
                finding,
                f"{unit}, median of the rounds",
                tuple(table.commands),
                tuple(columns.items()),
                log_x=figure == "stall_ms",
            )
