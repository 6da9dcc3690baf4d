"""The node's log file: entries, terms, votes and identity of all groups in one SQLite database.

One small transaction a turn (``database``), on disk when ``commit`` returns. One row per entry, with a CRC that is
checked at load (SQLite's pages have none). A trim only moves a group's floor; the rows below it are debris, ignored
at load and swept in portions. Law: nothing that is buffered may be promised to anybody before ``commit`` returned.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from threading import RLock
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import apsw
import msgspec

from dkv.errors import FatalError, StartupError
from dkv.faults.disk_sqlite import FaultyVfs
from dkv.faults.points import Hit, pass_by
from dkv.faults.state import Faults, files_of
from dkv.raft.contracts import GENESIS, CheckpointHeader, DiskFull, Entry, GroupId, GroupState, NodeId
from dkv.raft.data_directory import DirectoryLock, default_reserve_bytes, disk_full, has_room, open_directory
from dkv.raft.log_buffer import Deed, LogBuffer, entry_crc, genesis_state, state_crc

if TYPE_CHECKING:
    from dkv.faults.disk import DiskFaults


# The one SQLite file of a node, and what its failures mean.
#
# WAL mode with ``synchronous=FULL``: a transaction is on disk when its block ends. The WAL is copied into the
# database here and not by SQLite, which would do it silently: a disk that fails there would go unnoticed.


T = TypeVar("T")

PAGE_BYTES: Final = 8192
WAL_BYTES: Final = 4 * 1024 * 1024
WAL_PAGES = WAL_BYTES // PAGE_BYTES
"""The commit that makes the WAL this long copies its pages into the database before it returns. Measured on
ext4 over a virtual disk: 4 MiB of 8 KiB pages stall that commit for 4-7 ms (of 4 KiB pages 6-8 ms; 16 MiB
9-23 ms), one commit in some 200 at 6 KiB. The file is then overwritten in place, which keeps fsync cheap (no
new blocks); hence a limit of twice as much, which cuts off only what an unusually large commit left behind.
"""

SPARE_PAGES: Final = 16
"""Of the WAL's file: a small commit takes two of them."""

BUSY_TIMEOUT_MS: Final = 1000
"""Somebody who only looks at the file (a backup) may keep a start waiting for so long."""

PRAGMAS = (
    f"page_size = {PAGE_BYTES}",
    # Nobody else may open the file: no reader can hold up the copying of the WAL; no shared memory.
    "locking_mode = EXCLUSIVE",
    "journal_mode = WAL",
    "synchronous = FULL",
    f"journal_size_limit = {2 * WAL_BYTES}",
    # Some builds of SQLite overwrite what is deleted with zeros: a trim would write the whole log again.
    "secure_delete = OFF",
)

DatabaseError = apsw.Error
"""What reading a damaged file raises, and opening one that cannot be used."""

DAMAGED: Final = (apsw.CorruptError, apsw.NotADBError)
"""Those that speak of the file's content."""

Binding = int | bytes


class Database:
    """Open from construction to ``close``, and locked against every other connection. One caller at a time."""

    def __init__(self, path: Path, disk: DiskFaults | None) -> None:
        """Raises ``DatabaseError``, ``DiskFull``, ``StartupError``. ``disk``: the faulty one of a node under test."""
        if not _is_utf8(path):
            raise StartupError(f"{str(path)!a} is not UTF-8, which SQLite's paths must be: choose another --data-dir")
        self._path = path
        self._wal_pages = 0
        self._one_at_a_time = RLock()
        self.is_sparing = False
        """The WAL is copied before its file would have to grow: a small commit takes 16 KiB of it, and what is new in
        them is some 100 bytes of the database. On the last of a disk a few commits become thousands."""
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
            # In the place of SQLite's own hook, which copies; the pragma for that would take this one away again.
            self._connection.set_wal_hook(self._follow_wal)
        except apsw.FullError as error:
            self.close()
            raise disk_full(path) from error
        except BaseException:
            self.close()
            raise

    def select(self, query: str, bindings: tuple[Binding, ...] = ()) -> list[tuple[Any, ...]]:
        """All rows. A group may be opened in a thread while the others go on."""
        with self._one_at_a_time:
            return self.execute(query, bindings).fetchall()

    def transact(self, write: Callable[[], T]) -> T:
        """What ``write`` executes is on disk on return. ``DiskFull``: nothing was written; ``FatalError``."""
        # Every entry passes here, and mostly right after the process slept: a context manager in Python costs more than
        # SQLite. The lock costs nothing, and somebody may write the node's identity while a slow disk takes a turn.
        with self._one_at_a_time:
            try:
                self.execute("BEGIN IMMEDIATE")
                written = write()
                self.execute("COMMIT")
            except apsw.Error as error:
                with suppress(apsw.Error):  # SQLite has already rolled back by itself after most errors.
                    self.execute("ROLLBACK")
                raise self._meaning(error) from error
            if self._wal_pages >= (self._sparing_pages() if self.is_sparing else WAL_PAGES):
                self._copy_wal()
            return written

    def close(self) -> None:
        """Give the file back. What cannot be copied from the WAL now stays there for the next start."""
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

    def _copy_wal(self) -> None:
        try:
            self._connection.wal_checkpoint()
        except apsw.Error as error:
            meaning = self._meaning(error)
            # The transaction itself is durable. While there is no room for the copy the WAL grows, if it can.
            if not isinstance(meaning, DiskFull):
                raise meaning from error

    def _meaning(self, error: apsw.Error) -> Exception:
        """SQLite names a full disk, but no used-up quota or file size limit: those are found by trying."""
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


