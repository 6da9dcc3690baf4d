"""A ``Note`` records one operation of a model-based test. ``shown`` selects the notes for a violation's report."""

from collections.abc import Sequence
from typing import NamedTuple

from dkv_harness.runtime.terminal import shortened

LAST_NOTES = 8
"""A violation's report shows the last LAST_NOTES operations, plus up to LAST_NOTES earlier ones on the affected key."""
LAST_WRITES = 4
"""A violation's report also shows this many of the last writes to the affected key that have an idempotency id.

Otherwise the report's list of recent operations could consist only of reads and retries.
"""
SHOWN_CHARS_MAX = 300
"""The maximum length of a request or response in a violation's report.

Longer ones are truncated, unless they mention the affected key or are the evidence for the violation.
"""


class Note(NamedTuple):
    """A request and its response, or a step of a watch. ``write_id`` is the request's idempotency id."""

    sent_s: float
    ended_s: float
    asked: str
    answered: str
    write_id: str = ""

    def names(self, key: str) -> bool:
        return any(key + end in self.asked for end in '"? ')


def shown(notes: Sequence[Note], evidence: Sequence[Note], key: str, prefix: str) -> list[str]:
    """Format the lines of a violation's report: the ``evidence``, and the last notes up to the end of the evidence.

    ``prefix`` is abbreviated in the output.
    """
    if evidence:
        notes = [note for note in notes if note.sent_s <= evidence[-1].ended_s]
    on_key = [note for note in notes[:-LAST_NOTES] if note.names(key)]
    chosen = dict.fromkeys([*_last_writes(on_key), *on_key[-LAST_NOTES:], *notes[-LAST_NOTES:], *evidence])
    first_sent_s = {note.write_id: note.sent_s for note in reversed(notes) if note.write_id}
    lines = []
    for note in sorted(chosen, key=lambda note: note.ended_s):
        texts = [text.replace(prefix, "…/") for text in (note.asked, note.answered)]
        if not (note.names(key) or note in evidence):
            texts = [shortened(text, SHOWN_CHARS_MAX) for text in texts]
        remark = ""
        if note.write_id and first_sent_s.get(note.write_id, note.sent_s) < note.sent_s:
            remark = f"(same id as at {first_sent_s[note.write_id]:.3f} s) "
        mark = ">" if evidence and note is evidence[-1] else " "
        lines.append(f"{mark} {note.sent_s:.3f} to {note.ended_s:.3f} s  {remark}{' → '.join(texts)}")
    return lines


def _last_writes(notes: Sequence[Note]) -> list[Note]:
    """Return the first attempt of each of the last writes."""
    first: dict[str, Note] = {}
    for note in notes:
        if note.write_id:
            first.setdefault(note.write_id, note)
    return [*first.values()][-LAST_WRITES:]
