"""Recovery makes a survivor of a lost majority the only member of a new cluster, in its own data directory. ``dkv
recover`` calls it while the node is stopped.

One commit of the log decides. Before it the old files are kept in a folder and the new checkpoint is written,
which the old log ignores because it lies beyond its end (``dkv.raft.recovery``). So whenever the command is killed, the
directory is wholly of the old cluster or wholly of the new one.

A damaged log cannot commit, so it is replaced by a new one. Meanwhile a verdict keeps nodes out of the directory and
sends the next ``dkv recover`` to the kept folder. Deleting the verdict decides.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from dkv.backup.restore import Founded, first_header, first_revision, write_checkpoint
from dkv.backup.stopped_node import INTERRUPTED, Stopped, log_paths, stamps_of
from dkv.backup.survivors import Survivors
from dkv.cluster import damage, lost
from dkv.cluster import identity as identities
from dkv.directory import KEY_PREFIX as MEMBER_PREFIX
from dkv.directory import MemberInfo, name_in
from dkv.errors import StartupError
from dkv.gossip.agent.memory import SNAPSHOT
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.net.handshake import HandshakeRefused, Refusal
from dkv.net.strangers import prove
from dkv.raft.closed_replicas import MARK
from dkv.raft.contracts import Damaged
from dkv.raft.directory_lock import DirectoryLock
from dkv.raft.log_files import read_blocks
from dkv.raft.salvage import choose
from dkv.raft.storage import Storage
from dkv.runtime.files import OS_FILES

PROBE_S: Final = 3.0
"""For a member to answer. A living one takes milliseconds."""

_ACQUAINTANCES: Final = ("members.json", "join.json", SNAPSHOT)
"""These name the old members. The node's ports and gossip's keys stay."""


class Sign(StrEnum):
    """What was found at a member's Raft address."""

    SILENT = "silent"
    RUNS = "runs"
    OTHER_CLUSTER = "another cluster"


def probe(found: Survivors) -> dict[str, Sign]:
    """By identity. This needs neither the secret nor a certificate, because a refusal is a sign of life too."""
    node = found.nodes[0]

    async def one(member: MemberInfo) -> Sign:
        try:
            async with asyncio.timeout(PROBE_S):
                await prove(member.raft, node.identity.cluster, None, f"{node.identity.name}.recover", member.identity)
        except HandshakeRefused as refused:
            if refused.reason is Refusal.WRONG_CLUSTER:
                return Sign.OTHER_CLUSTER
            return Sign.SILENT if refused.reason is Refusal.STRANGER else Sign.RUNS
        except ConnectionResetError:  # A node that insists on TLS hangs up.
            return Sign.RUNS
        except (OSError, ValueError):
            return Sign.SILENT
        return Sign.RUNS

    async def each() -> list[Sign]:
        return await asyncio.gather(*map(one, found.members))

    return {member.identity: sign for member, sign in zip(found.members, asyncio.run(each()), strict=True)}


def objection(stopped: Collection[str], groups: Sequence[tuple[str, ...]], signs: Mapping[str, Sign]) -> str:
    """Why this recovery looks like a mistake, given the voters of each group. It is empty if it does not.

    ``stopped`` are the survivors that could be started again, so not the damaged ones."""
    running = {member for member, sign in signs.items() if sign is Sign.RUNS}
    left = {*stopped, *running}
    if len(left) > 1 and all(2 * len(left.intersection(voters)) > len(voters) for voters in groups):
        return (
            f"the majority is not lost: {', '.join(sorted(map(name_in, left)))} are one, which a recovery would stop "
            "for good. Start them, and take dead members out with dkv remove"
        )
    if running and len(groups) > 1:
        return (
            f"some survivors still run ({', '.join(sorted(map(name_in, running)))}), and may have keys that the others "
            "lack. Stop them, and name each one's --data-dir too"
        )
    if others := sorted(name_in(member) for member, sign in signs.items() if sign is Sign.OTHER_CLUSTER):
        return (
            f"another cluster answers at the address of {', '.join(others)}. If that is the recovered one, start this "
            "node with --join and an empty --data-dir: a second recovery would make a second cluster"
        )
    return ""


def kept_folder(node: Stopped) -> Path:
    """Where the old data stay. It lies within the data directory, which may be the only disk that lasts."""
    return node.directory / f"before-recovery-{identities.own_part(node.identity.cluster)}"


