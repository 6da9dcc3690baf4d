"""``Stopped`` reads the data directory of a node that does not run, for ``dkv restore`` and ``dkv recover``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from dkv.backup import bootstrap
from dkv.cluster import damage, set_aside
from dkv.cluster import identity as identities
from dkv.cluster.identity import Identity
from dkv.errors import StartupError
from dkv.kv.state_machine import KeyValue
from dkv.raft.checkpoint import FileCheckpoints
from dkv.raft.configuration import fold
from dkv.raft.contracts import Damaged, Entry, GroupId, NodeId
from dkv.raft.log_database import DATABASE
from dkv.raft.messages import REGULAR
from dkv.raft.recovery import recovery_point
from dkv.raft.storage import LOG_NAMES, Storage
from dkv.slots import HOME

_WITHOUT = "Leave that node out, or restore a backup."

Progress = Callable[[str, int, int], None]
"""``progress(verb, done, total)``."""


class LogEnd(NamedTuple):
    """``commit_index`` is only a lower bound, so any entry up to ``last`` may have been acknowledged."""

    term: int
    last: Entry
    commit_index: int
    voters: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class Stopped:
    """``logs`` includes replicas that were closed. ``written_s`` is when the log last changed, since the epoch."""

    directory: Path
    storage: Storage
    identity: Identity
    logs: dict[GroupId, LogEnd]
    written_s: float

    def load(self, group: GroupId, progress: Progress) -> KeyValue:
        """With the whole log applied. Raises ``StartupError``, ``CheckpointCorrupt``, ``BadBlocks``, ``OSError``."""
        logged, which = self.storage.group(group).load(), f"group {group} of {self.identity.name}"
        checkpoints = FileCheckpoints(self.directory, self.identity.cluster, group)
        try:
            start, machine = recovery_point(logged, checkpoints.headers()), KeyValue()
        except Damaged as error:
            raise StartupError(f"in {which}, {error.what}. {_WITHOUT}") from None
        if start.checkpoint is not None:
            with closing(checkpoints.open(start.applied_index)) as file:
                machine = bootstrap.load(counted(file.blocks(), f"loading {which}", file.size_bytes, progress))
        for done, entry in enumerate(logged.entries):
            if entry.index > start.applied_index and entry.command[0] == REGULAR:
                machine.apply(entry.index, entry.command[1:])
                progress(f"applying the log of {which}", done, len(logged.entries))
        return machine


@contextmanager
def stopped_node(directory: Path) -> Iterator[Stopped]:
    """The directory is locked meanwhile. Raises ``StartupError`` or ``OSError``."""
    if not (paths := log_paths(directory)):
        raise StartupError(f"{directory} is no data directory of dkv: it has no {DATABASE}")
    if (directory / set_aside.PLAN).exists():
        raise StartupError(f"the node of {directory} was about to join another cluster: start it once to let it finish")
    written_s = max((file.st_mtime for file in map(Path.stat, paths) if file.st_size), default=0.0)
    with _without_damage():
        storage = damage.open_storage(directory, None)
    identity = storage.identity
    try:
        with _without_damage():
            node = _read(directory, storage, written_s)
        yield node
    finally:
        is_unchanged = storage.identity == identity
        storage.close()
        if is_unchanged:  # Closing copies the WAL, and a second look must not take that for the node's last write.
            with suppress(OSError):
                os.utime(directory / DATABASE, (written_s, written_s))


def log_paths(directory: Path) -> list[Path]:
    """The files of the log, in whichever format."""
    return [path for name in LOG_NAMES for path in sorted(directory.glob(f"{name}*"))]


@contextmanager
def _without_damage() -> Iterator[None]:
    try:
        yield
    except Damaged as error:
        raise StartupError(f"the data are damaged: {error.what}. {_WITHOUT}") from None


def _read(directory: Path, storage: Storage, written_s: float) -> Stopped:
    if storage.identity is None or HOME not in storage.groups:
        raise StartupError(f"the node of {directory} never became a member of a cluster, so it has no data")
    logs = {}
    for group in storage.groups:
        logged = storage.group(group).load()
        logs[group] = LogEnd(
            logged.term, logged.entries[-1], logged.commit_index, fold(logged.base_voters, logged.entries)
        )
    return Stopped(directory, storage, identities.read(storage.identity, directory), logs, written_s)


def counted(blocks: Iterable[bytes], verb: str, total_bytes: int, progress: Progress) -> Iterator[bytes]:
    """The same blocks, while ``progress`` hears how far they are."""
    done_bytes = 0
    for block in blocks:
        done_bytes += len(block)
        progress(verb, done_bytes, total_bytes)
        yield block
