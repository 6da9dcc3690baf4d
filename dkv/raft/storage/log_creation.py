"""Creates the log's files in a data directory: for a new node, or by converting an older version's SQLite log.

Both cases take the same steps, and each step is durable before the next begins:

1. Write the marker, a tiny database with the node's identity (see ``log_database``), under a temporary name.
2. Write the segments, and the journal as ``journal.new``.
3. If the old log has a write-ahead log (WAL), replace ``log.db`` with a database that includes the WAL's commits.
Delete the WAL, which an older version would copy into the marker.
4. Rename the marker to ``log.db``.
5. Rename the journal.

Invariant: step 4 commits the creation. Before it, every version finds the old log intact, and the next start deletes
the new files. After it, versions before 0.6 refuse the directory, and any other version performs step 5. All disk space
is allocated before the old files are touched, so a full disk leaves them unchanged.
"""

import logging
import secrets
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from dkv.errors import StartupError
from dkv.raft.contracts import Change, Damaged, DiskFull
from dkv.raft.options import JOURNAL_BYTES
from dkv.raft.storage import database_wal, log_database
from dkv.raft.storage.data_directory import disk_errors, disk_full
from dkv.raft.storage.database_remains import is_blank, read_database
from dkv.raft.storage.database_wal import Merged
from dkv.raft.storage.log_database import DATABASE, WAL
from dkv.raft.storage.log_files import JOURNAL, SEGMENT, create_log, manifests_in, mixed_logs, read_blocks
from dkv.raft.storage.segments import FIRST_FORMAT
from dkv.runtime.files import Files

NEW_JOURNAL: Final = f"{JOURNAL}.new"
NEW_MARKER: Final = "log.part"
_MERGED: Final = f"{DATABASE}-merged"

log = logging.getLogger(__name__)


def prepare(directory: Path, files: Files) -> bool:
    """Convert an older version's SQLite log, and finish or undo a log creation that a crash interrupted.

    Returns whether the directory contains a log afterwards. Raises ``Damaged``, another ``StartupError``, ``DiskFull``
    or ``FatalError``.
    """
    with disk_errors(directory):  # The last process may have been killed before a name was durable.
        files.fsync_directory(directory)
    names = files.names(directory)
    if JOURNAL in names:
        return True
    database = _read(directory / DATABASE, files, names)
    if log_database.is_marker(database):
        if NEW_JOURNAL not in names:
            raise Damaged(f"{directory / JOURNAL} is missing")
        _rename(directory, files, NEW_JOURNAL, JOURNAL)
        return True
    wal = _read(directory / WAL, files, names)
    if wal and not database:
        raise Damaged(f"{directory / DATABASE} is missing or empty")
    merged = database_wal.merge(database, wal)
    del database
    identity, logs = _old_log(directory, merged)
    _check_leftovers(directory, files, identity)
    _discard(directory, files)
    if identity is None:
        if files.free_bytes(directory) < JOURNAL_BYTES:  # Otherwise the node would fail only after it has joined.
            raise disk_full(directory / JOURNAL)
        return False
    _create(directory, files, identity, logs, FIRST_FORMAT, JOURNAL_BYTES, merged.database if wal else None)
    log.info(
        "converted the Raft log %s to the journal format, which dkv versions before 0.6 cannot read",
        directory / DATABASE,
    )
    return True


def create(
    directory: Path, files: Files, identity: bytes, logs: Sequence[Change], file_format: int, journal_bytes: int
) -> None:
    """Create the log's files in a directory in which ``prepare`` has found no log.

    ``logs`` has the initial content, as one ``Change`` for each Raft group. Raises ``DiskFull`` or ``FatalError``.
    """
    _create(directory, files, identity, logs, max(file_format, FIRST_FORMAT), journal_bytes, None)


