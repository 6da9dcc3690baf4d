"""A read view keeps the state of one moment readable while writes go on. A scan with ``snapshot`` reads all its pages
through one.

Nothing is copied when a view begins. While it lasts, the first change of a key notes the record that the key had, or
that it had none; a reader asks these notes first, and the tables for everything else. Several can be open at once, each
with its own moment, and a checkpoint does not hear of them.

Invariant: a view either shows exactly the state of its moment or says that it is lost; it never shows a part.
"""

from __future__ import annotations

from collections.abc import Iterator

from dkv.kv.deletions import Deletion, find
from dkv.kv.key_order import KeyOrder

HELD_BYTES_MAX = 64 * 1024 * 1024
"""Of the notes of one view. At 18,000 changes of 100 bytes a second it is reached after a quarter of a minute, in which
two million keys are read."""

NOTE_BYTES = 120
"""What a note takes beside its record, which the tables would have let go: a place in a dict, its key, its order."""

RELEASE_STEP = 2000
"""Notes dropped in a turn: some 0.2 ms."""


class ReadView:
    """``clock_ms``: the state's clock at its moment, by which keys had expired or not; ``deletions``: those that hid
    rows then; ``visible``: as ``Shard.visible`` was."""

    __slots__ = ("_deletions", "_names", "_notes", "clock_ms", "is_lost", "size_bytes", "visible")

    def __init__(self, clock_ms: int, deletions: tuple[Deletion, ...] = (), visible: bytes = b"") -> None:
        self.visible = visible
        self.clock_ms = clock_ms
        self._deletions = deletions
        self.is_lost = False
        """It has noted more than it may, or the state that it belongs to was replaced."""
        self.size_bytes = 0
        self._notes: dict[str, bytes | None] = {}
        self._names = KeyOrder()
        """Of the keys that had a record: the tables' own order forgets those that go."""

    def note(self, key: str, record: bytes | None) -> None:
        """``key`` changes, and had this record; only its first change counts."""
        if key in self._notes or self.is_lost:
            return
        self._notes[key] = record
        self.size_bytes += NOTE_BYTES
        if record is not None:
            self.size_bytes += len(record)
            self._names.fresh.append(key)
            self._names.settle(self._noted)
        if self.size_bytes > HELD_BYTES_MAX:
            self.is_lost = True

    def _noted(self, keys: list[str]) -> list[str]:
        return [key for key in keys if key in self._notes]

    def record(self, key: str, present: bytes | None) -> bytes | None:
        """What ``key`` had; ``present``: what the tables have for it."""
        return self._notes.get(key, present)

    def hides(self, key: str, revision: int) -> bool:
        """Whether the row was deleted with its prefix already."""
        return find(self._deletions, key, revision) is not None

    def names(self, first: str, end: str | None, size: int) -> Iterator[list[str]]:
        """As ``KeyOrder.slices``: keys that had a record and were changed since."""
        return self._names.slices(first, end, size)

    def release(self) -> Iterator[None]:
        """Drop the notes, some a step: all at once would stall the loop."""
        self.is_lost = True
        notes = self._notes
        while notes:
            for _ in range(min(RELEASE_STEP, len(notes))):
                notes.popitem()
            yield
        yield from self._names.retire()