def startable(found: Survivors) -> list[str]:
    """The identities of the survivors that have lost nothing, and so would vote again."""
    return [
        node.identity.identity
        for node in found.nodes
        if node.knows_groups
        and all(
            group in node.closed or (copy.log.is_end_proven and not choose([copy]).missing)
            for group, copy in node.copies.items()
        )
    ]


def recover(found: Survivors, *, above: int, wall_ms: int) -> Founded:
    """The first of the survivors gets the data of all. This uses their states up."""
    node = found.nodes[0]
    old, machine, directory = node.identity, found.home, node.directory
    identity = identities.recovering(old.name, old.cluster, wall_ms)
    revision = first_revision(found.greatest, wall_ms - int(found.complete_s * 1000), above)
    header = first_header(identity, revision, found.term + 1)
    left = [each for each in lost.lost_in(machine.system) if identities.replaces(identity.cluster, each.cluster)]
    left += [lost.Lost(old.cluster, member.identity, member.raft, wall_ms) for member in found.members]
    machine.apply(
        machine.applied_index + 1, encode_batch(Batch(machine.clock_ms, [Command(Op.SET, lost.KEY, lost.encode(left))]))
    )
    with _locked_for_writing(node) as lock, ExitStack() as stack:
        superseded = [*directory.glob("checkpoint-*"), *directory.glob(f"{MARK}*")]
        superseded += [directory / name for name in _ACQUAINTANCES]
        storage = None
        with _kept(node, superseded):
            if node.is_log_whole:
                with suppress(Damaged):
                    storage = stack.enter_context(closing(Storage(directory, lock=lock.share())))
            write_checkpoint(directory, header, found.blocks(revision, (MEMBER_PREFIX,)))
        if is_replaced := storage is None:
            _delete_log(node)
        storage = storage or stack.enter_context(closing(Storage(directory, lock=lock.share())))
        storage.begin_anew(identities.encode(identity), header, found.feature_level)
        if is_replaced:
            (directory / damage.VERDICT).unlink()
            OS_FILES.fsync_directory(directory)
        for path in superseded:
            # An attempt that was killed may have left a checkpoint of the very name that the new one has.
            if not path.name.endswith(f"-{revision}"):
                with suppress(OSError):  # A start gets over whatever is left.
                    path.unlink()
    return Founded(
        old.name, identity.cluster, revision, found.keys, old.cluster, found.revision, len(found.table.groups)
    )


@contextmanager
def _locked_for_writing(node: Stopped) -> Iterator[DirectoryLock]:
    node.unlock()
    lock = DirectoryLock(node.directory)
    try:
        if stamps_of(node.directory) != node.stamps:
            raise StartupError("its log has changed since it was read. Stop its node, and run the command again.")
        yield lock
    finally:
        lock.release()


def _delete_log(node: Stopped) -> None:
    damage.record(node.directory, Damaged(INTERRUPTED + kept_folder(node).name), OS_FILES)
    for path in log_paths(node.directory):
        path.unlink()
    OS_FILES.fsync_directory(node.directory)


@contextmanager
def _kept(node: Stopped, superseded: list[Path]) -> Iterator[None]:
    """The old files are in the kept folder from now on, unless this fails while the directory still has them."""
    folder = kept_folder(node)
    if node.source != node.directory:
        yield
        return
    try:
        _keep([*superseded, *log_paths(node.directory), node.directory / damage.VERDICT], folder)
        yield
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def _keep(paths: list[Path], folder: Path) -> None:
    if folder.exists():  # It is of an attempt that did not come to its commit.
        shutil.rmtree(folder)
    folder.mkdir(mode=0o700)
    for path in filter(Path.exists, paths):
        if path.name.startswith("checkpoint-"):
            with suppress(OSError):  # A checkpoint never changes, so a link does where the file system has them.
                os.link(path, folder / path.name)
                continue
        _copy(path, folder / path.name)
    OS_FILES.fsync_directory(folder)
    OS_FILES.fsync_directory(folder.parent)


def _copy(path: Path, target: Path) -> None:
    """The copy keeps the file's time, which tells the state's age. A block that cannot be read becomes zeros."""
    status = path.stat()
    with closing(OS_FILES.create(target)) as copy:
        copy.write(read_blocks(OS_FILES, path)[0] or b"")
        copy.sync()
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
