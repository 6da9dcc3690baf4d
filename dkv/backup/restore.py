"""Writes the data directory of a new cluster with one member, from a backup or from stopped nodes' data.

``dkv restore`` calls this.
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from dkv.backup import bootstrap, copies
from dkv.backup.stopped_node import Progress, counted, log_paths
from dkv.backup.survivors import Survivors
from dkv.cluster import identity as identities
from dkv.cluster.identity import Identity
from dkv.errors import StartupError
from dkv.kv import features
from dkv.protocol import backup_format
from dkv.protocol.backup_format import BadBackup
from dkv.raft.contracts import NO_OP, CheckpointHeader, Entry
from dkv.raft.storage.checkpoint import FORMAT, FORMAT_OF_SEED, FileCheckpoints, OpenCheckpoint
from dkv.raft.storage.directory_lock import open_directory
from dkv.raft.storage.log_database import INDEX_BITS
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import OS_FILES
from dkv.slots import HOME

REVISION_GAP: Final = 10**9
"""The gap between a restored state's highest revision and the new cluster's first revision.

The old cluster may have kept running after the state was saved. Clients may hold revisions and fencing tokens from that
time, and the new cluster must not give those out again. At 1,000 log entries per second, the gap covers eleven days.
"""

AGE_MS_MAX: Final = 365 * 86_400_000
"""A cap of one year on a backup's age, when the age is used to compute the restored cluster's first revision.

The first revision increases by one for each millisecond of age, on top of ``REVISION_GAP``. So a second restore of the
same backup begins at a higher revision than the first. Without the cap, a wrong clock could use up all revisions.
"""

FIRST_REVISION_MAX: Final = (1 << INDEX_BITS) - 50 * REVISION_GAP
"""The highest revision at which a new cluster may begin.

It leaves enough log indexes for more than a year at 1,000 entries per second.
"""

_NOT_DATA: Final = frozenset({"lost+found", "lock"})


class Founded(NamedTuple):
    """Describes a newly created cluster whose only member is ``node``. Its data came from the cluster ``origin``."""

    node: str
    cluster: str
    revision: int
    keys: int
    origin: str
    origin_revision: int
    origin_groups: int


class Source(NamedTuple):
    """A state to restore."""

    cluster: str
    revision: int
    term: int
    survey: copies.Survey
    taken_ms: int
    blocks: Callable[[int], Iterable[bytes]]
    """Given the revision at which the new cluster begins, returns the blocks of its first checkpoint."""
    file_format: int = FORMAT
    groups: int = 1


def first_revision(greatest: int, age_ms: int, above: int) -> int:
    """Return the revision at which a new cluster begins. Raises ``StartupError`` if that is too high.

    ``greatest`` is the greatest revision or fencing token of the restored state, and ``age_ms`` is that state's age.
    The result is at least ``above``.
    """
    revision = max(greatest + REVISION_GAP + min(max(age_ms, 0), AGE_MS_MAX), above)
    if revision > FIRST_REVISION_MAX:
        raise StartupError(f"revisions would begin at {revision}, which is too high: the limit is {FIRST_REVISION_MAX}")
    return revision


def first_header(identity: Identity, revision: int, term: int) -> CheckpointHeader:
    """Return the header of a new cluster's first checkpoint, in which the node ``identity`` is the only voter."""
    previous = Entry(NO_OP, revision - 1, term)
    last = Entry(NO_OP, revision, term)
    return CheckpointHeader(identity.cluster, HOME, previous, last, (identity.identity,))


def write_checkpoint(
    directory: Path, header: CheckpointHeader, blocks: Iterable[bytes], file_format: int = FORMAT
) -> None:
    """Write a checkpoint. It is durable on return; after an error, no partial file remains."""
    writer = FileCheckpoints(directory, header.cluster, header.group).create(header, file_format)
    try:
        for block in blocks:
            writer.add(block)
        writer.finish()
    finally:
        writer.abort()


