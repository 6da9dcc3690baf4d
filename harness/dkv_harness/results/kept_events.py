"""An ``EventRow`` is one line of a run's ``event-rows.jsonl``: an event's result, and where it belongs. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dkv_harness.results.event_result import STALL, EventResult
from dkv_harness.results.measurements import EventList


@dataclass(frozen=True, slots=True)
class EventRow:
    """The result of event ``number`` on one system in one round. The quiet window has the number 0."""

    events: EventList
    system: str
    round: int
    number: int
    cost: EventResult
    zero_s: float = 0.0
    """The time from which the kept file counts."""


def kept_rows(
    listed: EventList, system: str, round_: int, rows: Sequence[EventResult], zero_s: float
) -> list[EventRow]:
    """Convert the table of a load test, or of one round of ``bench``, to the rows that a run's directory stores."""
    return [EventRow(listed, system, round_, number, _as_kept(row), zero_s) for number, row in enumerate(rows)]


def _as_kept(row: EventResult) -> EventResult:
    """The stall's second definition follows each request name. Without names, as in ``bench``, it equals the first."""
    return row if row.stalled else replace(row, definitions={**row.definitions, STALL.key: 1})
