"""The events that a load test observes although nobody gave a command, such as a crash or a new leader. Pure.

Each gets a row in the table of events. It is a result of the test, and not one of its settings.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import msgspec

from dkv_harness.results.kept_events import EventRow

DIES = "{} dies"
FALLS_SILENT = "{} falls silent"
ANSWERS_AGAIN = "{} answers again"
TAKES_THE_LEAD = "{} takes the lead"
"""The names of such events, with a place for the node's name."""


def is_spontaneous(command: str) -> bool:
    node = command.partition(" ")[0]
    return any(command == name.format(node) for name in (DIES, FALLS_SILENT, ANSWERS_AGAIN, TAKES_THE_LEAD))


def removed_from(rows: Sequence[EventRow]) -> Iterator[EventRow]:
    """Yield the rows of a load test as if it had had no spontaneous event. Without other events, it has no rows."""
    for row in rows:
        commands = {number: text for number, text in enumerate(row.events.commands, 1) if not is_spontaneous(text)}
        numbers = [0, *commands]  # Number 0 is the quiet window.
        if commands and row.number in numbers:
            listed = msgspec.structs.replace(row.events, commands=tuple(commands.values()))
            yield replace(row, events=listed, number=numbers.index(row.number))
