"""Checks at start-up whether the data directory still holds everything that the node had flushed.

``Node`` and the offline commands open the log through this module. The log and the checkpoints raise ``Damaged`` for
damage within their own files. This module detects two further cases. The log may be gone, although other files prove
that the node was a cluster member. Or an earlier run may have recorded damage.

Invariant: a directory with any trace of membership never counts as empty, so its node never creates a new cluster.
"""

import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dkv.cluster import identity as identities
from dkv.faults.state import Faults
from dkv.raft.contracts import CheckpointCorrupt, Damaged, GroupId, LoggedState
from dkv.raft.options import Options
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.directory_lock import DirectoryLock
from dkv.raft.storage.log_database import DATABASE
from dkv.raft.storage.log_files import JOURNAL
from dkv.raft.storage.recovery import read_through, recovery_point
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import Files, replace_file
from dkv.slots import HOME

VERDICT: Final = "damaged.json"
"""The file in which a node records damage that it could not detect again at its next start.

Such damage leaves all checksums valid: the state is wrong, or the log was rolled back.
"""

TRACES: Final = ("checkpoint-", "members.json")
"""The name prefixes of files whose presence proves that the node was a cluster member and had a log."""

log = logging.getLogger(__name__)


class _Verdict(msgspec.Struct, frozen=True):
    what: str


def record(directory: Path, damage: Damaged, files: Files) -> None:
    """Record ``damage``, so that every later start raises it again. Durable on return; raises ``OSError``."""
    replace_file(files, directory / VERDICT, msgspec.json.encode(_Verdict(damage.what)))


def open_storage(
    directory: Path, faults: Faults | None, lock: DirectoryLock | None = None, options: Options | None = None
) -> Storage:
    """Open the node's log, sharing the directory ``lock``.

    Raises ``Damaged`` if damage was recorded or the log is missing, empty or corrupt, or another ``StartupError``.
    """
    names = os.listdir(directory) if os.path.isdir(directory) and os.access(directory, os.R_OK) else []
    if VERDICT in names:
        raise Damaged(recorded(directory / VERDICT))
    trace = min((name for name in names if name.startswith(TRACES)), default=None)
    if trace is not None and DATABASE not in names and JOURNAL not in names:
        raise Damaged(
            f"the Raft log in {directory} is missing, although the file {trace} shows that the node was a cluster "
            "member"
        )
    storage = Storage(
        directory,
        faults=faults,
        lock=lock and lock.share(),
        cluster_of=lambda stored: identities.read(stored, directory).cluster,
        options=options,
    )
    if trace is not None and (storage.identity is None or HOME not in storage.groups):
        storage.close()
        raise Damaged(
            f"the Raft log in {directory} is empty, although the file {trace} shows that the node was a cluster member"
        )
    return storage


def recorded(path: Path) -> str:
    """Return the description of the damage that ``record`` wrote to ``path``, or a generic one if it is unreadable."""
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(path.read_bytes(), type=_Verdict).what
    return f"an earlier run recorded damage in {path}"


def read_replica(storage: Storage, checkpoints: FileCheckpoints, group: GroupId) -> Iterator[int]:
    """Verify the files that a Raft group's replica would read at start-up, without loading its state.

    The log is verified during this call. The checkpoint is verified while the caller consumes the returned iterator,
    which yields each block's size. Raises ``Damaged``, or ``DiskFull`` if no file descriptor is free.
    """
    state = storage.group(group).state
    logged = LoggedState(storage.entries(group), state.term, state.vote, state.commit_index, state.base_voters)
    return _read_checkpoint(logged, checkpoints, group)


def _read_checkpoint(logged: LoggedState, checkpoints: FileCheckpoints, group: GroupId) -> Iterator[int]:
    try:
        start = recovery_point(logged, checkpoints.headers())
        if start.checkpoint is not None:
            yield from read_through(checkpoints, start.applied_index)
    except Damaged as error:
        raise Damaged(f"in group {group}, {error.what}", group) from None
    except CheckpointCorrupt as error:
        raise Damaged(str(error), group) from None


def check_replicas(storage: Storage, cluster: str) -> None:
    """At start-up, verify the files of this node's replicas. Blocks, and raises as ``read_replica`` does.

    Without this, damage would be found too late: the replicas are opened only after the node has voted and counts as a
    healthy member. The *home* group, which holds the cluster's metadata, is skipped, because it is loaded right
    afterwards anyway.
    """
    for group in storage.groups:
        checkpoints = storage.checkpoints(cluster, group, only_reads=True)
        for path in checkpoints.foreign():
            log.warning("%s is a checkpoint of another cluster: this node neither loads nor deletes it", path)
        if group != HOME and group not in storage.closed_replicas:
            for _ in read_replica(storage, checkpoints, group):
                pass
