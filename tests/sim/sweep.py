"""Damages every file of a small data directory, in every block and in each way, and opens it as a node does.

``python -m tests.sim.sweep`` prints the counts by file, way and outcome. *Harmless*: all that was acknowledged is
there, and after the first commit the log bears another damage. *Mended*: ``Damaged`` is raised, on which a node joins
anew. *Refused*: another ``StartupError``. Anything else is a failure, and so is a start that fails and changes a file,
or one that changes a file of another node.
"""

import asyncio
import errno
import logging
import os
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from dkv.cluster import damage
from dkv.cluster import identity as identities
from dkv.cluster.set_aside import DATA
from dkv.directory import load_hints, recall_targets
from dkv.errors import StartupError
from dkv.gossip.agent.memory import KEYRING, SNAPSHOT, Memory
from dkv.gossip.serf.snapshot_file import Clocks
from dkv.node.listeners import load_ports
from dkv.raft.contracts import Damaged, GroupId
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL, SEGMENT
from dkv.raft.storage.recovery import recovery_point
from dkv.raft.storage.storage import LOG_NAMES, Storage, marked_identity
from dkv.runtime import files
from dkv.runtime.files import OS_FILES
from dkv.slots import HOME
from tests.sim.corruption import with_bit_flipped, with_block, with_zeros
from tests.sim.crashes import outline, trimmed_like, twin_of
from tests.sim.images import MEMBERS, Contents, Image, contents_of, images
from tests.sim.truth import Violation

OUTCOMES = HARMLESS, MENDED, REFUSED, FAILED = "harmless", "mended", "refused", "FAILED"

UNREADABLE, FOREIGN = "unreadable block", "foreign file"

HEAD_BYTES = 28
"""Of a record of the journal. The heads of segments and checkpoints are shorter."""
TAIL_BYTES = 56
"""A checkpoint's footer."""
FLIPS = 4
"""In each block, at places drawn by chance, beside all bytes of a head or tail and the block's last one."""


class Case(NamedTuple):
    """``changes``: what files hold after the damage; None for one that is gone. For the way ``UNREADABLE`` the
    block ``at`` of the file cannot be read."""

    file: str
    way: str
    at: int
    changes: dict[str, bytes | None]


class Result(NamedTuple):
    """``kind``: the file's name without its numbers. ``told``: for people."""

    kind: str
    way: str
    outcome: str
    told: str


# ---- the damages


def cases(image: Image, other: Image) -> Iterator[Case]:
    """``other``: the same moment of another node."""
    rng = random.Random(0)
    for name, data in image.contents.items():
        earlier = [contents[name] for contents in image.earlier if name in contents]
        seen: set[tuple[str, bytes | None]] = set()
        for way, at, damaged in _damages(data, other.contents[name], earlier, rng):
            if damaged != data and (way, damaged) not in seen:
                seen.add((way, damaged))
                yield Case(name, way, at, {name: damaged})
        for at in range(0, len(data), BLOCK_BYTES) if name.startswith(DATA) else ():
            yield Case(name, UNREADABLE, at, {})
    yield from _larger_cases(image)
    yield from _foreign_cases(image, other)


def _damages(
    data: bytes, foreign: bytes, earlier: list[bytes], rng: random.Random
) -> Iterator[tuple[str, int, bytes | None]]:
    yield "missing", 0, None
    starts = range(0, len(data), BLOCK_BYTES)
    for at in starts:
        end = min(at + BLOCK_BYTES, len(data))
        places = [*range(at, min(at + HEAD_BYTES, end)), *(rng.randrange(at, end) for _ in range(FLIPS)), end - 1]
        for place in [*places, *range(max(at, len(data) - TAIL_BYTES), end)]:
            yield "flipped bit", place, with_bit_flipped(data, place, rng.randrange(8))
        yield "block of zeros", at, with_block(data, at, b"")
        yield "random block", at, with_block(data, at, rng.randbytes(BLOCK_BYTES))
        for source in starts:
            yield "misplaced block", at, with_block(data, at, data[source:])
        yield "another node's block", at, with_block(data, at, foreign[at:])
        for former in earlier:
            yield "earlier block", at, with_block(data, at, former[at:])
        for place in (at, rng.randrange(at, end), end - 1):
            yield "cut", place, data[:place]
        for run_end in range(at + 2 * BLOCK_BYTES, len(data) + BLOCK_BYTES, BLOCK_BYTES):
            yield "run of zeros", at, with_zeros(data, at, run_end)


