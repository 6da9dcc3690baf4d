"""Stores the logs of all groups in one SQLite database, ``log.db``, which every version of dkv can read.

``Storage`` uses this store until the cluster is upgraded to feature level 4. A commit is one transaction in WAL mode
with ``synchronous=FULL``. Each entry is a row, with a CRC that is checked at load (SQLite's pages have none). A trim
only raises a group's first index; the rows below it are ignored at load, and deleted in batches by later commits.

SQLite takes a damaged frame of its WAL for a torn write, and silently drops the commits after it. So this store, unlike
``log_files``, may open with less than it had acknowledged.
"""

from __future__ import annotations

import struct
import zlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import apsw
import msgspec

from dkv.errors import FatalError, StartupError
from dkv.faults.disk_sqlite import FaultyVfs
from dkv.raft.contracts import Change, Damaged, DiskFull, Entry, GroupId, GroupState
from dkv.raft.storage.data_directory import disk_full, has_room

if TYPE_CHECKING:
    from dkv.faults.disk import DiskFaults

DATABASE: Final = "log.db"
WAL: Final = f"{DATABASE}-wal"

T = TypeVar("T")

PAGE_BYTES: Final = 8192
WAL_BYTES: Final = 4 * 1024 * 1024
WAL_PAGES = WAL_BYTES // PAGE_BYTES
"""The commit that makes the WAL this long copies the WAL's pages into the database before it returns.

Measured on ext4 over a virtual disk, copying 4 MiB of 8 KiB pages stalls that commit for 4-7 ms (6-8 ms with 4 KiB
pages, 9-23 ms for 16 MiB). With commits of 6 KiB, that hits one in some 200. The WAL file is then overwritten in place,
which keeps fsync cheap because no blocks are allocated. So ``journal_size_limit`` is twice ``WAL_BYTES``, and truncates
the file only after an unusually large commit.
"""

SPARE_PAGES: Final = 16
"""While disk space is short, the WAL is copied into the database once it is within this many pages of the end of its
file. A small commit takes two pages.
"""

BUSY_TIMEOUT_MS: Final = 1000
"""How long a starting node waits for another process that is reading the file, such as a backup."""

PRAGMAS = (
    f"page_size = {PAGE_BYTES}",
    # No other connection may open the file, so no reader holds up the copying of the WAL, and no shared memory is used.
    "locking_mode = EXCLUSIVE",
    # On macOS a plain fsync leaves the data in the drive's cache. Elsewhere this changes nothing.
    "fullfsync = ON",
    "journal_mode = WAL",
    "synchronous = FULL",
    f"journal_size_limit = {2 * WAL_BYTES}",
    # Some builds of SQLite overwrite deleted rows with zeros, so that a trim would write the whole log again.
    "secure_delete = OFF",
)

DAMAGED: Final = (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, UnicodeDecodeError)
"""The errors that mean damaged content. The last two come from a damaged schema."""

Binding = int | bytes


