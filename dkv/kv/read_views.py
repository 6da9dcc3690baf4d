"""Read views, which keep the state as of one moment readable while writes continue.

A scan with ``snapshot`` reads all its pages through one view. Nothing is copied when a view is opened. While the view
is open, the first change of each key adds a *note* to the view. The note holds the key's old record (its encoded row),
or says that the key did not exist. A reader looks in these notes first, and then in the current rows. Several views can
be open at once, each for a different moment. Checkpoints do not use views.

Invariant: a view either shows exactly the state as of its opening, or is marked as unusable (``is_lost``). It never
shows only a part of that state.
"""

from collections.abc import Iterator, Sequence

from dkv.kv.deletions import Deletion, find
from dkv.kv.key_order import KeyOrder

HELD_BYTES_MAX = 64 * 1024 * 1024
"""The memory limit of one read view, which saves the old value of each key that changes while the view is open.

At 18,000 changes per second of 100 bytes each, the limit is reached after 15 seconds. A scan can read two million keys
in that time.
"""

NOTE_BYTES = 120
"""The memory overhead of one old row that a read view saves: its key, its dict slot and its sorted index item."""

RELEASE_STEP = 2000
"""The number of saved old rows that ``ReadView.release`` frees in one step, which takes about 0.2 ms."""


class ReadView:
    """A point-in-time view of the state. It stores the old rows of the keys that changed after it was opened.

    ``clock_ms``, ``deletions`` and ``visible`` are the state's clock, the pending prefix deletions and
    ``Shard.visible`` at the time of opening. They determine which rows were expired or hidden at that time. ``older``
    lists the views that were already open.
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
        """Whether the view is unusable, because its saved rows exceeded the memory limit or the whole state was
        replaced.
        """
        self.size_bytes = 0
        self._records_bytes = 0
        self._older_bytes: dict[ReadView, int] = {view: view._records_bytes for view in older}
        self._notes: dict[str, bytes | None] = {}
        self._names = KeyOrder()
        """A sorted index of the keys that existed when the view was opened and have changed since.

        The view needs its own index because removed keys disappear from the state's index.
        """

    def note(self, key: str, record: bytes | None) -> None:
        """Save the encoded row that ``key`` had before a change. ``record`` is None if the key did not exist.

        Only the first change of each key is saved, because the view needs the row from the time when it was opened.
        """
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
        """Return the size of the old rows that both this view and the view ``older`` keep in memory.

        These are all rows that ``older`` has saved since this view was opened.
        """
        return older._records_bytes - self._older_bytes[older]

    def _noted(self, keys: list[str]) -> list[str]:
        return [key for key in keys if key in self._notes]

    def record(self, key: str, present: bytes | None) -> bytes | None:
        """Return the encoded row that ``key`` had when the view was opened. ``present`` is the key's current row."""
        return self._notes.get(key, present)

    def hides(self, key: str, revision: int) -> bool:
        """Return whether a prefix deletion had already made this row invisible when the view was opened."""
        return find(self._deletions, key, revision) is not None

    def names(self, first: str, end: str | None, size: int) -> Iterator[list[str]]:
        """Yield the keys that existed when the view was opened and have changed since.

        The range is from ``first`` up to but excluding ``end``. The keys come in sorted lists of up to ``size``, as
        from ``KeyOrder.slices``.
        """
        return self._names.slices(first, end, size)

    def release(self) -> Iterator[None]:
        """Free the view's saved rows in small steps, because freeing all at once would stall the event loop."""
        self.is_lost = True
        self._older_bytes = {}
        notes = self._notes
        while notes:
            for _ in range(min(RELEASE_STEP, len(notes))):
                notes.popitem()
            yield
        yield from self._names.retire()