def _larger_cases(image: Image) -> Iterator[Case]:
    """More than one block or file, which the log notices as well."""
    yield Case("whole log", "missing", 0, {name: None for name in image.contents if name.startswith(LOG_NAMES)})
    data, before = image.contents[JOURNAL], image.earlier[-1][JOURNAL]
    half = len(data) // 2
    for at in range(0, half, BLOCK_BYTES):
        if data[at : at + BLOCK_BYTES] == before[at : at + BLOCK_BYTES]:  # The last record so would look torn.
            yield Case(JOURNAL, "both copies", at, {JOURNAL: with_block(with_block(data, at, b""), half + at, b"")})
    newest = max(int(name.removeprefix(SEGMENT)) for name in image.contents if name.startswith(SEGMENT))
    journals = dict.fromkeys(each[JOURNAL] for each in image.earlier if f"{SEGMENT}{newest}" not in each)
    for number, former in enumerate(list(journals)[:-1]):  # The last one is what a crash within the roll leaves.
        yield Case(JOURNAL, "earlier generation", number, {JOURNAL: former})


def _foreign_cases(image: Image, other: Image) -> Iterator[Case]:
    """A file of another node and cluster, in the place of this node's or beside it."""
    earlier = {name: data for contents in other.earlier for name, data in contents.items()}
    for name, data in (earlier | other.contents).items():
        if name.startswith((JOURNAL, SEGMENT, "checkpoint-")):
            yield Case(name, FOREIGN, 0, {name: data})
    for name, data in other.contents.items():
        if name.startswith((SEGMENT, "checkpoint-")):
            later = f"{name.rstrip('0123456789')}99"
            yield Case(later, FOREIGN, 1, {later: data})


@contextmanager
def _unreadable(path: Path, at: int) -> Iterator[None]:
    """The block ``at`` of the file that is at ``path`` now. It stays open, so that no other gets its inode."""
    pread = os.pread

    def failing(fd: int, size_bytes: int, offset: int) -> bytes:
        if offset < at + BLOCK_BYTES and at < offset + size_bytes and os.path.sameopenfile(fd, bad.fileno()):
            if offset >= at:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            size_bytes = at - offset
        return pread(fd, size_bytes, offset)

    with path.open("rb") as bad, mock.patch.object(os, "pread", failing):
        yield


# ---- a start


def _start(directory: Path, name: str) -> Storage:
    """As ``Node`` and ``Wiring`` do. Of the small files only ``name`` is read, and ``join.json`` as by a newcomer."""
    storage = damage.open_storage(directory, None)
    try:
        if storage.identity is None:
            raise Violation("it would found a cluster, or join as a newcomer")
        cluster = identities.decode(storage.identity, MEMBERS[0].name, directory).cluster
        _load(directory, name)
        damage.check_replicas(storage, cluster)
        list(damage.read_replica(storage, FileCheckpoints(directory, cluster, HOME), HOME))
    except BaseException:
        storage.close()
        raise
    return storage


def _load(directory: Path, name: str) -> None:
    if name == "members.json" and not set(load_hints(directory / name)) <= set(MEMBERS):
        raise Violation("it would dial a stranger")
    if name == "ports.json":
        load_ports(directory / name)
    if name == "join.json":
        recall_targets(directory / name, [], OS_FILES)
    if name in (SNAPSHOT, KEYRING):
        asyncio.run(_recall(directory))


async def _recall(directory: Path) -> None:
    memory = Memory(directory, OS_FILES, Clocks, logging.error)
    try:
        await memory.recall()
    finally:
        memory._thread.shutdown()  # ``close`` would write the snapshot anew.


def _check_whole(storage: Storage, directory: Path, image: Image) -> None:
    found = twin_of(storage)
    if found != trimmed_like(image.log, found):
        raise Violation(f"LOST silently: the log is {outline(found)}, not {outline(image.log)}")
    for group, commands in image.commands.items():
        if _commands(storage, directory, group) != commands:
            raise Violation(f"group {group} has another state")


def _commands(storage: Storage, directory: Path, group: GroupId) -> list[bytes]:
    checkpoints = FileCheckpoints(directory, identities.read(storage.identity, directory).cluster, group)
    logged = storage.group(group).load()
    header = recovery_point(logged, checkpoints.headers()).checkpoint
    if header is None:
        return [entry.command for entry in logged.entries]
    with closing(checkpoints.open(header.last.index)) as file:
        return [*file.blocks(), *(entry.command for entry in logged.entries if entry.index > header.last.index)]


