"""The node's log on disk: its identity, and the entries, terms and votes of all its Raft groups.

The replicas write into buffers (``log_buffer``). In each iteration of the Raft loop, one ``commit`` makes all buffers
durable. Invariant: nothing that is buffered is acknowledged to a peer or a client before ``commit`` has returned.

The module ``log_files`` manages the files. They are created when the node's identity is first written. An older
version's log in SQLite is converted when it is opened (see ``log_creation``).
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Final

from dkv.errors import StartupError
from dkv.faults.points import Hit, pass_by
from dkv.faults.state import Faults, files_of
from dkv.notation import counted
from dkv.raft.contracts import (
    GENESIS,
    Change,
    CheckpointHeader,
    DiskFull,
    Entry,
    GroupId,
    GroupState,
    LoggedState,
    NodeId,
)
from dkv.raft.options import Options
from dkv.raft.storage import log_creation, log_database
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.closed_replicas import ClosedReplicas
from dkv.raft.storage.data_directory import default_reserve_bytes
from dkv.raft.storage.directory_lock import DirectoryLock, open_directory
from dkv.raft.storage.log_buffer import ChangeKind, LogBuffer, genesis_state
from dkv.raft.storage.log_creation import NEW_MARKER
from dkv.raft.storage.log_database import DATABASE
from dkv.raft.storage.log_files import (
    JOURNAL,
    SEGMENT,
    LogFiles,
    Written,
    foreign_file,
    mixed_logs,
    open_log,
)
from dkv.raft.storage.recovery import emptied, without_lost
from dkv.raft.storage.segments import FIRST_FORMAT, FORMAT
from dkv.runtime.files import Files, drop_cache, replace_file

LOG_NAMES: Final = (DATABASE, JOURNAL, SEGMENT, NEW_MARKER)
"""The prefixes of the names of the log's files."""

BEFORE_COMMIT: Final = {
    ChangeKind.APPEND: "append.before_commit",
    ChangeKind.VOTE: "vote.before_commit",
    ChangeKind.TRIM: "trim.before_commit",
    ChangeKind.INSTALL: "snapshot.before_install",
}
AFTER_COMMIT: Final = {
    ChangeKind.APPEND: "append.after_commit",
    ChangeKind.VOTE: "vote.after_commit",
    ChangeKind.TRIM: "trim.after_commit",
    ChangeKind.INSTALL: "snapshot.after_install",
}
"""``BEFORE_COMMIT`` and ``AFTER_COMMIT`` name the crash points (``dkv.faults.points``) for each kind of change."""

log = logging.getLogger(__name__)


