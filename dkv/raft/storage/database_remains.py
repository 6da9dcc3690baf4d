"""Reads the intact parts of an older version's SQLite log, which may be damaged.

The result is used to convert the log to the current format, and by ``dkv restore`` and ``dkv recover``. Each row has a
CRC, so a row is either correct or left out. Invariant: every row that is left out is reported as damage.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from dkv.errors import StartupError
from dkv.raft.contracts import Entry, GroupId, GroupState
from dkv.raft.storage.database_wal import Merged
from dkv.raft.storage.log_database import (
    APPLICATION_ID,
    DATABASE,
    INDEX_BITS,
    MARKER_FORMAT,
    WAL,
    BadContent,
    Copy,
    copy_of,
    entry_crc,
    state_crc,
)
from dkv.raft.storage.salvage import LogRemains, unknown_log

_ENTRIES: Final = "SELECT key, term, crc, command FROM entries"


class DatabaseRemains(NamedTuple):
    """The readable content of a SQLite log: the node's identity, and the intact part of each group's log.

    ``knows_groups`` is true if it is certain that no Raft group is missing from ``logs``. ``damage`` has a short
    description, for the user, of each kind of damage that was found. ``is_foreign`` is true if the database belongs to
    a program other than dkv.
    """

    identity: bytes | None
    logs: dict[GroupId, LogRemains]
    knows_groups: bool
    damage: list[str]
    is_foreign: bool = False


def read_database(merged: Merged) -> DatabaseRemains:
    """Read the intact parts of an old SQLite log. Raises ``StartupError``.

    ``merged`` is the content of ``log.db`` with its write-ahead log (WAL) applied.
    """
    with copy_of(merged.database) as copy:
        return _Reader(copy).read(merged.is_end_proven)


def is_blank(merged: Merged) -> bool:
    """Whether the database has no tables, which happens if an older version was killed during its first start."""
    with copy_of(merged.database) as copy:
        try:
            found = list(copy.rows("SELECT *, (SELECT count(*) FROM sqlite_master) FROM pragma_application_id"))
        except BadContent:
            return False
    return merged.is_end_proven and found == [(0, 0)]


class _Reader:
    def __init__(self, copy: Copy) -> None:
        self._copy = copy
        self._faults = 0
        """The number of faults found, such as failed queries and rows with a wrong CRC."""

    def read(self, is_end_proven: bool) -> DatabaseRemains:
        # With a writable schema SQLite also reads a file that is shorter than its header says.
        list(self._rows("PRAGMA writable_schema = ON"))
        header = list(self._rows("SELECT * FROM pragma_application_id, pragma_user_version"))
        application, version = header[0] if header else (None, 0)
        if application == APPLICATION_ID and version > MARKER_FORMAT:
            raise StartupError(f"{DATABASE} was written by a newer dkv (format {version}): use that version.")
        identities = self._rows("SELECT 0, value, crc FROM node NOT INDEXED WHERE name = 'identity'")
        identity = dict(self._checked(identities)).get(0)
        faults_before = self._faults
        stored = self._checked(self._rows("SELECT id, state, crc FROM groups"))
        states = {group: msgspec.json.decode(state, type=GroupState) for group, state in stored}
        has_all_states = self._faults == faults_before
        entries = self._entries(states)
        logs = {group: unknown_log(found) for group, found in entries.items() if group not in states}
        has_all_states = has_all_states and not logs
        for group, state in states.items():
            # Rows below the first index only await deletion, and may contradict a snapshot installed since.
            found = {index: entry for index, entry in entries[group].items() if index >= state.first_index}
            self._faults += found.keys() != set(range(state.first_index, state.last_index + 1))
            logs[group] = LogRemains(state, found, is_end_proven)
        self._faults += application != APPLICATION_ID
        damage = [f"{DATABASE} is damaged"] if self._faults or not has_all_states else []
        damage += [] if is_end_proven else [f"{WAL} is damaged, and the commits behind the damage cannot be read"]
        tables = {name for (name,) in self._rows("SELECT name FROM sqlite_master")}
        is_foreign = application != APPLICATION_ID and bool(tables) and b"entries" not in tables
        return DatabaseRemains(identity, logs, has_all_states and is_end_proven, damage, is_foreign)

    def _entries(self, states: dict[GroupId, GroupState]) -> dict[GroupId, dict[int, Entry]]:
        """Read all intact entries, by group and index. A table scan ends at the first bad page, so the entries that it
        did not return are then looked up one by one.
        """
        found: dict[GroupId, dict[int, Entry]] = {group: {} for group in states}
        self._add(found, self._rows(_ENTRIES))
        for group, state in states.items():
            for index in range(state.first_index, state.last_index + 1):
                if index not in found[group]:
                    self._add(found, self._rows(f"{_ENTRIES} WHERE key = ?", group << INDEX_BITS | index))
        return found

    def _add(self, found: dict[GroupId, dict[int, Entry]], rows: Iterator[Any]) -> None:
        for key, term, crc, command in rows:
            group, index = divmod(key, 1 << INDEX_BITS) if isinstance(key, int) else (0, 0)
            entry = Entry(command, index, term)
            if isinstance(term, int) and isinstance(command, bytes) and crc == entry_crc(group, entry):
                found.setdefault(group, {})[index] = entry
            else:
                self._faults += 1

    def _checked(self, rows: Iterator[Any]) -> Iterator[tuple[int, bytes]]:
        for key, value, crc in rows:
            if isinstance(key, int) and isinstance(value, bytes) and crc == state_crc(key, value):
                yield key, value
            else:
                self._faults += 1

    def _rows(self, query: str, *bindings: int) -> Iterator[Any]:
        """Yield the rows of a query. If it runs into damage, stop there and count a fault."""
        try:
            yield from self._copy.rows(query, *bindings)
        except BadContent:
            self._faults += 1