def _outcome(directory: Path, image: Image, case: Case) -> str:
    """Raises whatever is none of the three."""
    damaged = {name: data for name, data in (image.contents | case.changes).items() if data is not None}
    _lay(directory, damaged)
    with _unreadable(directory / case.file, case.at) if case.way == UNREADABLE else nullcontext():
        outcome = _started(directory, image, case, damaged)
    if case.way == FOREIGN and not set(case.changes.values()) <= set(contents_of(directory).values()):
        raise Violation("a file of another node is CHANGED")
    if case.file == JOURNAL and outcome == HARMLESS:
        _damage_the_other_copy(directory, case.at)
        with closing(Storage(directory)) as storage:
            _check_whole(storage, directory, image)
    return outcome


def _started(directory: Path, image: Image, case: Case, damaged: Contents) -> str:
    try:
        storage = _start(directory, case.file)
    except StartupError as error:
        if contents_of(directory) | {"lock": b""} != damaged | {"lock": b""}:
            raise Violation("a start that failed has changed the directory") from error
        return MENDED if isinstance(error, Damaged) else REFUSED
    with closing(storage):
        _check_whole(storage, directory, image)
        storage.commit()
        for group in storage.groups:  # as a replica does with all but its newest
            storage.checkpoints(identities.read(storage.identity, directory).cluster, group).discard([])
        if marked_identity(directory, OS_FILES) != image.log.identity:
            raise Violation("the marker is not written anew")
    return HARMLESS


def _damage_the_other_copy(directory: Path, at: int) -> None:
    data = (directory / JOURNAL).read_bytes()
    other_at = (at - at % BLOCK_BYTES + len(data) // 2) % len(data)
    (directory / JOURNAL).unlink()
    (directory / JOURNAL).write_bytes(with_block(data, other_at, b""))


def _lay(directory: Path, contents: Contents) -> None:
    there = contents_of(directory)
    for name, data in there.items():
        if contents.get(name) != data:
            (directory / name).unlink()
    for name, data in contents.items():
        if there.get(name) != data:
            (directory / name).write_bytes(data)


@contextmanager
def _without_flushes() -> Iterator[None]:
    """No power is lost here, and waiting for the disk would take most of the time."""

    def nothing(*arguments: object) -> None:
        pass

    with (
        mock.patch.multiple(os, fsync=nothing, posix_fadvise=nothing, create=True),
        mock.patch.object(files, "sync_data", nothing),
    ):
        yield


def sweep(scratch: Path, *, moment: str = "", file: str = "", way: str = "", flips: int = 1) -> Iterator[Result]:
    """The cases whose image, file and way have these words in their names; of flipped bits, one in ``flips``.

    ``scratch`` is an empty directory."""
    ours, theirs = images(scratch / "ours", 0), images(scratch / "theirs", 1)
    for last_commit, image in ours.items():
        for number, case in enumerate(cases(image, theirs[last_commit]) if moment in last_commit else ()):
            if file in case.file and way in case.way and (case.way != "flipped bit" or number % flips == 0):
                told = f"after {last_commit}, {case.file}: {case.way} at {case.at}"
                try:
                    with _without_flushes():
                        outcome = _outcome(scratch / "ours", image, case)
                except Exception as error:
                    outcome, told = FAILED, f"{told}: {type(error).__name__}: {error}"
                yield Result(case.file.rstrip("-0123456789"), case.way, outcome, told)


def main() -> int:
    """Exit code 1 if a case fails."""
    logging.disable(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as scratch:
        results = list(sweep(Path(scratch)))
    counts = Counter(result[:3] for result in results)
    print(f"{'file':16}{'way':24}" + "".join(f"{outcome:>10}" for outcome in OUTCOMES))
    for kind, way in sorted({key[:2] for key in counts}):
        print(f"{kind:16}{way:24}" + "".join(f"{counts[kind, way, outcome] or '':>10}" for outcome in OUTCOMES))
    total = Counter(result.outcome for result in results)
    print(f"{f'{len(results)} damages':40}" + "".join(f"{total[outcome]:>10}" for outcome in OUTCOMES))
    for result in results:
        if result.outcome == FAILED:
            print(result.told)
    return 1 if total[FAILED] else 0


if __name__ == "__main__":
    sys.exit(main())
