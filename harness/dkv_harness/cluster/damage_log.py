"""What a node of dkv and the testbed have said of damage to its files, by the lines of its ``stdout.log``.

The node prints the events ``damaged`` and ``ready``. The testbed appends ``corrupted`` while the node is stopped, so
one file has cause and effect in their order, for every command that comes later.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

CORRUPTED = "corrupted"


@dataclass(frozen=True, slots=True)
class DamageLog:
    """What the events come to."""

    is_pending: bool = False
    """Its files were damaged, or it said so, and it has not been ready since."""
    uncaused: tuple[str, ...] = ()
    """What it reported of files that the testbed had not damaged."""


def parse(text: str) -> DamageLog:
    """A node may notice damage late, so a cause stands until the node has reported it and was ready again."""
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
    """``out`` is the node's standard output."""
    try:
        return parse(out.read_text("utf-8", errors="replace"))
    except FileNotFoundError:
        return DamageLog()


def note_corrupted(out: Path, what: str) -> None:
    """The node must not run."""
    with out.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"event": CORRUPTED, "by": "dkv-harness", "what": what}) + "\n")