class Database:
    """An exclusive SQLite connection, open from construction to ``close``. Not thread-safe.

    This class copies the WAL into the database itself, because SQLite's automatic copying would not report a disk
    error.
    """

    def __init__(self, path: Path, disk: DiskFaults | None) -> None:
        """Raises ``apsw.Error``, ``DiskFull`` or ``StartupError``. ``disk`` injects faults in a node under test."""
        if not _is_utf8(path):
            raise StartupError(f"{str(path)!a} is not UTF-8, which SQLite's paths must be: choose another --data-dir")
        self._path = path
        self._wal_pages = 0
        self.is_sparing = False
        """Whether to copy the WAL before its file would have to grow. A small commit takes 16 KiB of the WAL but only
        some 100 bytes of the database, so a nearly full disk then takes thousands of commits instead of a few.
        """
        self._vfs = None if disk is None else FaultyVfs(disk)
        try:
            self._connection = apsw.Connection(str(path), vfs=self._vfs.name if self._vfs else None)
        except BaseException:
            self._unregister()
            raise
        self.execute = self._connection.execute
        try:
            self._connection.set_busy_timeout(BUSY_TIMEOUT_MS)
            for pragma in PRAGMAS:
                self.select(f"PRAGMA {pragma}")
            # This hook replaces SQLite's own, which copies the WAL automatically. Using a PRAGMA to turn that copying
            # off would remove our hook too.
            self._connection.set_wal_hook(self._follow_wal)
        except apsw.FullError as error:
            self.close()
            raise disk_full(path) from error
        except BaseException:
            self.close()
            raise

    def select(self, query: str, bindings: tuple[Binding, ...] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return all its rows."""
        return self.execute(query, bindings).fetchall()

    def transact(self, write: Callable[[], T]) -> T:
        """Run ``write`` in one transaction, which is durable on return. Raises ``FatalError``, or ``DiskFull`` if there
        was no room and nothing was written.
        """
        try:
            self.execute("BEGIN IMMEDIATE")
            written = write()
            self.execute("COMMIT")
        except apsw.Error as error:
            with suppress(apsw.Error):  # SQLite has already rolled back by itself after most errors.
                self.execute("ROLLBACK")
            raise self._translated(error) from error
        if self._wal_pages >= (self._sparing_pages() if self.is_sparing else WAL_PAGES):
            with suppress(DiskFull):  # The transaction is durable. Without room for the copy the WAL grows, if it can.
                self.copy_wal()
        return written

    def close(self) -> None:
        """Close the connection. What cannot be copied from the WAL now stays there for the next start."""
        with suppress(apsw.Error):
            self._connection.close(force=True)
        self._unregister()

    def _unregister(self) -> None:
        if self._vfs is not None:
            self._vfs.unregister()

    def _follow_wal(self, connection: apsw.Connection, name: str, pages: int) -> int:
        self._wal_pages = pages
        return apsw.SQLITE_OK

    def _sparing_pages(self) -> int:
        file_pages = Path(f"{self._path}-wal").stat().st_size // PAGE_BYTES
        return min(WAL_PAGES, max(SPARE_PAGES, file_pages - SPARE_PAGES))

    def copy_wal(self) -> None:
        """Copy the whole WAL into the database. Raises ``DiskFull`` or ``FatalError``."""
        try:
            self._connection.wal_checkpoint()
        except apsw.Error as error:
            raise self._translated(error) from error

    def _translated(self, error: apsw.Error) -> Exception:
        """Translate an error to ``DiskFull`` or ``FatalError``.

        SQLite reports a full disk as such, but not a used-up quota or file size limit. A trial write finds those.
        """
        code = getattr(error, "extendedresult", None)
        if code == apsw.SQLITE_FULL:
            return disk_full(self._path)
        files = [path for path in (self._path, Path(f"{self._path}-wal")) if path.exists()]
        longest = max((path.stat().st_size for path in files), default=0)
        if code == apsw.SQLITE_IOERR_WRITE and not has_room(self._path.parent, longest, 2 * WAL_BYTES):
            return disk_full(self._path)
        return FatalError(
            f"{self._path}: a commit failed ({error}); nobody knows what is on disk until it is read again"
        )


def _is_utf8(path: Path) -> bool:
    try:
        return bool(str(path).encode())
    except UnicodeEncodeError:
        return False


FORMAT: Final = 1
"""The format of a new database."""
FORMAT_MAX: Final = 3
"""The highest format of this store. All have the same tables, but higher formats may hold commands that older versions
do not know (``raise_format``).
"""
APPLICATION_ID: Final = int.from_bytes(b"dkv\x01", "big")

INDEX_BITS: Final = 40
"""The bits of a row's key that hold the entry's index: the key is ``group << 40 | index``.

All rows are thus in one B-tree, which grows at the end of each group's range. A compound key without a rowid made every
commit a fifth slower. 40 bits last 34 years at 1,000 entries per second, and leave room for 8 million groups.
"""

SWEEP_ROWS_MAX = 2000
SWEEP_BYTES_MAX = 1024 * 1024
"""One commit deletes at most ``SWEEP_ROWS_MAX`` trimmed rows, with at most ``SWEEP_BYTES_MAX`` of commands. Measured on
a busy machine: 2,000 rows of 100 B make a commit 3 ms longer (at worst 11 ms), 2 MiB in rows of 6 KiB 9 ms (at worst 23
ms). A trim of 100,000 rows takes 50 commits.
"""

SCHEMA: Final = (
    "CREATE TABLE node (name TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE groups (id INTEGER PRIMARY KEY, state BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE entries"
    " (key INTEGER PRIMARY KEY, term INTEGER NOT NULL, crc INTEGER NOT NULL, command BLOB NOT NULL)",
    f"PRAGMA application_id = {APPLICATION_ID}",
    f"PRAGMA user_version = {FORMAT}",
)

MARKER_BYTES_MAX: Final = 16 * 1024
"""The size limit of the file that ``marker`` makes. It has three pages of 512 bytes, or more if the node's identity is
very long.
"""

_PAGE_BYTES_AT, _VERSION_AT, _APPLICATION_AT = 16, 60, 68
"""The offsets of ``page_size``, ``user_version`` and ``application_id`` in SQLite's file header."""


def entry_crc(group: GroupId, entry: Entry) -> int:
    """Return the CRC-32 of an entry's group, index, term and command."""
    return zlib.crc32(entry.command, zlib.crc32(struct.pack("<qqq", group, entry.index, entry.term)))


def state_crc(group: GroupId, state: bytes) -> int:
    """Return the CRC-32 of a group's id and its encoded state."""
    return zlib.crc32(state, zlib.crc32(struct.pack("<q", group)))


class LogDatabase:
    """The ``contracts.LogStore`` in SQLite.

    The constructor raises ``Damaged``, another ``StartupError``, or ``DiskFull``.
    """

    owed_bytes = 0

    def __init__(self, path: Path, disk: DiskFaults | None) -> None:
        self._path = path
        self.identity: bytes | None = None
        self.states: dict[GroupId, GroupState] = {}
        self._swept_to: dict[GroupId, int] = {}
        """For each group, the index below which all rows are deleted. The rows from there up to the log's first index
        are trimmed, but still have to be deleted.
        """
        try:
            self._db = Database(path, disk)
            try:
                self._open()
                self._inode = path.stat().st_ino
            except BaseException:
                self._db.close()
                raise
        except DAMAGED as error:
            raise Damaged(f"{path} cannot be opened ({error})") from error
        except apsw.Error as error:
            raise StartupError(f"{path} cannot be opened ({error}); nothing was changed") from error

    @property
    def has_work(self) -> bool:
        return self._group_to_sweep(self.states) is not None

    def is_replaced(self) -> bool:
        """Whether the database's path now leads to another file than the one that is open."""
        try:
            return self._path.stat().st_ino != self._inode
        except OSError:
            return False

    def be_sparing(self, sparing: bool) -> None:
        self._db.is_sparing = sparing

    def read(self, group: GroupId) -> list[Entry]:
        first_index, last_index = self.states[group].first_index, self.states[group].last_index
        entries: list[Entry] = []
        try:
            rows = self._db.select(
                "SELECT key, term, crc, command FROM entries WHERE key BETWEEN ? AND ? ORDER BY key",
                (_key(group, first_index), _key(group, last_index)),
            )
            for index, (key, term, crc, command) in enumerate(rows, first_index):
                entry = Entry(command, index, term)
                self._check(key == _key(group, index), f"entry {index} of group {group} (missing)")
                sound = isinstance(term, int) and isinstance(command, bytes) and crc == entry_crc(group, entry)
                self._check(sound, f"entry {index} of group {group} (checksum)")
                entries.append(entry)
        except apsw.Error as error:
            self._check(False, f"an entry of group {group} ({error})")
        self._check(len(entries) == last_index - first_index + 1, f"the end of the log of group {group} (missing)")
        return entries

    def write(self, changes: Sequence[Change]) -> None:
        states = self.states | {change.group: change.state for change in changes}
        to_sweep = self._group_to_sweep(states)

        def write() -> dict[GroupId, int]:
            for change in changes:
                self._put(change)
            return {} if to_sweep is None else {to_sweep: self._sweep(to_sweep, states[to_sweep].first_index)}

        self._swept_to |= self._db.transact(write)
        self.states = states

    def write_identity(self, identity: bytes) -> None:
        self._db.transact(partial(_put_identity, self._db.execute, identity))
        self.identity = identity

    def replace(self, identity: bytes, change: Change) -> None:
        def write() -> None:
            self._db.execute("DELETE FROM entries")
            self._db.execute("DELETE FROM groups")
            self._put(change)
            _put_identity(self._db.execute, identity)

        self._db.transact(write)
        self.identity, self.states = identity, {change.group: change.state}
        self._swept_to = {change.group: change.state.first_index}

    def raise_format(self, to: int) -> None:
        """Raise the format, so that versions that know only lower formats refuse the file. Durable on return."""
        assert to <= FORMAT_MAX, f"format {to} is not a format of the log in SQLite"
        if self._db.select("SELECT * FROM pragma_user_version")[0][0] < to:
            self._db.transact(partial(self._db.execute, f"PRAGMA user_version = {to}"))

    def empty_wal(self) -> None:
        """Copy the WAL into the database, so that the WAL may be deleted if nothing more is written."""
        self._db.copy_wal()

    def close(self) -> None:
        self._db.close()

    def _open(self) -> None:
        self._check_format()
        for value, crc in self._db.select("SELECT value, crc FROM node WHERE name = 'identity'"):
            self._check(isinstance(value, bytes) and crc == state_crc(0, value), "the node's identity")
            self.identity = value
        for group, stored, crc in self._db.select("SELECT id, state, crc FROM groups ORDER BY id"):
            self._check(isinstance(stored, bytes) and crc == state_crc(group, stored), f"the state of group {group}")
            state = self.states[group] = msgspec.json.decode(stored, type=GroupState)
            lowest = self._db.select(
                "SELECT min(key) FROM entries WHERE key BETWEEN ? AND ?",
                (_key(group, 0), _key(group, state.last_index)),
            )[0][0]
            self._check(lowest is not None, f"the log of group {group}")
            self._swept_to[group] = lowest - _key(group, 0)

    def _check_format(self) -> None:
        application, version, tables = (
            self._db.select(f"SELECT * FROM {table}")[0][0]
            for table in (
                "pragma_application_id",
                "pragma_user_version",
                "(SELECT count(*) FROM sqlite_schema)",
            )
        )
        if (application, tables) == (0, 0):
            self._db.transact(lambda: [self._db.execute(statement) for statement in SCHEMA])
        elif application != APPLICATION_ID:
            raise StartupError(f"{self._path} is a database of another program: choose another --data-dir")
        elif version > FORMAT_MAX:
            raise StartupError(
                f"{self._path} was written by a newer dkv (format {version}): start the newer version again"
            )

    def _check(self, sound: bool, what: str) -> None:
        if not sound:
            raise Damaged(f"{self._path} has lost {what}")

    def _put(self, change: Change) -> None:
        group, state, before = change.group, change.state, self.states.get(change.group)
        assert 0 <= group < 1 << 63 - INDEX_BITS, f"group {group} does not fit into a row's key"
        if before is not None and change.kept_index < before.last_index:
            self._delete(_key(group, change.kept_index + 1), _key(group + 1, 0) - 1)
        for entry in change.entries:
            row = (_key(group, entry.index), entry.term, entry_crc(group, entry), entry.command)
            self._db.execute("INSERT INTO entries VALUES (?, ?, ?, ?)", row)
        stored = msgspec.json.encode(state)
        self._db.execute("INSERT OR REPLACE INTO groups VALUES (?, ?, ?)", (group, stored, state_crc(group, stored)))

    def _delete(self, first_key: int, last_key: int) -> None:
        self._db.execute("DELETE FROM entries WHERE key BETWEEN ? AND ?", (first_key, last_key))

    def _group_to_sweep(self, states: dict[GroupId, GroupState]) -> GroupId | None:
        """Return a group that may still have rows below its first entry, if any."""
        return next(
            (group for group, state in states.items() if self._swept_to.get(group, 0) < state.first_index), None
        )

    def _sweep(self, group: GroupId, first_index: int) -> int:
        """Delete one batch of a group's trimmed rows. Return the index below which no row is left."""
        start, floor = _key(group, self._swept_to.get(group, 0)), _key(group, first_index)
        # SQLite knows a blob's length without reading it.
        rows = self._db.select(
            "SELECT key, length(command) FROM entries WHERE key >= ? AND key < ? ORDER BY key LIMIT ?",
            (start, floor, SWEEP_ROWS_MAX),
        )
        sizes = accumulate(size for _, size in rows)
        count = max(1, bisect_right(list(sizes), SWEEP_BYTES_MAX)) if rows else 0
        end: int = floor if count == len(rows) < SWEEP_ROWS_MAX else rows[count - 1][0] + 1
        self._delete(start, end - 1)
        return end - _key(group, 0)


def marker(identity: bytes, file_format: int) -> bytes:
    """Return the *marker*: a tiny database that replaces ``log.db`` once the log has moved out of SQLite.

    Its format number makes older versions refuse the directory. It also holds the node's identity, so that a node whose
    log is damaged can still read that.
    """
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("PRAGMA page_size = 512")
        connection.execute(SCHEMA[0])
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version = {file_format}")
        _put_identity(connection.execute, identity)
        return connection.serialize("main")


def is_marker(head: bytes) -> bool:
    """Whether a file that begins with ``head`` is a ``marker``, which has the format number ``FORMAT_MAX + 1``."""
    version, application = (int.from_bytes(head[at : at + 4]) for at in (_VERSION_AT, _APPLICATION_AT))
    return (version, application) == (FORMAT_MAX + 1, APPLICATION_ID)


def is_log(head: bytes) -> bool:
    """Whether a file that begins with ``head`` is a log in SQLite, and not a marker.

    The page size tells them apart. The two sizes differ in two bits, so one flipped bit cannot turn a marker into a
    log. Other header fields cannot be used, because a log may still have them only in its WAL.
    """
    return head.startswith(b"SQLite format 3\0") and int.from_bytes(head[_PAGE_BYTES_AT:][:2]) == PAGE_BYTES


def identity_in(data: bytes) -> bytes | None:
    """Return the identity in a marker, or None if ``data`` is not a marker or is damaged."""
    if is_marker(data):
        with suppress(apsw.Error, UnicodeDecodeError), closing(apsw.Connection(":memory:")) as connection:
            connection.deserialize("main", data)
            for value, crc in connection.execute("SELECT value, crc FROM node WHERE name = 'identity'").fetchall():
                if isinstance(value, bytes) and crc == state_crc(0, value):
                    return value
    return None


def _put_identity(execute: Callable[[str, tuple[Binding, ...]], object], identity: bytes) -> None:
    execute("INSERT OR REPLACE INTO node VALUES ('identity', ?, ?)", (identity, state_crc(0, identity)))


def _key(group: GroupId, index: int) -> int:
    assert 0 <= index < 1 << INDEX_BITS, f"index {index} does not fit into a row's key"
    return group << INDEX_BITS | index