def delete_wal(directory: Path, files: Files) -> None:
    """Durably delete the files that SQLite keeps beside ``log.db``. Raises ``OSError``."""
    _delete(directory, files, (f"{DATABASE}-",))


def _create(
    directory: Path,
    files: Files,
    identity: bytes,
    logs: Sequence[Change],
    file_format: int,
    journal_bytes: int,
    merged: bytes | None,
) -> None:
    try:
        _write(directory / NEW_MARKER, files, log_database.marker(identity))
        with disk_errors(directory):
            files.fsync_directory(directory)
        create_log(directory / NEW_JOURNAL, files, identity, logs, secrets.randbits(64), journal_bytes, file_format)
        if merged is not None:
            _write(directory / _MERGED, files, merged)
    except DiskFull:
        with suppress(DiskFull):
            _discard(directory, files)
        raise
    if merged is not None:
        _rename(directory, files, _MERGED, DATABASE)
    with disk_errors(directory):
        delete_wal(directory, files)
    _rename(directory, files, NEW_MARKER, DATABASE)
    _rename(directory, files, NEW_JOURNAL, JOURNAL)


def _old_log(directory: Path, merged: Merged) -> tuple[bytes | None, list[Change]]:
    """Return the identity in an old log and each group's entries. The identity is None if no node has used the log."""
    if not merged.database or is_blank(merged):
        return None, []
    found = read_database(merged)
    if found.is_foreign:
        raise StartupError(f"{directory / DATABASE} is a database of another program: choose another --data-dir")
    if found.damage:
        raise Damaged(f"in {directory}, {', and '.join(found.damage)}")
    if found.identity is None and found.logs:
        raise Damaged(f"{directory / DATABASE} has lost the node's identity")
    logs = []
    for group, remains in found.logs.items():
        logs.append(Change(group, remains.state, [entry for _, entry in sorted(remains.entries.items())]))
    return found.identity, logs


def _check_leftovers(directory: Path, files: Files, identity: bytes | None) -> None:
    """Raise an error unless the segment files left over from an interrupted log creation can safely be deleted.

    They can be deleted in two cases. Either they are an unfinished conversion of the old SQLite log of the node
    ``identity``, or they belong to a new log that was never used.
    """
    manifests = manifests_in(directory, files)
    if identity is not None:
        for name, manifest in manifests.items():
            if manifest is not None and manifest.identity != identity:
                raise mixed_logs(directory, f"{name} belongs to another node")
        return
    names = files.names(directory)
    is_unused = NEW_MARKER in names and all(each is not None and not each.states for each in manifests.values())
    if not is_unused and (manifests or NEW_JOURNAL in names):
        raise Damaged(f"{directory / JOURNAL} is missing, and {DATABASE} is missing or empty")


def _discard(directory: Path, files: Files) -> None:
    """Delete the files of an unfinished log creation.

    The temporary marker file (``NEW_MARKER``) is deleted last, because it proves that the other files were never used.
    """
    with disk_errors(directory):
        _delete(directory, files, (JOURNAL, SEGMENT, _MERGED))
        _delete(directory, files, (NEW_MARKER,))


def _delete(directory: Path, files: Files, prefixes: tuple[str, ...]) -> None:
    if names := [name for name in files.names(directory) if name.startswith(prefixes)]:
        for name in names:
            files.unlink(directory / name)
        files.fsync_directory(directory)


def _read(path: Path, files: Files, names: Sequence[str]) -> bytes:
    if path.name not in names:
        return b""
    data, unreadable = read_blocks(files, path)
    if data is None or unreadable:
        raise Damaged(f"{path} cannot be read")
    return data


def _write(path: Path, files: Files, data: bytes) -> None:
    with disk_errors(path), closing(files.create(path)) as file:
        file.write(data)
        file.sync()


def _rename(directory: Path, files: Files, old: str, new: str) -> None:
    with disk_errors(directory / new):
        files.rename(directory / old, directory / new)
        files.fsync_directory(directory)
