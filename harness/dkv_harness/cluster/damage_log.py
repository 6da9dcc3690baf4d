"""Tracks whether a dkv node's files are damaged, by the events in its ``stdout.log``.

The node prints the events ``damaged`` and ``ready``. The testbed appends ``corrupted`` while the node is stopped. So
one file has causes and effects in order, and any later command can read them.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

CORRUPTED = "corrupted"


@dataclass(frozen=True, slots=True)
class DamageLog:
    """The summary of a node's events."""

    is_pending: bool = False
    """Whether the node was damaged, or reported damage, and has not been ready since."""
    uncaused: tuple[str, ...] = ()
    """The damage that the node reported although the testbed had caused none."""


def parse(text: str) -> DamageLog:
    """Summarize the events. A node may notice damage late, so a cause counts until it was reported and repaired."""
    is_pending = is_caused = is_reported = False
    uncaused: list[str] = []
    for line in text.splitlines():
        try:
            told = json.loads(line)
            event = told["event"]
        except (ValueError, LookupError, TypeError):
            continue
        if event == CORRUPTED:
            is_pending = is_caused = True
        elif event == "damaged":
            is_pending = is_reported = True
            if not is_caused:
                uncaused.append(str(told.get("what", "")))
        elif event == "ready":
            is_pending, is_caused, is_reported = False, is_caused and not is_reported, False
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
