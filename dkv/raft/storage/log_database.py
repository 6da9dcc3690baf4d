"""Defines the format of the SQLite database ``log.db``, and wraps SQLite. It never touches a data directory.

There are two kinds of ``log.db``. In the current version it is a *marker*: a tiny database that holds only the node's
identity, in a format that versions before 0.6 refuse.

In an older version's directory, ``log.db`` may be the Raft log itself, with a write-ahead log (WAL) beside it. It then
has the tables ``node``, ``groups`` and ``entries``. Each row has a CRC, because SQLite's pages have no checksums.
``database_remains`` reads this kind.
"""

import sqlite3
import struct
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from dkv.errors import StartupError
from dkv.raft.contracts import Entry, GroupId

DATABASE: Final = "log.db"
WAL: Final = f"{DATABASE}-wal"

APPLICATION_ID: Final = int.from_bytes(b"dkv\x01", "big")
PAGE_BYTES: Final = 8192
"""The SQLite page size of a ``log.db`` that holds an older version's Raft log."""
FORMAT_MAX: Final = 3
"""The highest format of a log in SQLite. All formats have the same tables."""
MARKER_FORMAT: Final = FORMAT_MAX + 1

INDEX_BITS: Final = 40
"""The bits of a row's key that hold the entry's index: the key is ``group << 40 | index``."""

NODE_TABLE: Final = "CREATE TABLE node (name TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL)"

MARKER_BYTES_MAX: Final = 16 * 1024
"""The size limit of the marker, the tiny ``log.db`` that holds only the node's identity.

A marker has three pages of 512 bytes, or more if the identity is very long.
"""

IN_MEMORY_BYTES_MAX = 1 << 30 if hasattr(sqlite3.Connection, "deserialize") else -1
"""The maximum size of a database that is opened in memory. A larger one is opened as a temporary file.

Memory is preferred because it needs no temporary directory, but SQLite cannot allocate 2 GiB at once. If SQLite was
built without ``deserialize``, as is usual before 3.36, the value is -1 and every database uses a temporary file.
"""

_PAGE_BYTES_AT = 16
_JOURNAL_MODE_AT = 18
_VERSION_AT = 60
_APPLICATION_AT = 68
"""The offsets of fields in SQLite's file header."""

_NOT_CONTENT: Final = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_CANTOPEN)
"""The SQLite error codes that indicate a problem with the temporary directory that holds a database's copy.

Any other error means that the database's content is damaged.
"""


class BadContent(Exception):
    """A query failed because the database's content is damaged."""


def entry_crc(group: GroupId, entry: Entry) -> int:
    """Return the CRC-32 of an entry's group, index, term and command."""
    return zlib.crc32(entry.command, zlib.crc32(struct.pack("<qqq", group, entry.index, entry.term)))


def state_crc(group: GroupId, state: bytes) -> int:
    """Return the CRC-32 of a group's id and its encoded state."""
    return zlib.crc32(state, zlib.crc32(struct.pack("<q", group)))


class Copy:
    """A private copy of a database, which may be damaged. ``copy_of`` makes one."""

    def __init__(self, connection: sqlite3.Connection, path: Path | None) -> None:
        self._connection = connection
        self._path = path
        connection.text_factory = bytes  # Damaged text need not be UTF-8.

    def rows(self, query: str, *bindings: int | bytes) -> Iterator[Any]:
        """Yield the rows of a query. Raises ``BadContent`` on reaching damaged data, or ``StartupError``."""
        try:
            yield from self._connection.execute(query, bindings)
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:  # The second is an error's own text.
            if self._path is not None and getattr(error, "sqlite_errorcode", 0) & 0xFF in _NOT_CONTENT:
                raise _no_scratch(error) from error
            raise BadContent(str(error)) from error

    def run(self, statement: str, *bindings: int | bytes) -> None:
        list(self.rows(statement, *bindings))

    def content(self) -> bytes:
        return self._connection.serialize() if self._path is None else self._path.read_bytes()


@contextmanager
def copy_of(database: bytes) -> Iterator[Copy]:
    """Open a private copy of the SQLite database whose file content is ``database``. Raises ``StartupError``.

    Pass ``b""`` to get a new, empty database.
    """
    if len(database) > _JOURNAL_MODE_AT + 2:  # SQLite must not look for a WAL.
        database = b"".join((database[:_JOURNAL_MODE_AT], b"\1\1", memoryview(database)[_JOURNAL_MODE_AT + 2 :]))
    if len(database) <= IN_MEMORY_BYTES_MAX:
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
            if database:
                connection.deserialize(database)
            del database
            yield Copy(connection, None)
        return
    try:
        with tempfile.TemporaryDirectory(prefix="dkv-log-") as scratch:
            path = Path(scratch) / DATABASE
            path.write_bytes(database)
            del database
            with closing(sqlite3.connect(path, isolation_level=None)) as connection:
                yield Copy(connection, path)
    except (OSError, sqlite3.OperationalError) as error:
        raise _no_scratch(error) from error


def _no_scratch(error: Exception) -> StartupError:
    return StartupError(
        f"a temporary copy of {DATABASE} cannot be used ({error}). Nothing was changed; set TMPDIR to a directory that "
        "has room"
    )


@lru_cache(maxsize=1)
def marker(identity: bytes) -> bytes:
    """Return the content of the marker, the tiny ``log.db`` that holds the node's identity.

    With this copy, a node whose log is damaged can still read its identity.
    """
    with copy_of(b"") as copy:
        copy.run("PRAGMA page_size = 512")
        copy.run("PRAGMA synchronous = OFF")
        copy.run(NODE_TABLE)
        copy.run(f"PRAGMA application_id = {APPLICATION_ID}")
        copy.run(f"PRAGMA user_version = {MARKER_FORMAT}")
        copy.run("INSERT INTO node VALUES ('identity', ?, ?)", identity, state_crc(0, identity))
        return copy.content()


def is_marker(head: bytes) -> bool:
    """Whether a file that begins with ``head`` is a marker: a ``log.db`` that holds only the node's identity."""
    version, application = (int.from_bytes(head[at : at + 4]) for at in (_VERSION_AT, _APPLICATION_AT))
    return (version, application) == (MARKER_FORMAT, APPLICATION_ID)


def is_log(head: bytes) -> bool:
    """Whether a ``log.db`` that begins with ``head`` is an older version's Raft log.

    The other possibility is a marker, which holds only the node's identity. The two are distinguished by their SQLite
    page sizes. These differ in two bits, so one flipped bit cannot turn a marker into a log. Other header fields are
    not reliable, because their current values may be only in the database's write-ahead log.
    """
    return head.startswith(b"SQLite format 3\0") and int.from_bytes(head[_PAGE_BYTES_AT:][:2]) == PAGE_BYTES


def identity_in(data: bytes) -> bytes | None:
    """Return the identity in a marker, or None if ``data`` is not a marker or is damaged."""
    if is_marker(data):
        with copy_of(data) as copy, suppress(BadContent):
            for value, crc in copy.rows("SELECT value, crc FROM node WHERE name = 'identity'"):
                if isinstance(value, bytes) and crc == state_crc(0, value):
                    return value
    return None
