"""Read views, which keep the state of one moment readable while writes go on.

A scan with ``snapshot`` reads all its pages through one view. Nothing is copied when a view is opened. While it is
open, the first change of a key notes the key's old record (its encoded row), or that it had none. A reader looks in
these notes first, and then in the tables. Several views can be open at once, each with its own moment. Checkpoints do
not depend on them.

Invariant: a view either shows exactly the state of its moment or says that it is lost. It never shows only a part of
that state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dkv.kv.deletions import Deletion, find
from dkv.kv.key_order import KeyOrder

HELD_BYTES_MAX = 64 * 1024 * 1024
"""The limit on the memory of one view's notes. At 18,000 changes per second of 100 bytes each it is reached after 15
seconds, in which two million keys can be read.
"""

NOTE_BYTES = 120
"""The memory that a note takes besides the record that it keeps alive: its key, its place in a dict, and its place in
the sorted index.
"""

RELEASE_STEP = 2000
"""The number of notes that ``release`` drops in one step, which takes some 0.2 ms."""


class ReadView:
    """The old records of the keys that have changed since the view was opened.

    ``clock_ms``, ``deletions`` and ``visible`` are the state's clock, the pending deletions and ``Shard.visible`` at
    that moment. They decide which rows were expired or hidden then. ``older`` are the views that are open already.
    """

    __slots__ = (
        "_deletions",
        "_names",
        "_notes",
        "_older_bytes",
        "_records_bytes",
        "clock_ms",
        "is_lost",
        "size_bytes",
        "visible",
    )

    def __init__(
        self, clock_ms: int, deletions: tuple[Deletion, ...] = (), visible: bytes = b"", older: Sequence[ReadView] = ()
    ) -> None:
        self.visible = visible
        self.clock_ms = clock_ms
        self._deletions = deletions
        self.is_lost = False
        """Whether the view is unusable: its notes exceeded the limit, or its state was replaced."""
        self.size_bytes = 0
        self._records_bytes = 0
        self._older_bytes: dict[ReadView, int] = {view: view._records_bytes for view in older}
        self._notes: dict[str, bytes | None] = {}
        self._names = KeyOrder()
        """The sorted index of the changed keys that had a record. The view needs it because the state's own index
        forgets removed keys.
        """

    def note(self, key: str, record: bytes | None) -> None:
        """Note the record that ``key`` had before a change. Only the key's first change counts."""
        if key in self._notes or self.is_lost:
            return
        self._notes[key] = record
        self.size_bytes += NOTE_BYTES
        if record is not None:
            self.size_bytes += len(record)
            self._records_bytes += len(record)
            self._names.fresh.append(key)
            self._names.settle(self._noted)
        if self.size_bytes > HELD_BYTES_MAX:
            self.is_lost = True

    def shared_bytes(self, older: ReadView) -> int:
        """The size of the records that both views keep: all that ``older`` has noted since this one was opened."""
        return older._records_bytes - self._older_bytes[older]

    def _noted(self, keys: list[str]) -> list[str]:
        return [key for key in keys if key in self._notes]

    def record(self, key: str, present: bytes | None) -> bytes | None:
        """The key's record at the view's moment, given the ``present`` one in the tables."""
        return self._notes.get(key, present)

    def hides(self, key: str, revision: int) -> bool:
        """Whether the row's prefix had already been deleted at the view's moment."""
        return find(self._deletions, key, revision) is not None

    def names(self, first: str, end: str | None, size: int) -> Iterator[list[str]]:
        """The keys that had a record and have changed since, in the manner of ``KeyOrder.slices``."""
        return self._names.slices(first, end, size)

    def release(self) -> Iterator[None]:
        """Drop the notes in steps. Dropping all at once would stall the event loop."""
        self.is_lost = True
        self._older_bytes = {}
        notes = self._notes
        while notes:
            for _ in range(min(RELEASE_STEP, len(notes))):
                notes.popitem()
            yield
        yield from self._names.retire()