class Storage:
    """The open log of the data directory ``directory``, which is locked until ``close``. Thread-safe.

    The constructor raises ``Damaged``, or another ``StartupError`` if the log cannot be used for another reason. A new
    directory has no log until ``write_identity`` or ``begin_anew``.
    """

    def __init__(
        self,
        directory: Path,
        *,
        reserve_bytes: int | None = None,
        faults: Faults | None = None,
        lock: DirectoryLock | None = None,
        cluster_of: Callable[[bytes], str] | None = None,
        options: Options | None = None,
    ) -> None:
        """Lock the directory and open its log.

        ``faults`` injects disk faults and crashes into a node under test. ``lock`` is the directory's lock, if the
        caller already holds it. ``options`` has the files' sizes.

        ``cluster_of`` extracts the cluster's id from an encoded node identity. The id is needed to read the
        checkpoints. So without ``cluster_of``, unreadable log entries count as damage even if a checkpoint covers them.
        """
        self._directory = directory
        self._faults = faults
        self._cluster_of = cluster_of
        self._options = options or Options()
        self._hit: Hit = pass_by if faults is None else faults.points.hit
        self._lock = lock or open_directory(directory, files_of(faults))
        self._files = self._lock.guard(files_of(faults))
        self._one_at_a_time = RLock()
        self.repairs = 0
        """The number of files that this process has found damaged and rewritten."""
        self.reserve_bytes = default_reserve_bytes(directory) if reserve_bytes is None else reserve_bytes
        """The free space below which clients' writes are refused, so that terms, votes and deletes still find room."""
        self._opened: LogFiles | None = None
        self._logs: dict[GroupId, LogBuffer] = {}
        try:
            self.closed_replicas = ClosedReplicas(directory, self._files)
            if log_creation.prepare(directory, self._files):
                self._open()
                self._log_opening()
        except DiskFull as error:
            self._lock.release()
            raise StartupError(f"{error} with the next start") from error
        except BaseException:
            self._lock.release()
            raise

    @property
    def _store(self) -> LogFiles:
        assert self._opened is not None, "a log is used before it has an identity"
        return self._opened

    # ---- the node

    @property
    def identity(self) -> bytes | None:
        """The node's encoded identity, or None if none was written yet."""
        return None if self._opened is None else self._opened.identity

    @property
    def files(self) -> Files:
        """The ``Files`` to use for the directory's other files. It checks the directory's lock before each change."""
        return self._files

    def checkpoints(self, cluster: str, group: GroupId, *, only_reads: bool = False) -> FileCheckpoints:
        """Return the store of the group's checkpoints, which are in the same directory as the log."""
        directory = self._directory
        faults = self._faults
        files = self._files
        return FileCheckpoints(directory, cluster, group, faults=faults, files=files, only_reads=only_reads)

    def write_identity(self, identity: bytes) -> None:
        """Store the node's encoded identity. Durable on return."""
        with self._one_at_a_time:
            self._lock.check()
            if self._opened is None:
                self._create(identity, [], FIRST_FORMAT)
            else:
                self._store.write_identity(identity)
                self._mend_marker()

    def raise_format(self, to: int) -> None:
        """Increase the files' format number, so that older versions refuse the directory. Durable on return."""
        assert to <= FORMAT, f"format {to} is not known here"
        with self._one_at_a_time:
            self._store.raise_format(to)

    def begin_anew(self, identity: bytes, header: CheckpointHeader, file_format: int) -> None:
        """Atomically replace the node's identity and its log. The new log starts at the checkpoint with this
        ``header``.
        """
        group = header.group
        previous = header.previous
        last = header.last
        state = GroupState(last.term, None, last.index, header.voters, previous.index, last.index)
        change = Change(group, state, [previous, last])
        with self._one_at_a_time:
            if self._opened is None:
                self._create(identity, [change], file_format)
            else:
                self.raise_format(file_format)
                self._store.replace(identity, change)
                self._logs = {group: self._buffer(group, state)}
                self._mend_marker()

    # ---- the groups

    @property
    def groups(self) -> tuple[GroupId, ...]:
        """The Raft groups for which this node has ever created a log."""
        return tuple(self._logs)

    def found_group(self, group: GroupId, base_voters: Sequence[NodeId]) -> None:
        """Create the log of a new group, holding only ``GENESIS``. Durable on return."""
        assert group not in self._logs, f"group {group} was founded before"
        state = genesis_state(base_voters)
        with self._one_at_a_time:
            self._write([Change(group, state, list(GENESIS))])
            self._logs[group] = self._buffer(group, state)

    def group(self, group: GroupId) -> LogBuffer:
        """Return the log of a group that this or an earlier process created. Each call returns the same object."""
        assert group in self._logs, f"group {group} was never founded here (known: {self.groups})"
        return self._logs[group]

    def _buffer(self, group: GroupId, state: GroupState) -> LogBuffer:
        return LogBuffer(group, state, partial(self.entries, group))

    def entries(self, group: GroupId) -> list[Entry]:
        """A group's whole log as of the last commit. Raises ``Damaged``."""
        with self._one_at_a_time:
            return self._store.read(group)

    # ---- the turn

    def has_work(self) -> bool:
        """Whether ``commit`` would touch the disk."""
        return self._store.has_work or any(buffer.is_due for buffer in self._logs.values())

    def commit(self) -> int | None:
        """Write what is buffered for all groups, and flush it to disk. Return the number of entries written, or None if
        there was nothing to write.

        After ``DiskFull`` everything stays buffered for the next call. After ``FatalError`` the process must end.
        """
        due = [buffer for buffer in self._logs.values() if buffer.end_turn()]
        if not due and not self._store.has_work:
            return None
        change_kinds = (
            [change_kind for buffer in due for change_kind in buffer.change_kinds()] if self._faults is not None else []
        )
        for change_kind in change_kinds:
            self._hit(BEFORE_COMMIT[change_kind])
        changes = [buffer.change() for buffer in due]
        with self._one_at_a_time:
            self._write(changes)
        for buffer in due:
            buffer.written()
        for change_kind in change_kinds:
            self._hit(AFTER_COMMIT[change_kind])
        return sum([len(change.entries) for change in changes])

    def _write(self, changes: Sequence[Change]) -> None:
        self._lock.check_if_due()
        self._store.write(changes)
        self._count_repairs()

    def free_bytes(self) -> int:
        """Return the disk's free space, minus the space that the journal's commits will take once moved to a
        segment.
        """
        owed_bytes = 0 if self._opened is None else self._opened.owed_bytes
        return max(0, self._files.free_bytes(self._directory) - owed_bytes)

    def be_sparing(self, sparing: bool) -> None:
        """Switch the mode for a nearly full disk, in which the log writes more slowly to take less space."""
        self._store.be_sparing(sparing)

    def close(self) -> None:
        """Close the files and unlock the directory. What is buffered and not committed is dropped."""
        with self._one_at_a_time:
            if self._opened is not None:
                self._opened.close()
        if self._faults is not None:
            self._faults.disk.flush()
        self._lock.release()

    # ---- damage while the node runs

    def written(self) -> list[Written]:
        """Return the expected content of each of the log's files, for ``scrub`` to verify."""
        with self._one_at_a_time:
            return self._store.written()

    def scrub(self, file: Written) -> None:
        """Check one of the log's files for damage by reading it from the disk. Commits can continue meanwhile.

        If the file is damaged, the next commit rewrites it. Raises ``ForeignFiles`` if the file belongs to another log.
        """
        drop_cache(self._directory / file.name)
        store = self._store
        if store.holds(file):
            return
        with self._one_at_a_time:
            if store.rewrite(file):
                self._count_repair(file.name)

    def scrub_marker(self) -> None:
        """Rewrite the marker (``log.db``, which holds the node's identity) if it is damaged.

        Call only after verifying that the log's other files belong to this node.
        """
        with self._one_at_a_time:
            self._mend_marker()

    def _count_repairs(self) -> None:
        store = self._store
        while store.repaired:
            self._count_repair(store.repaired.pop(0))

    def _count_repair(self, name: str) -> None:
        self.repairs += 1
        log.warning("%s is damaged; nothing is lost, and it is being rewritten", self._directory / name)

    # ---- opening

    def _create(self, identity: bytes, logs: Sequence[Change], file_format: int) -> None:
        log_creation.create(self._directory, self._files, identity, logs, file_format, self._options.journal_bytes)
        self._open()

    def _open(self) -> None:
        directory = self._directory
        files = self._files
        drop_cache(directory / JOURNAL)  # After a failed flush, the page cache may hold records that the disk lacks.
        if log_database.is_log(_database_head(directory, files)):
            raise mixed_logs(directory, f"found two Raft logs: {DATABASE} (old format) and {JOURNAL}")
        self._opened = open_log(directory, files, self._repair)
        self._opened.segment_bytes_min = self._options.segment_bytes_min
        self._logs = {group: self._buffer(group, state) for group, state in self._store.states.items()}
        self._count_repairs()
        self._mend_marker()

    def _log_opening(self) -> None:
        """Log how the Raft log was read, and whether its last record was torn. The testbed counts these log lines."""
        log.info("read the log from the journal and %s", counted(self._store.segment_count, "segment"))
        if self._store.was_torn:
            log.info("the journal ends with a torn record, as after a power loss; no acknowledged write is lost")

    def _repair(self, identity: bytes, group: GroupId, logged: LoggedState) -> LoggedState | None:
        """Return a group's log without its unreadable entries, or None if the node cannot do without them.

        This is the ``log_files.Repair`` callback. Entries can be dropped if a checkpoint covers them. Only the
        checkpoints' headers are read here. The whole checkpoint is verified later during startup, before anything is
        written.
        """
        kept = None
        if self._cluster_of is not None:
            checkpoints = self.checkpoints(self._cluster_of(identity), group, only_reads=True)
            kept = without_lost(logged, checkpoints.headers())
        return emptied(logged) if kept is None and group in self.closed_replicas else kept

    def _mend_marker(self) -> None:
        marker = log_database.marker(self._store.identity)
        if (head := _database_head(self._directory, self._files)) != marker:
            if log_database.is_log(head):
                raise foreign_file(self._directory / DATABASE)
            try:
                log_creation.delete_wal(self._directory, self._files)
                replace_file(self._files, self._directory / DATABASE, marker)
            except OSError as error:
                log.warning(
                    "cannot write %s, the marker that stops older dkv versions from opening this directory: %s",
                    DATABASE,
                    error,
                )


def marked_identity(directory: Path, files: Files) -> bytes | None:
    """Read the node's identity from ``log.db``, for a node that cannot open its log.

    Return None if that file is damaged too.
    """
    return log_database.identity_in(_database_head(directory, files))


def _database_head(directory: Path, files: Files) -> bytes:
    """Return the first ``MARKER_BYTES_MAX`` bytes of ``log.db``, or no bytes if the file cannot be read."""
    try:
        with closing(files.open(directory / DATABASE)) as file:
            return file.read_at(0, log_database.MARKER_BYTES_MAX)
    except OSError:
        return b""