__all__ = ["CommitStats", "DiskFull", "Storage"]

FORMAT: Final = 1
"""In which a new file begins."""
FORMAT_MAX: Final = 3
"""The tables are the same; their commands are not all known to who knows format 1 only (``raise_format``)."""
APPLICATION_ID: Final = int.from_bytes(b"dkv\x01", "big")

INDEX_BITS: Final = 40
"""A row's key is ``group << 40 | index``: one B-tree that grows at each group's right end (a compound key
without a rowid made every commit a fifth slower). 40 bits last 34 years at 1,000 entries a second, and 8
million groups fit above."""

SWEEP_ROWS_MAX = 2000
SWEEP_BYTES_MAX = 1024 * 1024
"""Debris deleted with one commit at most. Measured on a busy machine: 2,000 rows of 100 B make a commit 3 ms
longer (at worst 11 ms), 2 MiB in rows of 6 KiB 9 ms (at worst 23 ms). A trim of 100,000 rows takes 50
commits."""

SCHEMA: Final = (
    "CREATE TABLE node (name TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE groups (id INTEGER PRIMARY KEY, state BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE entries"
    " (key INTEGER PRIMARY KEY, term INTEGER NOT NULL, crc INTEGER NOT NULL, command BLOB NOT NULL)",
    f"PRAGMA application_id = {APPLICATION_ID}",
    f"PRAGMA user_version = {FORMAT}",
)

REPLACE_THIS_NODE: Final = (
    "if the other nodes of the cluster are well, move this one's whole data directory away and start it with "
    "--join: it comes back under a new identity and fetches everything from them"
)

BEFORE_COMMIT: Final = {
    Deed.APPEND: "append.before_commit",
    Deed.VOTE: "vote.before_commit",
    Deed.TRIM: "trim.before_commit",
    Deed.INSTALL: "snapshot.before_install",
}
AFTER_COMMIT: Final = {
    Deed.APPEND: "append.after_commit",
    Deed.VOTE: "vote.after_commit",
    Deed.TRIM: "trim.after_commit",
    Deed.INSTALL: "snapshot.after_install",
}
"""The points of ``dkv.faults.points``."""


class CommitStats(NamedTuple):
    """What one commit wrote. ``swept``: trimmed rows that it deleted."""

    entries: int
    swept: int


class _Portion(NamedTuple):
    """Of debris that was deleted. ``swept_to``: index below which nothing is left."""

    log: LogBuffer
    swept_to: int
    rows: int


