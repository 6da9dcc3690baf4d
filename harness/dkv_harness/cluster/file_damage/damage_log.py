"""Tracks whether a dkv node's files are damaged, by the events in its ``stdout.log``.

The node prints the event ``damaged`` when it finds damage, and ``ready`` when it serves. The testbed appends
``corrupted`` when it damages the stopped node. So one file has causes and effects in order, and any later command can
read them.
"""

import json
from dataclasses import dataclass
from pathlib import Path

CORRUPTED = "corrupted"


@dataclass(frozen=True, slots=True)
class DamageLog:
    """A summary of the events in a node's ``stdout.log`` that concern damaged files."""

    is_pending: bool = False
    """Whether the node was damaged, or reported damage, and has not been ready since."""
    uncaused: tuple[str, ...] = ()
    """The node's reports of damaged files that were not caused by the testbed."""


def parse(text: str) -> DamageLog:
    """Summarize the events about damaged files in the text of a node's ``stdout.log``.

    The testbed logs ``corrupted`` when it damages a file, and the node logs ``damaged`` when it notices. The node may
    log ``ready`` before it notices. So after ``corrupted``, all ``damaged`` events are attributed to the testbed until
    one of them is followed by ``ready``.
    """
    is_pending = is_caused = is_reported = False
    uncaused: list[str] = []
    for line in text.splitlines():
        try:
            entry = json.loads(line)
            event = entry["event"]
        except ValueError, LookupError, TypeError:
            continue
        if event == CORRUPTED:
            is_pending = is_caused = True
        elif event == "damaged":
            is_pending = is_reported = True
            if not is_caused:
                uncaused.append(str(entry.get("what", "")))
        elif event == "ready":
            is_pending = False
            is_caused = is_caused and not is_reported
            is_reported = False
    return DamageLog(is_pending, tuple(uncaused))


def read(out: Path) -> DamageLog:
    """Summarize the events in ``out``, the file of the node's standard output."""
    try:
        return parse(out.read_text("utf-8", errors="replace"))
    except FileNotFoundError:
        return DamageLog()


def note_corrupted(out: Path, what: str) -> None:
    """Append the event ``corrupted`` to the node's standard output. The node must be stopped."""
    with out.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"event": CORRUPTED, "by": "dkv-harness", "what": what}) + "\n")