def restore(state: Source, directory: Path, name: str, *, above: int, wall_ms: int) -> Founded:
    """Write ``state`` into a new data directory, for a node called ``name``.

    The checkpoint gets its final name only after all of ``state`` was checked. After an error, everything written is
    removed again.
    """
    identity = identities.restoring(name, state.cluster, wall_ms)
    revision = first_revision(max(state.revision, state.survey.token), wall_ms - state.taken_ms, above)
    header = first_header(identity, revision, state.term + 1)
    with _new_storage(directory) as storage:
        # The log is written first. If the command is then killed, a node started here finds its checkpoint missing and
        # serves nothing. Without a log it would found an empty cluster.
        storage.begin_anew(identities.encode(identity), header, state.survey.feature_level)
        write_checkpoint(directory, header, state.blocks(revision), state.file_format)
    return Founded(name, identity.cluster, revision, state.survey.keys, state.cluster, state.revision, state.groups)


@contextmanager
def from_backup(source: BinaryIO, path: Path | None, progress: Progress) -> Iterator[Source]:
    """Open a backup as a ``Source``. ``path`` is the file from which ``source`` was opened, if there is one.

    Raises ``BadBackup``, and so may reading the source's blocks.
    """
    reader = backup_format.Reader(source.read)
    manifest = reader.manifest
    if reader.format == 1:
        with _checkpoint_in(reader, path, progress) as file:
            survey = copies.survey(counted(file.blocks(), "reading", file.size_bytes, progress))
            written = counted(file.blocks(), "writing", file.size_bytes, progress)
            copy = partial(copies.copy, written, without=bootstrap.NOT_RESTORED)
            yield Source(manifest.cluster, manifest.revision, file.header.last.term, survey, manifest.created_ms, copy)
        return
    if manifest.feature_level > features.LATEST:
        raise BadBackup(f"it needs a newer dkv: version {manifest.version} made it, with features that this one lacks")

    def blocks(revision: int) -> Iterator[bytes]:
        return bootstrap.blocks(bootstrap.Seed(revision, manifest.parts), reader.body(partial(progress, "restoring")))

    survey = copies.Survey(manifest.keys, manifest.fencing_token, features.unsharded(manifest.feature_level))
    yield Source(
        manifest.cluster,
        manifest.revision,
        manifest.term,
        survey,
        manifest.created_ms,
        blocks,
        FORMAT_OF_SEED,
        len(manifest.parts),
    )


@contextmanager
def _checkpoint_in(reader: backup_format.Reader, path: Path | None, progress: Progress) -> Iterator[OpenCheckpoint]:
    """Verify and open the checkpoint in a backup of format 1.

    The caller reads the checkpoint twice more, so a backup that comes from a pipe is saved to a temporary file.
    """
    size_bytes = reader.manifest.checkpoint_bytes
    checking = partial(progress, "checking")
    if path is not None and path.is_file():
        reader.check(checking)
        with closing(OpenCheckpoint(path, within=(reader.body_at, size_bytes))) as file:
            yield file
        return
    with tempfile.NamedTemporaryFile(prefix="dkv-restore-") as saved:
        saved.writelines(reader.body(checking))
        saved.flush()
        with closing(OpenCheckpoint(Path(saved.name), within=(0, size_bytes))) as file:
            yield file


def from_survivors(found: Survivors) -> Source:
    return Source(
        found.nodes[0].identity.cluster,
        found.revision,
        found.term,
        copies.Survey(found.keys, found.greatest, found.feature_level),
        int(found.complete_s * 1000),
        partial(found.blocks, without=bootstrap.NOT_RESTORED),
        groups=len(found.table.groups),
    )


def require_empty(directory: Path) -> None:
    if directory.exists() and (names := sorted(set(os.listdir(directory)) - _NOT_DATA)):
        raise StartupError(f"{directory} is not empty (it has {names[0]}): move it away, or choose another --data-dir")


@contextmanager
def _new_storage(directory: Path) -> Iterator[Storage]:
    made = [each for each in (directory, *directory.parents) if not each.exists()]
    lock = open_directory(directory, OS_FILES)
    try:
        require_empty(directory)  # A node may have run there while the source was checked.
        try:
            with closing(Storage(directory, lock=lock.share())) as storage:
                yield storage
        except BaseException:
            with suppress(OSError):
                for path in (*directory.glob("checkpoint-*"), *log_paths(directory), directory / "lock"):
                    path.unlink()
                for each in made:
                    each.rmdir()
            raise
    finally:
        lock.release()
