"""Reads the data directory of a node that is not running, for ``dkv restore`` and ``dkv recover``.

The directory may be damaged, be a copy of a running node's, or lie on a read-only volume. Invariant: reading changes no
file and adds none, and a checkpoint of another cluster is never used.
"""

import fcntl
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dkv.backup.stored_log import StoredLog, read_log
from dkv.cluster import damage, set_aside
from dkv.cluster.identity import Identity, replaces
from dkv.directory import load_hints
from dkv.errors import StartupError
from dkv.raft.contracts import CheckpointCorrupt, CheckpointHeader, GroupId, NodeId
from dkv.raft.storage.checkpoint import OpenCheckpoint
from dkv.raft.storage.closed_replicas import ClosedReplicas
from dkv.raft.storage.directory_lock import LOCK
from dkv.raft.storage.log_database import DATABASE
from dkv.raft.storage.log_files import JOURNAL, SEGMENT
from dkv.raft.storage.salvage import Copy, choose, unknown_log, without_leftovers
from dkv.raft.storage.storage import LOG_NAMES
from dkv.runtime.files import OS_FILES, Files
from dkv.slots import HOME

INTERRUPTED: Final = "dkv recover was interrupted, and has to be run again; the data are in "
"""The message that ``dkv recover`` keeps in ``damaged.json`` while it replaces a damaged log.

The name of the folder with the saved old files is appended to it.
"""

_CHECKPOINT_NAME: Final = re.compile(r"checkpoint-(\d+)-(\d+)")

Progress = Callable[[str, int, int], None]
"""A callback ``progress(verb, done, total)``."""


@dataclass(frozen=True, slots=True)
class Stopped:
    """Everything that could be read from one stopped node's directory."""

    directory: Path
    source: Path
    """The folder that was read: ``directory``, or the folder in which an interrupted recovery has saved the files."""
    identity: Identity
    """The node's identity, as far as the files show it.

    If the log is gone and only checkpoints are left, ``identity.identity`` is empty and ``identity.name`` is the
    directory's name.
    """
    copies: dict[GroupId, Copy]
    closed: frozenset[GroupId]
    """The Raft groups that the node no longer ran when it stopped, although ``copies`` still has their data."""
    seen: dict[GroupId, int]
    """For each Raft group, the highest log index that appears in any of the node's files.

    Even the index in the file name of a damaged checkpoint counts.
    """
    knows_groups: bool
    """Whether it is certain that ``copies`` includes every Raft group that the node had."""
    damage: list[str]
    """One message for each file that is damaged, missing, or belongs to another node."""
    is_log_whole: bool
    verdict: str
    """The description of damage that the node itself wrote to ``damaged.json`` while it was running, or "".

    If it is not empty, the node's files may be wrong even if they pass all checksums.
    """
    written_s: float
    """When the log last changed, in seconds since the epoch."""
    complete_s: float
    """The time (seconds since the epoch) up to which the files certainly contain everything that the node wrote.

    It is earlier than ``written_s`` if the log may have lost entries at its end.
    """
    unlock: Callable[[], None]
    """Releases the read lock on the directory, so that it can be locked for writing."""
    stamps: dict[str, tuple[int, int]]
    """The size and modification time of each log file when the directory was read (see ``stamps_of``)."""

    def is_end_proven(self, group: GroupId) -> bool:
        """Whether the files prove that no entries are missing from the end of this Raft group's log."""
        return self.copies[group].log.is_end_proven if group in self.copies else self.knows_groups


@contextmanager
def stopped_node(directory: Path, progress: Progress, files: Files = OS_FILES) -> Iterator[Stopped]:
    """Read a data directory, and lock it so that no node can start in it until the ``with`` block ends.

    Raises ``StartupError``, ``DiskFull`` or ``OSError``.
    """
    _require_readable(directory)
    if (directory / set_aside.PLAN).exists():
        raise StartupError(
            f"the node that uses {directory} was about to join another cluster: start it once to let it finish"
        )
    source = _source_of(directory)
    if not log_paths(source) and not any(source.glob("checkpoint-*")):
        raise StartupError(
            f"{directory} is not a data directory of dkv: it has no {DATABASE}{_set_aside_hint(directory)}"
        )
    with ExitStack() as locks:
        _lock_for_reading(directory, locks)
        yield _read(directory, source, files, progress, locks.close)


def _require_readable(directory: Path) -> None:
    """Raise ``StartupError`` if permission is lacking, because ``glob`` and ``exists`` would just find no files."""
    try:
        os.listdir(os.path.join(directory, os.curdir))  # The dot also needs the permission to enter the directory.
    except PermissionError:
        raise StartupError(f"this user may not read {directory}: run the command as the directory's owner") from None
    except FileNotFoundError, NotADirectoryError:
        pass  # The caller says that this is no data directory.


