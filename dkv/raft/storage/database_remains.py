"""Reads what is left of a possibly damaged SQLite log (``log.db``), for ``dkv restore`` and ``dkv recover``.

SQLite writes to a database when it opens one with a write-ahead log (WAL), so this module works on a copy in a
temporary directory. Each row has a CRC, so a row is either correct or left out. SQLite silently drops the commits after
a bad frame of the WAL. This module detects that, unless the frame belongs to the last commit and so looks like a torn
write.
"""

from __future__ import annotations

import struct
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from dkv.errors import StartupError
from dkv.raft.contracts import Entry, GroupId, GroupState
from dkv.raft.storage.log_database import (
    APPLICATION_ID,
    DAMAGED,
    DATABASE,
    FORMAT_MAX,
    INDEX_BITS,
    PAGE_BYTES,
    WAL,
    entry_crc,
    state_crc,
)
from dkv.raft.storage.salvage import LogRemains, unknown_log

_BAD_CONTENT: Final = (*DAMAGED, apsw.TooBigError, apsw.ReadOnlyError)
"""The errors that mean damaged content. ``TooBigError`` comes from a damaged length, and ``ReadOnlyError`` from a
damaged header. Any other error is a problem of the temporary directory.
"""

_WAL_HEAD: Final = struct.Struct(">4I8s2I")
"""The WAL's header: magic, version, page size, sequence number, salt, checksum."""
_FRAME_HEAD: Final = struct.Struct(">2I8s8x")
"""A WAL frame's header: page number, the database's size if the frame ends a commit (else 0), salt, checksum."""

_ENTRIES: Final = "SELECT key, term, crc, command FROM entries"


class DatabaseRemains(NamedTuple):
    """What could be read from a database: the node's identity, and the remains of each group's log.

    ``knows_groups``: whether ``logs`` provably includes every group.
    ``damage``: a phrase for the user about each kind of damage that was found.
    """

    identity: bytes | None
    logs: dict[GroupId, LogRemains]
    knows_groups: bool
    damage: list[str]


def read_database(database: bytes, wal: bytes) -> DatabaseRemains:
    """Read the remains from the contents of ``log.db`` and of its WAL. Raises ``StartupError`` or ``OSError``."""
    with tempfile.TemporaryDirectory(prefix="dkv-log-") as scratch:
        (Path(scratch) / DATABASE).write_bytes(database)
        (Path(scratch) / WAL).write_bytes(wal)
        try:
            with closing(apsw.Connection(str(Path(scratch) / DATABASE))) as connection:
                return _Reader(connection).read(wal)
        except apsw.Error as error:
            raise StartupError(f"a copy of {DATABASE} in {scratch} cannot be read ({error}). Set TMPDIR.") from error


def drops_commits(wal: bytes, used_frames: int) -> bool:
    """Whether SQLite, which accepts only the first ``used_frames`` of this WAL, drops a commit that had completed.

    A crash can tear only the last commit, so a commit had completed if any frame follows it.
    """
    if len(wal) < _WAL_HEAD.size + _FRAME_HEAD.size:
        return False
    magic, _, _, _, salt, *stored_checksum = _WAL_HEAD.unpack_from(wal)
    first = second = 0
    for one, other in struct.iter_unpack(">2I" if magic & 1 else "<2I", wal[:24]):
        first = (first + one + second) & 0xFFFFFFFF
        second = (second + other + first) & 0xFFFFFFFF
    if not magic or stored_checksum != [first, second]:
        return True
    frame_bytes = _FRAME_HEAD.size + PAGE_BYTES
    offsets = range(_WAL_HEAD.size + used_frames * frame_bytes, len(wal) - _FRAME_HEAD.size + 1, frame_bytes)
    heads = [_FRAME_HEAD.unpack_from(wal, offset) for offset in offsets]
    ends_commit = [bool(size) for _, size, frame_salt in heads if frame_salt == salt]
    return any(ends_commit[:-1])


class _Reader:
    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._faults = 0
        """The number of faults found, such as failed queries and rows with a wrong CRC."""

    def read(self, wal: bytes) -> DatabaseRemains:
        # With a writable schema SQLite also reads a file that is shorter than its header says.
        for pragma in ("locking_mode = EXCLUSIVE", "writable_schema = ON", "synchronous = OFF"):
            list(self._rows(f"PRAGMA {pragma}"))
        self._refuse_newer_format()
        identities = self._rows("SELECT 0, value, crc FROM node NOT INDEXED WHERE name = 'identity'")
        identity = dict(self._checked(identities)).get(0)
        faults_before = self._faults
        stored = self._checked(self._rows("SELECT id, state, crc FROM groups"))
        states = {group: msgspec.json.decode(state, type=GroupState) for group, state in stored}
        has_all_states = self._faults == faults_before
        entries = self._entries(states)
        is_end_proven = not drops_commits(wal, self._used_frames())
        logs = {group: unknown_log(found) for group, found in entries.items() if group not in states}
        has_all_states = has_all_states and not logs
        for group, state in states.items():
            # Rows below the first index only await deletion, and may contradict a snapshot installed since.
            found = {index: entry for index, entry in entries[group].items() if index >= state.first_index}
            self._faults += len(found) != state.last_index - state.first_index + 1
            logs[group] = LogRemains(state, found, is_end_proven)
        damage = [f"{DATABASE} is damaged"] if self._faults or not has_all_states else []
        damage += [] if is_end_proven else [f"{WAL} is damaged, and SQLite cannot read the commits behind the damage"]
        return DatabaseRemains(identity, logs, has_all_states and is_end_proven, damage)

    def _refuse_newer_format(self) -> None:
        for application, version in self._rows("SELECT * FROM pragma_application_id, pragma_user_version"):
            # This dkv writes FORMAT_MAX + 1 too, into the stub that replaces a migrated log (``log_database.marker``).
            if application == APPLICATION_ID and version > FORMAT_MAX + 1:
                raise StartupError(f"{DATABASE} was written by a newer dkv (format {version}): use that version.")

    def _used_frames(self) -> int:
        with suppress(*_BAD_CONTENT):
            return max(0, self._connection.wal_checkpoint()[0])
        return 0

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
            yield from self._connection.execute(query, bindings)
        except _BAD_CONTENT:
            self._faults += 1
