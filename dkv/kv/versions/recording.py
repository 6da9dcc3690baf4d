"""Stores the versions of a command that has a ``Note``.

The state machine reads the kept keys before and after it executes the command, and each difference becomes a version.
So a retry or a failed comparison records nothing, and no kind of command needs code of its own.

The limits here decide how log entries are applied, so a change of them needs a new feature level.
"""

from collections.abc import Callable
from itertools import chain
from typing import Final

from dkv.kv.commands import Code, Command, Note, Op, Result, Row, SparseNote, utf8_bytes
from dkv.kv.key_order import end_of
from dkv.kv.rows import Rows
from dkv.kv.versions import names, stored
from dkv.kv.versions.notes import keys_written, retention_ms
from dkv.kv.versions.stored import Version
from dkv.slots import SLOTS

VERSIONS_MAX = 100
"""How many versions of one key are kept. So a counter displaces only its own history."""

NEW_LENGTH_MAX: Final = 1024
"""How many characters or bytes of the new value a version keeps, for display.

The whole value is in the key itself, or in the next version.
"""

GRACE_MS: Final = 10_000
"""Versions outlive their retention by this long, so that a reader with a slightly different clock misses none."""

DELETED_KEYS_MAX = 2000
DELETED_BYTES_MAX = 8 * 1024 * 1024
"""The limits for the kept keys of one prefix deletion, whose versions are all written in one log entry.

In a sharded cluster a node may have to apply twice as much (see ``refusal``). That takes it under 100 ms.
"""

SLICE_NAMES: Final = 256

Get = Callable[[str], Row | None]
"""Returns a key's row, or None if the key is absent, expired or deleted with its prefix."""


def refusal(command: Command, note: Note, rows: Rows, get: Get, slots: int = SLOTS) -> Result | None:
    """Return the result that refuses a prefix deletion which is too large to record, or None if it may run.

    ``slots`` is the number of slots that this Raft group owns. A node may host all groups, so their limits together
    must be bounded. A group gets twice its share, because keys are not spread evenly.
    """
    if command.op is not Op.DELETE_PREFIX:
        return None
    doubled_slots = min(SLOTS, 2 * slots)
    keys_max = DELETED_KEYS_MAX * doubled_slots // SLOTS
    bytes_max = DELETED_BYTES_MAX * doubled_slots // SLOTS
    keys: set[str] = set()
    size_bytes = 0
    for prefix in note.kept:
        for key in chain.from_iterable(rows.order.slices(prefix, end_of(prefix), SLICE_NAMES)):
            row = get(key)
            if row is None or key in keys:
                continue
            keys.add(key)
            size_bytes += utf8_bytes(key) + utf8_bytes(row.value)
            if len(keys) > keys_max or size_bytes > bytes_max:
                return Result(Code.TOO_LARGE, 0, False)
    return None


def keys_at_risk(command: Command, note: Note, rows: Rows) -> list[str]:
    """The kept keys that the command may change. The list may have duplicates, and keys that do not exist."""
    if command.op is not Op.DELETE_PREFIX:
        return [key for key in keys_written(command) if retention_ms(note, key)]
    keys: list[str] = []
    for prefix in note.kept:
        keys += chain.from_iterable(rows.order.slices(prefix, end_of(prefix), SLICE_NAMES))
    return keys


def is_change(op: Op, note: Note, old: Row | None, new: Row | None) -> bool:
    """Whether a command has changed a key. A renewal counts only if the key was permanent."""
    if old is None or new is None:
        return old is not new
    if isinstance(note, SparseNote):
        return old.value != new.value or bool(old.expires_ms) != bool(new.expires_ms)
    return not _is_same_write(op, old, new) or (not old.expires_ms and new.expires_ms > 0)


def _is_same_write(op: Op, old: Row, new: Row) -> bool:
    """The sets of one batch share a revision, and may differ only in their time to live."""
    if op is Op.SET and old.expires_ms != new.expires_ms:
        return False
    return old.revision == new.revision and old.value == new.value


class Recorder:
    """Stores the versions of one command. ``revision`` and ``clock_ms`` are those of its log entry."""

    __slots__ = ("_clock_ms", "_get", "_note", "_revision", "_rows", "_sequence", "changed")

    def __init__(self, note: Note, rows: Rows, get: Get, revision: int, clock_ms: int, sequence: int) -> None:
        self._note = note
        self._rows = rows
        self._get = get
        self._revision = revision
        self._clock_ms = clock_ms
        self._sequence = sequence
        self.changed: list[str] = []
        """The names of the rows that were written or removed."""

    def record(self, op: Op, key: str, old: Row | None, new: Row | None) -> None:
        """Store a change of the key.

        Invariant: no version expires before an earlier one of its key. So those that remain have no gaps, and a key
        without a newest version has none at all.
        """
        stem = names.stem_of(key)
        newest = names.newest(stem)
        expires_ms = self._clock_ms + retention_ms(self._note, key) + GRACE_MS
        number = earlier_us = earlier_revision = 0
        previous = self._get(newest)
        if previous is not None:
            position = stored.position_in(previous.value)
            number = position.number + 1
            earlier_us = max(position.earlier_us, position.time_us)
            earlier_revision = position.revision
            expires_ms = max(expires_ms, previous.expires_ms)
            self._put(names.numbered(stem, number - 1), Row(previous.value, self._revision, previous.expires_ms))
        if number >= VERSIONS_MAX:
            oldest = names.numbered(stem, number - VERSIONS_MAX)
            self._rows.disown(oldest)
            self.changed.append(oldest)
        version = Version(
            number,
            self._note.time_us,
            self._revision,
            earlier_us,
            earlier_revision,
            self._note.author,
            self._sequence,
            old is not None and new is not None and _is_same_write(op, old, new),
            None if old is None else Row(old.value, old.revision, self._left_ms(old)),
            None if new is None else new.value[:NEW_LENGTH_MAX],
            0 if new is None else self._left_ms(new),
            new is not None and len(new.value) > NEW_LENGTH_MAX,
        )
        self._put(newest, Row(stored.encode(version), self._revision, expires_ms))

    def _left_ms(self, row: Row) -> int:
        return row.expires_ms - self._clock_ms if row.expires_ms else 0

    def _put(self, name: str, row: Row) -> None:
        if self._rows.deletions:
            self._rows.remove_if_hidden(name)
        self._rows.adopt(name, row)
        self.changed.append(name)