def log_paths(directory: Path) -> list[Path]:
    """Return the paths of the log's files, in any format."""
    return [path for name in LOG_NAMES for path in sorted(directory.glob(f"{name}*"))]


def stamps_of(directory: Path) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of each file of the log. A change shows that a node has run since."""
    return {path.name: (path.stat().st_size, path.stat().st_mtime_ns) for path in log_paths(directory)}


def counted(blocks: Iterable[bytes], verb: str, total_bytes: int, progress: Progress) -> Iterator[bytes]:
    """Yield the blocks unchanged, and report to ``progress`` how many bytes have been yielded."""
    done_bytes = 0
    for block in blocks:
        done_bytes += len(block)
        progress(verb, done_bytes, total_bytes)
        yield block


def _lock_for_reading(directory: Path, locks: ExitStack) -> None:
    """Take shared locks without changing the directory. A ``DirectoryLock`` would create ``lock`` and write to it."""
    for path in (directory / LOCK, directory):
        with suppress(FileNotFoundError):
            descriptor = os.open(path, os.O_RDONLY)
            locks.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                owner = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() if path != directory else ""
                raise StartupError(
                    f"the data directory {directory} is in use by another process (pid {owner or 'unknown'}): stop it "
                    "first, or take a backup of the running cluster with dkv backup"
                ) from None
            except OSError:
                if path != directory:  # A network file system may not lock directories.
                    raise


def _verdict_in(directory: Path) -> str:
    path = directory / damage.VERDICT
    return damage.recorded(path) if path.exists() else ""


def _source_of(directory: Path) -> Path:
    _, is_interrupted, name = _verdict_in(directory).partition(INTERRUPTED)
    return directory / name if is_interrupted and (directory / name).is_dir() else directory


def _set_aside_hint(directory: Path) -> str:
    folders = sorted(map(str, directory.glob(f"{set_aside.FOLDER}*/")))
    return f". To read data that were set aside, name their folder: {', '.join(folders)}" if folders else ""


def _read(directory: Path, source: Path, files: Files, progress: Progress, unlock: Callable[[], None]) -> Stopped:
    stamps = stamps_of(directory)
    verdict = _verdict_in(source)
    members = {member.identity for member in load_hints(source / "members.json")}
    log = read_log(source, files, members)
    headers = _checkpoint_headers(source, files)
    identity = log.identity or _identity_by_checkpoints(source, list(headers.values()), log, members)
    _require_own_log(source, identity, list(headers.values()), members)
    found = [*log.damage, *([f"its node has recorded that {verdict}"] if verdict else [])]
    seen = {group: remains.state.last_index for group, remains in log.logs.items()}
    whole: dict[GroupId, list[CheckpointHeader]] = {}
    newest: dict[GroupId, CheckpointHeader | None] = {}
    for (group, index), header in sorted(headers.items()):
        path = source / f"checkpoint-{group}-{index}"
        if header is not None and header.cluster != identity.cluster:
            found.append(f"{path.name} belongs to another cluster")
        elif group in log.logs or not log.knows_groups:
            seen[group] = max(seen.get(group, 0), index)
            if header is not None and _is_whole(path, files, progress):
                whole.setdefault(group, []).append(header)
                newest[group] = header
            else:
                newest[group] = None
                found.append(f"{path.name} is damaged")
    checkpointed = {group for group, _ in headers}
    logs = {
        group: without_leftovers(remains, newest.get(group), has_checkpoint_file=group in checkpointed)
        for group, remains in log.logs.items()
    }
    copies = {group: Copy(logs.get(group) or unknown_log({}), whole.get(group, [])) for group in sorted(seen)}
    if HOME not in copies and not found:
        raise StartupError(_never_a_member(directory))
    closed_replicas = ClosedReplicas(source, files)
    for group, (remains, checkpoints) in copies.items():
        if remains.is_end_proven and group not in closed_replicas and _is_older_copy(copies[group], identity):
            found.append(f"the log of group {group} ends before its checkpoint")
        elif not verdict:
            continue
        copies[group] = Copy(replace(remains, is_end_proven=False), checkpoints)
    knows_groups = log.knows_groups and not verdict
    is_proven = knows_groups and all(copy.log.is_end_proven for copy in copies.values())
    written_s = _newest_s(source, LOG_NAMES) or _newest_s(source, ("checkpoint-",))
    return Stopped(
        directory=directory,
        source=source,
        identity=identity,
        copies=copies,
        closed=frozenset(group for group in copies if group in closed_replicas),
        seen=seen,
        knows_groups=knows_groups,
        damage=found,
        is_log_whole=is_proven and not log.damage and source == directory,
        verdict=verdict,
        written_s=written_s,
        complete_s=written_s if is_proven else _oldest_s(source),
        unlock=unlock,
        stamps=stamps,
    )


def _require_own_log(
    directory: Path, identity: Identity, headers: list[CheckpointHeader | None], members: set[NodeId]
) -> None:
    """Raise ``StartupError`` if the log belongs to one cluster, and ``members.json`` and a checkpoint to another."""
    for header in filter(None, headers) if identity.identity not in members else ():
        is_related = header.cluster == identity.cluster or replaces(identity.cluster, header.cluster)
        if not is_related and members.intersection(header.voters):
            raise StartupError(
                f"the log in {directory} belongs to cluster {identity.cluster}, and its other files belong to "
                f"{header.cluster}. Move the files of one of them away."
            )


def _is_older_copy(copy: Copy, identity: Identity) -> bool:
    """Return whether someone seems to have overwritten the node's log with an older copy.

    The evidence is a checkpoint that is newer than the log's last entry. But such a checkpoint can also be a snapshot
    that the node had received and not yet installed. It is taken for such a snapshot if the cluster has another voter
    that could have sent it, and the log's own base checkpoint still exists.
    """
    within = [header for header in copy.checkpoints if header.last.index <= copy.log.state.last_index]
    beyond = [header for header in copy.checkpoints if header not in within]
    is_alone = any(header.voters == (identity.identity,) for header in beyond)
    return is_alone or bool(beyond and choose([Copy(copy.log, within)]).missing)


def _times_s(directory: Path, beginnings: tuple[str, ...]) -> list[float]:
    found = [path.stat() for path in directory.iterdir() if path.name.startswith(beginnings)]
    return [file.st_mtime for file in found if file.st_size]


def _newest_s(directory: Path, beginnings: tuple[str, ...]) -> float:
    return max(_times_s(directory, beginnings), default=0.0)


def _oldest_s(directory: Path) -> float:
    """Return the oldest modification time of the files that hold the state.

    ``log.db`` is left out if it only holds the node's identity, because it is then as old as the node.
    """
    return min(_times_s(directory, (JOURNAL, SEGMENT, "checkpoint-")) or _times_s(directory, LOG_NAMES), default=0.0)


def _checkpoint_headers(directory: Path, files: Files) -> dict[tuple[GroupId, int], CheckpointHeader | None]:
    """Return the header of each checkpoint, by the group and index in the file's name.

    A header is None if the file cannot be opened, or if it has another group or index than its name says.
    """
    headers: dict[tuple[GroupId, int], CheckpointHeader | None] = {}
    for name in filter(None, map(_CHECKPOINT_NAME.fullmatch, sorted(files.names(directory)))):
        place = int(name[1]), int(name[2])
        headers[place] = None
        with suppress(CheckpointCorrupt), closing(OpenCheckpoint(directory / name[0], files)) as file:
            if (file.header.group, file.header.last.index) == place:
                headers[place] = file.header
    return headers


def _is_whole(path: Path, files: Files, progress: Progress) -> bool:
    try:
        with closing(OpenCheckpoint(path, files)) as file:
            for _ in counted(file.blocks(), f"checking {path}", file.size_bytes, progress):
                pass
    except CheckpointCorrupt:
        return False
    return True


def _identity_by_checkpoints(
    directory: Path, headers: list[CheckpointHeader | None], log: StoredLog, members: set[NodeId]
) -> Identity:
    """Return the node's identity as far as its checkpoints show it, which is mainly the cluster's id.

    Used if the identity can no longer be read from the log. ``members`` comes from ``members.json``, if that file
    exists, and serves to rule out checkpoints of other clusters.
    """
    clusters = {each.cluster for each in headers if each and (not members or members & set(each.voters))}
    if len(clusters) == 1:
        return Identity(cluster=clusters.pop(), name=directory.resolve().name, identity="", founder="")
    if not headers and not log.damage:
        raise StartupError(_never_a_member(directory))
    others = "its checkpoints are of several clusters" if clusters else "it has no intact checkpoint"
    raise StartupError(
        f"cannot determine which cluster {directory} belongs to: {', '.join(log.damage) or 'its log is empty'}, and "
        f"{others}. Leave that node out, or restore a backup."
    )


def _never_a_member(directory: Path) -> str:
    return f"the node of {directory} never became a member of a cluster, so it has no data{_set_aside_hint(directory)}"
