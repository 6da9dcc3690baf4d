"""Recovery from a lost majority: makes a surviving node the only member of a new cluster, in its own data directory.

``dkv recover`` calls this while the node is stopped. Invariant: no matter when the command is killed, the directory
belongs wholly to the old cluster or wholly to the new one.

First the old files are saved in a subfolder, and the new checkpoint is written. Then one commit of the log switches to
the new cluster. A node that starts before that commit ignores the new checkpoint, because it lies beyond the log's end
(``dkv.raft.storage.recovery``).

A damaged log cannot commit, so it is replaced by a new one. During the replacement, the file ``damaged.json``
(``dkv.cluster.damage``) keeps nodes from starting in the directory, and points the next ``dkv recover`` to the saved
files. Deleting that file then switches to the new cluster.
"""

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
from dkv.cluster.moves import MOVES_FILE
from dkv.directory import KEY_PREFIX as MEMBER_PREFIX
from dkv.directory import MemberInfo, name_in
from dkv.errors import StartupError
from dkv.gossip.agent.memory import SNAPSHOT
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.net.handshake import HandshakeRefused, Refusal
from dkv.net.strangers import prove
from dkv.raft.contracts import Damaged
from dkv.raft.storage.closed_replicas import CLOSED_PREFIX
from dkv.raft.storage.directory_lock import DirectoryLock
from dkv.raft.storage.log_files import read_blocks
from dkv.raft.storage.salvage import choose
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import OS_FILES

PROBE_S: Final = 3.0
"""How long a member has to answer a probe. A running member answers within milliseconds."""

_MEMBER_FILES: Final = ("members.json", "join.json", MOVES_FILE, SNAPSHOT)
"""The files that name the old cluster's members, which a recovery removes. Saved ports and gossip keys stay."""


class Sign(StrEnum):
    """What a probe found at a member's Raft address."""

    SILENT = "silent"
    RUNS = "runs"
    OTHER_CLUSTER = "another cluster"


def probe(found: Survivors) -> dict[str, Sign]:
    """Connect to each member's Raft address, and return what was found there, keyed by the member's identity.

    This needs neither the cluster's secret nor a certificate, because even a rejected handshake shows that a node is
    running.
    """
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
        except OSError, ValueError:
            return Sign.SILENT
        return Sign.RUNS

    async def each() -> list[Sign]:
        return await asyncio.gather(*map(one, found.members))

    return {member.identity: sign for member, sign in zip(found.members, asyncio.run(each()), strict=True)}


def objection(stopped: Collection[str], groups: Sequence[tuple[str, ...]], signs: Mapping[str, Sign]) -> str:
    """Return the reason why running ``dkv recover`` looks like a mistake, or "" if there is none.

    ``stopped`` lists the stopped nodes that are undamaged, and so could simply be started again. ``groups`` has the
    voters of each Raft group. ``signs`` says what was found at each member's address.
    """
    running = {member for member, sign in signs.items() if sign is Sign.RUNS}
    left = {*stopped, *running}
    has_majority = all(2 * len(left.intersection(voters)) > len(voters) for voters in groups)
    if has_majority and len(left) > 1:
        return (
            f"the majority is not lost: {', '.join(sorted(map(name_in, left)))} still form one, which a recovery would "
            "stop permanently. Start them, and remove dead members with dkv remove"
        )
    if has_majority and running:
        return (
            f"the cluster is not lost: {name_in(min(running))} still runs, and a recovery would stop it permanently. "
            "If this directory is a copy, use dkv restore to try it out. A TCP proxy at the Raft address of a stopped "
            "node looks the same"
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
    """Return the folder in which the old files are saved.

    It is inside the data directory, because that may be the only persistent storage, as in a container.
    """
    return node.directory / f"before-recovery-{identities.own_part(node.identity.cluster)}"


def startable(found: Survivors) -> list[str]:
    """Return the identities of the survivors whose data are complete, so that they could restart and vote."""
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
    """Write the data of all survivors into the first survivor's directory, as a new cluster of one node.

    The states in ``found`` are consumed. ``above`` is the lowest revision at which the new cluster may begin.
    """
    node = found.nodes[0]
    old = node.identity
    machine = found.home
    directory = node.directory
    identity = identities.recovering(old.name, old.cluster, wall_ms)
    revision = first_revision(found.greatest, wall_ms - int(found.complete_s * 1000), above)
    header = first_header(identity, revision, found.term + 1)
    left = [each for each in lost.lost_in(machine.system) if identities.replaces(identity.cluster, each.cluster)]
    left += [lost.Lost(old.cluster, member.identity, member.raft, wall_ms) for member in found.members]
    machine.apply(
        machine.applied_index + 1, encode_batch(Batch(machine.clock_ms, [Command(Op.SET, lost.KEY, lost.encode(left))]))
    )
    with _locked_for_writing(node) as lock, ExitStack() as stack:
        superseded = [*directory.glob("checkpoint-*"), *directory.glob(f"{CLOSED_PREFIX}*")]
        superseded += [directory / name for name in _MEMBER_FILES]
        storage = None
        with _old_files_saved(node, superseded):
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
            # A killed attempt may have left a checkpoint with the same name as the new one.
            if not path.name.endswith(f"-{revision}"):
                with suppress(OSError):  # Files that are left over do not harm a start.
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
def _old_files_saved(node: Stopped, superseded: list[Path]) -> Iterator[None]:
    """Save the node's old files in a subfolder (``kept_folder``) before the ``with`` block replaces them.

    If saving or the block fails, the subfolder is removed again. Nothing is saved if an interrupted recovery has
    already done so, and the node's data were read from that subfolder.
    """
    folder = kept_folder(node)
    if node.source != node.directory:
        yield
        return
    try:
        _save_files([*superseded, *log_paths(node.directory), node.directory / damage.VERDICT], folder)
        yield
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def _save_files(paths: list[Path], folder: Path) -> None:
    if folder.exists():  # It is left from an attempt that did not reach its commit.
        shutil.rmtree(folder)
    folder.mkdir(mode=0o700)
    for path in filter(Path.exists, paths):
        if path.name.startswith("checkpoint-"):
            with suppress(OSError):  # A checkpoint never changes, so a hard link will do, if possible.
                os.link(path, folder / path.name)
                continue
        _copy(path, folder / path.name)
    OS_FILES.fsync_directory(folder)
    OS_FILES.fsync_directory(folder.parent)


def _copy(path: Path, target: Path) -> None:
    """Copy a file and its modification time, which shows the age of the data. Unreadable blocks become zeros."""
    status = path.stat()
    with closing(OS_FILES.create(target)) as copy:
        copy.write(read_blocks(OS_FILES, path)[0] or b"")
        copy.sync()
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
