"""Makes the survivor of a lost majority the only member of a new cluster, in its own data directory.

One transaction of the log decides. Before it the old files are kept in a folder and the new checkpoint is written,
which the old log ignores because it lies beyond its end (``dkv.raft.recovery``). So whenever the command is killed, the
directory is wholly of the old cluster or wholly of the new one.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Mapping
from contextlib import closing, suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from dkv.backup_format import CHUNK_BYTES
from dkv.cluster import identity as identities
from dkv.cluster import lost
from dkv.directory import KEY_PREFIX as MEMBER_PREFIX
from dkv.directory import MemberInfo, name_in
from dkv.files import OS_FILES
from dkv.gossip.agent.memory import SNAPSHOT
from dkv.kv import copies
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.net.handshake import HandshakeRefused, Refusal
from dkv.net.strangers import prove
from dkv.node.restoring import Founded, first_header, first_revision, write_checkpoint
from dkv.node.stopped import LOG_FILES, Progress, Stopped, counted

PROBE_S: Final = 3.0
"""For a member to answer. A living one takes milliseconds."""

_ACQUAINTANCES: Final = ("members.json", "join.json", SNAPSHOT)
"""These name the old members. The node's ports and gossip's keys stay."""


class Sign(StrEnum):
    """What was found at a member's Raft address."""

    SILENT = "silent"
    RUNS = "runs"
    OTHER_CLUSTER = "another cluster"


def probe(node: Stopped) -> dict[str, Sign]:
    """By identity. This needs neither the secret nor a certificate, because a refusal is a sign of life too."""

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
        return await asyncio.gather(*map(one, node.members))

    return {member.identity: sign for member, sign in zip(node.members, asyncio.run(each()), strict=True)}


def objection(me: str, voters: tuple[str, ...], signs: Mapping[str, Sign]) -> str:
    """Why this recovery looks like a mistake. It is empty if it does not."""
    running = {member for member, sign in signs.items() if sign is Sign.RUNS}
    if running and 2 * len({me, *running}.intersection(voters)) > len(voters):
        return (
            f"the majority is not lost: this node has one with {', '.join(sorted(map(name_in, running)))}, which a "
            "recovery would stop for good. Start this node, and take dead members out with dkv remove"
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


def recover(node: Stopped, *, above: int, wall_ms: int, progress: Progress) -> Founded:
    """This uses ``node.machine`` up."""
    old, machine, directory = node.identity, node.machine, node.directory
    identity = identities.recovering(old.name, old.cluster, wall_ms)
    revision = first_revision(max(node.last.index, machine.locks.token), wall_ms - int(node.written_s * 1000), above)
    header = first_header(identity, revision, node.term + 1)
    left = [each for each in lost.lost_in(machine.system) if identities.replaces(identity.cluster, each.cluster)]
    left += [lost.Lost(old.cluster, member.identity, member.raft, wall_ms) for member in node.members]
    machine.apply(revision, encode_batch(Batch(machine.clock_ms, [Command(Op.SET, lost.KEY, lost.encode(left))])))
    superseded = [*directory.glob("checkpoint-*"), *(directory / name for name in _ACQUAINTANCES)]
    folder = kept_folder(node)
    try:
        _keep([*superseded, *(directory / name for name in LOG_FILES)], folder)
        blocks = counted(machine.freeze(), "writing", machine.size_bytes, progress)
        write_checkpoint(directory, header, copies.copy(blocks, revision, (MEMBER_PREFIX,)))
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    node.storage.begin_anew(identities.encode(identity), header, machine.feature_level)
    for path in superseded:
        # An attempt that was killed may have left a checkpoint of the very name that the new one has.
        if not path.name.endswith(f"-{revision}"):
            with suppress(OSError):  # A start gets over whatever is left.
                path.unlink()
    return Founded(old.name, identity.cluster, revision, machine.count, old.cluster, node.last.index)


def _keep(paths: list[Path], folder: Path) -> None:
    if folder.exists():  # It is of an attempt that did not come to its transaction.
        shutil.rmtree(folder)
    folder.mkdir(mode=0o700)
    for path in filter(Path.exists, paths):
        if path.name.startswith("checkpoint-"):
            with suppress(OSError):  # A checkpoint never changes, so a link does where the file system has them.
                os.link(path, folder / path.name)
                continue
        with path.open("rb") as source, closing(OS_FILES.create(folder / path.name)) as copy:
            while chunk := source.read(CHUNK_BYTES):
                copy.write(chunk)
            copy.sync()
    OS_FILES.fsync_directory(folder)
    OS_FILES.fsync_directory(folder.parent)