class Storage:
    """One open log file, at ``path``; its directory is the node's data directory, locked until ``close``.

    One caller at a time, from any thread. Constructor: ``StartupError`` if the file cannot be used.
    """

    def __init__(
        self,
        path: Path,
        *,
        reserve_bytes: int | None = None,
        faults: Faults | None = None,
        lock: DirectoryLock | None = None,
    ) -> None:
        """``faults``: the disk and the points of a node under test. ``lock``: the directory's, if it is taken."""
        self._path = path
        self._faults = faults
        self._files = files_of(faults)
        self._hit: Hit = pass_by if faults is None else faults.points.hit
        self._directory = path.parent
        self._lock = lock or open_directory(self._directory, self._files)
        self.reserve_bytes = default_reserve_bytes(self._directory) if reserve_bytes is None else reserve_bytes
        """When less is free, writes are refused, so that terms, votes and deletes can still be written."""
        self._logs: dict[GroupId, LogBuffer] = {}
        try:
            self._db = Database(path, None if faults is None else faults.disk)
            try:
                self._open()
            except BaseException:
                self._db.close()
                raise
        except DatabaseError as error:
            self._lock.release()
            advice = f"it is damaged: {REPLACE_THIS_NODE}" if isinstance(error, DAMAGED) else "nothing was changed"
            raise StartupError(f"{path} cannot be opened ({error}); {advice}") from error
        except DiskFull as error:
            self._lock.release()
            raise StartupError(f"{error} with the next start") from error
        except BaseException:
            self._lock.release()
            raise

    # ---- the node

    @property
    def identity(self) -> bytes | None:
        """What ``write_identity`` wrote last."""
        rows = self._db.select("SELECT value, crc FROM node WHERE name = 'identity'")
        if not rows:
            return None
        value, crc = rows[0]
        self._check(isinstance(value, bytes) and crc == state_crc(0, value), "the node's identity")
        return bytes(value)

    def write_identity(self, identity: bytes) -> None:
        """Durable on return."""
        self._db.transact(partial(self._put_identity, identity))

    def raise_format(self, to: int) -> None:
        """Versions that know lower formats only do not open the file any more. Durable on return."""
        self._db.transact(partial(self._put_format, to))

    def begin_anew(self, identity: bytes, header: CheckpointHeader, file_format: int) -> None:
        """Become another node, whose log begins at the checkpoint of ``header``. One transaction does all of it."""
        group, previous, last = header.group, header.previous, header.last
        state = GroupState(last.term, None, last.index, header.voters, previous.index, last.index)

        def write() -> None:
            self._db.execute("DELETE FROM entries")
            self._db.execute("DELETE FROM groups")
            self._insert(group, (previous, last))
            self._put_state(group, state)
            self._put_identity(identity)
            self._put_format(file_format)

        self._db.transact(write)
        self._logs = {group: self._buffer(group, state)}

    # ---- the groups

    @property
    def groups(self) -> tuple[GroupId, ...]:
        """All that were ever founded here."""
        return tuple(self._logs)

    def found_group(self, group: GroupId, base_voters: Sequence[NodeId]) -> None:
        """Begin a log with ``GENESIS``; durable on return."""
        assert group not in self._logs, f"group {group} was founded before"
        assert 0 <= group < 1 << 63 - INDEX_BITS, f"group {group} has no place in a row's key"
        state = genesis_state(base_voters)

        def write() -> None:
            self._insert(group, GENESIS)
            self._put_state(group, state)

        self._db.transact(write)
        self._logs[group] = self._buffer(group, state)

    def group(self, group: GroupId) -> LogBuffer:
        """The log of a group that was founded, now or in an earlier life; always the same object."""
        assert group in self._logs, f"group {group} was never founded here (known: {self.groups})"
        return self._logs[group]

    # ---- the turn

    def commit(self) -> CommitStats | None:
        """Write what was buffered for all groups in one transaction, on disk on return. None: nothing to
        write.

        ``DiskFull``: nothing was written and all of it stays buffered, for the next call. ``FatalError``:
        end the process.
        """
        due = [log for log in self._logs.values() if log.end_turn()]
        if not due:
            return None
        deeds = [deed for log in due for deed in log.deeds()] if self._faults is not None else ()
        for deed in deeds:
            self._hit(BEFORE_COMMIT[deed])
        entries, portion = self._db.transact(partial(self._write, due))
        for log in due:
            log.written()
        if portion is not None:
            portion.log.swept_to = portion.swept_to
        for deed in deeds:
            self._hit(AFTER_COMMIT[deed])
        return CommitStats(entries, 0 if portion is None else portion.rows)

    def free_bytes(self) -> int:
        """Room left on the data directory's disk."""
        return self._files.free_bytes(self._directory)

    def be_sparing(self, sparing: bool) -> None:
        """While the disk is nearly full: take no new room that can be had by writing more slowly."""
        self._db.is_sparing = sparing

    def close(self) -> None:
        """Give the file and the directory back. What is buffered and not committed is dropped."""
        self._db.close()
        if self._faults is not None:
            self._faults.disk.flush()
        self._lock.release()

    # ---- SQL

    def _open(self) -> None:
        self._check_format()
        # Each time: whoever made the file may have been killed before its name was durable.
        self._files.fsync_directory(self._directory)
        for group, stored, crc in self._db.select("SELECT id, state, crc FROM groups ORDER BY id"):
            sound = isinstance(stored, bytes) and crc == state_crc(group, stored)
            self._check(sound, f"the state of group {group}")
            self._logs[group] = self._buffer(group, msgspec.json.decode(stored, type=GroupState))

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
                f"{self._path} was written by a newer dkv (format {version}, this one knows {FORMAT_MAX}): "
                "start the newer version again"
            )

    def _buffer(self, group: GroupId, state: GroupState) -> LogBuffer:
        lowest = self._db.select(
            "SELECT min(key) FROM entries WHERE key BETWEEN ? AND ?",
            (_key(group, 0), _key(group, state.last_index)),
        )[0][0]
        self._check(lowest is not None, f"the log of group {group}")
        return LogBuffer(
            group, state, lambda first, last: self._read(group, first, last), swept_to=lowest - _key(group, 0)
        )

    def _read(self, group: GroupId, first_index: int, last_index: int) -> list[Entry]:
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
        except DatabaseError as error:
            self._check(False, f"an entry of group {group} ({error})")
        self._check(len(entries) == last_index - first_index + 1, f"the end of the log of group {group} (missing)")
        return entries

    def _check(self, sound: bool, what: str) -> None:
        if not sound:
            raise StartupError(f"{self._path} is damaged: {what}. Nothing was changed; {REPLACE_THIS_NODE}")

    def _write(self, due: Sequence[LogBuffer]) -> tuple[int, _Portion | None]:
        """All that is buffered → number of entries, and of one log with debris a portion of that."""
        entries, littered = 0, None
        for log in due:
            if log.cut_at is not None:
                self._delete(_key(log.group, log.cut_at), _key(log.group + 1, 0) - 1)
            if log.appended:
                self._insert(log.group, log.appended)
                entries += len(log.appended)
            self._put_state(log.group, log.state)
            if log.has_debris:
                littered = log
        return entries, None if littered is None else self._sweep(littered)

    def _insert(self, group: GroupId, entries: Sequence[Entry]) -> None:
        execute = self._db.execute
        for entry in entries:
            row = (_key(group, entry.index), entry.term, entry_crc(group, entry), entry.command)
            execute("INSERT INTO entries VALUES (?, ?, ?, ?)", row)

    def _put_identity(self, identity: bytes) -> None:
        self._db.execute("INSERT OR REPLACE INTO node VALUES ('identity', ?, ?)", (identity, state_crc(0, identity)))

    def _put_format(self, to: int) -> None:
        assert to <= FORMAT_MAX, f"format {to} is not known here"
        if self._db.select("SELECT * FROM pragma_user_version")[0][0] < to:
            self._db.execute(f"PRAGMA user_version = {to}")

    def _put_state(self, group: GroupId, state: GroupState) -> None:
        stored = msgspec.json.encode(state)
        self._db.execute("INSERT OR REPLACE INTO groups VALUES (?, ?, ?)", (group, stored, state_crc(group, stored)))

    def _delete(self, first_key: int, last_key: int) -> None:
        self._db.execute("DELETE FROM entries WHERE key BETWEEN ? AND ?", (first_key, last_key))

    def _sweep(self, log: LogBuffer) -> _Portion:
        """Delete one portion of a log's debris."""
        floor = _key(log.group, log.state.first_index)
        # SQLite knows a blob's length without reading it.
        rows = self._db.select(
            "SELECT key, length(command) FROM entries WHERE key >= ? AND key < ? ORDER BY key LIMIT ?",
            (_key(log.group, log.swept_to), floor, SWEEP_ROWS_MAX),
        )
        sizes = accumulate(size for _, size in rows)
        count = max(1, bisect_right(list(sizes), SWEEP_BYTES_MAX)) if rows else 0
        swept_to_key = floor if count == len(rows) < SWEEP_ROWS_MAX else rows[count - 1][0] + 1
        self._delete(_key(log.group, log.swept_to), swept_to_key - 1)
        return _Portion(log, swept_to_key - _key(log.group, 0), count)


def _key(group: GroupId, index: int) -> int:
    assert 0 <= index < 1 << INDEX_BITS, f"index {index} has no place in a row's key"
    return group << INDEX_BITS | index
