"""Reads the data directory of a node that does not run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dkv.cluster import identity as identities
from dkv.cluster.identity import Identity
from dkv.directory import MemberInfo, load_hints, members_in
from dkv.errors import StartupError
from dkv.kv.state_machine import KeyValue
from dkv.node import seeds, set_aside
from dkv.raft.checkpoint import FileCheckpoints
from dkv.raft.configuration import fold
from dkv.raft.contracts import Entry, NodeId
from dkv.raft.messages import REGULAR
from dkv.raft.recovery import recovery_point
from dkv.raft.storage import Storage
from dkv.slots import HOME

LOG_FILES: Final = ("log.db", "log.db-wal")

Progress = Callable[[str, int, int], None]
"""``progress(verb, done, total)``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stopped:
    """``machine`` has the whole log applied. ``commit_index`` is only a lower bound, so any entry up to ``last`` may
    have been acknowledged. ``written_s`` is when the log's files last changed, since the epoch."""

    directory: Path
    storage: Storage
    identity: Identity
    machine: KeyValue
    term: int
    last: Entry
    commit_index: int
    voters: tuple[NodeId, ...]
    members: list[MemberInfo]
    written_s: float


@contextmanager
def stopped_node(directory: Path, progress: Progress) -> Iterator[Stopped]:
    """The directory is locked meanwhile. Raises ``StartupError``, ``CheckpointCorrupt``, ``BadBlocks``, ``OSError``."""
    log = directory / LOG_FILES[0]
    if not log.is_file():
        raise StartupError(f"{directory} is no data directory of dkv: it has no {log.name}")
    if (directory / set_aside.PLAN).exists():
        raise StartupError(f"the node of {directory} was about to join another cluster: start it once to let it finish")
    files = [(directory / name).stat() for name in LOG_FILES if (directory / name).exists()]
    written_s = max((file.st_mtime for file in files if file.st_size), default=0.0)
    storage = Storage(log)
    identity = storage.identity
    try:
        yield _read(directory, storage, written_s, progress)
    finally:
        is_unchanged = storage.identity == identity
        storage.close()
        if is_unchanged:  # Closing copies the WAL, and a second look must not take that for the node's last write.
            with suppress(OSError):
                os.utime(log, (written_s, written_s))


def _read(directory: Path, storage: Storage, written_s: float, progress: Progress) -> Stopped:
    if storage.identity is None or HOME not in storage.groups:
        raise StartupError(f"the node of {directory} never became a member of a cluster, so it has no data")
    identity = identities.read(storage.identity, directory)
    logged = storage.group(HOME).load()
    checkpoints = FileCheckpoints(directory, identity.cluster, HOME)
    start, machine = recovery_point(logged, checkpoints.headers()), KeyValue()
    if start.checkpoint is not None:
        with closing(checkpoints.open(start.applied_index)) as file:
            machine = seeds.load(counted(file.blocks(), "loading", file.size_bytes, progress))
    for done, entry in enumerate(logged.entries):
        if entry.index > start.applied_index and entry.command[0] == REGULAR:
            machine.apply(entry.index, entry.command[1:])
            progress("applying the log", done, len(logged.entries))
    if not machine.applied_index:
        raise StartupError(f"the node of {directory} stopped before it had received any data")
    # A hint has the address that gossip knew last, which may be newer than the row.
    members = {each.identity: each for each in (*members_in(machine.system), *load_hints(directory / "members.json"))}
    return Stopped(
        directory=directory,
        storage=storage,
        identity=identity,
        machine=machine,
        term=logged.term,
        last=logged.entries[-1],
        commit_index=start.commit_index,
        voters=fold(logged.base_voters, logged.entries),
        members=list(members.values()),
        written_s=written_s,
    )


def counted(blocks: Iterable[bytes], verb: str, total_bytes: int, progress: Progress) -> Iterator[bytes]:
    """The same blocks, while ``progress`` hears how far they are."""
    done_bytes = 0
    for block in blocks:
        done_bytes += len(block)
        progress(verb, done_bytes, total_bytes)
        yield block
