"""Writes a log in SQLite as the versions before 0.6 did, for the tests of what reads one.

``tests/system/kept-data`` has directories that those versions wrote themselves.
"""

import sqlite3
from collections.abc import Sequence
from pathlib import Path

import msgspec

from dkv.raft.contracts import GENESIS, Change, GroupId, NodeId
from dkv.raft.storage.log_buffer import LogBuffer, genesis_state
from dkv.raft.storage.log_database import (
    APPLICATION_ID,
    DATABASE,
    FORMAT_MAX,
    INDEX_BITS,
    NODE_TABLE,
    PAGE_BYTES,
    entry_crc,
    state_crc,
)
from dkv.raft.storage.storage import Storage

PRAGMAS = (f"page_size = {PAGE_BYTES}", "locking_mode = EXCLUSIVE", "journal_mode = WAL", "synchronous = OFF")
SCHEMA = (
    NODE_TABLE,
    "CREATE TABLE groups (id INTEGER PRIMARY KEY, state BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE entries"
    " (key INTEGER PRIMARY KEY, term INTEGER NOT NULL, crc INTEGER NOT NULL, command BLOB NOT NULL)",
    f"PRAGMA application_id = {APPLICATION_ID}",
    "PRAGMA user_version = 1",
)


class OldStorage:
    """The writing half of ``Storage``. The commits are in the WAL until ``close``, and trimmed rows stay."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.database = sqlite3.connect(directory / DATABASE, isolation_level=None)
        self._logs: dict[GroupId, LogBuffer] = {}
        for statement in (*(f"PRAGMA {pragma}" for pragma in PRAGMAS), "BEGIN", *SCHEMA, "COMMIT"):
            self.database.execute(statement).fetchall()

    def write_identity(self, identity: bytes) -> None:
        row = (identity, state_crc(0, identity))
        self.database.execute("INSERT OR REPLACE INTO node VALUES ('identity', ?, ?)", row)

    def raise_format(self, to: int) -> None:
        self.database.execute(f"PRAGMA user_version = {to}")

    def be_sparing(self, sparing: bool) -> None:
        pass

    def found_group(self, group: GroupId, base_voters: Sequence[NodeId]) -> None:
        state = genesis_state(base_voters)
        self._write([Change(group, state, list(GENESIS))])
        self._logs[group] = LogBuffer(group, state, list)

    def group(self, group: GroupId) -> LogBuffer:
        return self._logs[group]

    def commit(self) -> None:
        due = [buffer for buffer in self._logs.values() if buffer.end_turn()]
        self._write([buffer.change() for buffer in due])
        for buffer in due:
            buffer.written()

    def close(self) -> None:
        self.database.close()

    def _write(self, changes: Sequence[Change]) -> None:
        execute = self.database.execute
        execute("BEGIN")
        for change in changes:
            group, base, state = change.group, change.group << INDEX_BITS, msgspec.json.encode(change.state)
            execute(
                "DELETE FROM entries WHERE key > ? AND key < ?", (base + change.kept_index, base + (1 << INDEX_BITS))
            )
            for entry in change.entries:
                row = (base + entry.index, entry.term, entry_crc(group, entry), entry.command)
                execute("INSERT INTO entries VALUES (?, ?, ?, ?)", row)
            execute("INSERT OR REPLACE INTO groups VALUES (?, ?, ?)", (group, state, state_crc(group, state)))
        execute("COMMIT")


def storage_of(file_format: int, directory: Path) -> Storage | OldStorage:
    """What writes a log of that format."""
    return Storage(directory) if file_format > FORMAT_MAX else OldStorage(directory)


def empty_wal(directory: Path) -> None:
    """Has SQLite copy the WAL into the database, as at an orderly stop. Does nothing where there is no WAL."""
    if (directory / f"{DATABASE}-wal").exists():
        database = sqlite3.connect(directory / DATABASE)
        database.execute("PRAGMA wal_checkpoint").fetchall()
        database.close()
