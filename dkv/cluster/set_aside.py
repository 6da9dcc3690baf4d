"""This module moves a node's data into a folder of their own, so that the node can join a cluster anew and nothing is
lost.

``Node`` does so when its cluster gives way to an older one (``founding``), and when its data are damaged (``mending``).

The folder lies within the data directory, which may be a mounted disk that nobody can rename. Invariant: ``begin``
writes down what will be done, and from then on every start ``finish``es it first; so the node is of one cluster or of
the other, whenever it is killed.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dkv.cluster.damage import TRACES, VERDICT
from dkv.errors import StartupError
from dkv.raft.closed_replicas import MARK
from dkv.raft.data_directory import default_reserve_bytes
from dkv.raft.storage import LOG_NAMES
from dkv.runtime.files import OS_FILES, Files, replace_file

PLAN: Final = "set-aside.json"
RECORD: Final = "about.json"
"""What the plan is called in the folder, once it is carried out."""

FOLDER: Final = "set-aside-"

DATA: Final = (*LOG_NAMES, *TRACES, VERDICT, MARK)
"""How the names of a cluster's data begin. The rest is the node's, or somebody else's (``lost+found``). What gossip
knows stays as well: without it, a node that is started on the folder, for a look, does not disturb the others."""

DAMAGED_KEPT: Final = 2
"""Folders of damaged data. A healthy majority had all that they hold, so they only serve to find out what went wrong,
and a disk that keeps failing must not fill up with them."""

log = logging.getLogger(__name__)


class SetAside(msgspec.Struct, frozen=True, kw_only=True):
    """``at``: ISO 8601. ``keys``: how many the younger cluster had, all written while this node knew of no other.
    Damaged data have ``damage``, which says what, and the ``identity`` that they were of; nobody counts their keys."""

    node: str
    cluster: str
    elder: str
    keys: int | None
    at: str
    identity: str = ""
    damage: str = ""

    @property
    def folder(self) -> str:
        """Within the data directory."""
        return f"{FOLDER}{self.identity or self.cluster}"


def begin(data_dir: Path, plan: SetAside, files: Files = OS_FILES) -> None:
    """Durable on return. Raises ``OSError``."""
    replace_file(files, data_dir / PLAN, msgspec.json.encode(plan))


def finish(data_dir: Path, files: Files = OS_FILES) -> None:
    """Do what was planned, if anything was, before the node opens its log. The caller holds the directory's lock.
    Raises ``StartupError``."""
    if not os.path.exists(data_dir / PLAN):  # False also where this process may not look: the log says why
        return
    path = data_dir / PLAN
    try:
        plan = msgspec.json.decode(path.read_bytes(), type=SetAside)
        folder = data_dir / plan.folder
        folder.mkdir(mode=0o700, exist_ok=True)
        for name in files.names(data_dir):
            if name.startswith(DATA):
                files.rename(data_dir / name, folder / name)
        files.fsync_directory(folder)
        files.fsync_directory(data_dir)
        files.rename(path, folder / RECORD)
        files.fsync_directory(folder)
        files.fsync_directory(data_dir)
    except OSError as error:
        raise StartupError(f"{data_dir}: its data cannot be moved into a folder of their own ({error}).") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StartupError(f"{path} cannot be read: {error}. Nothing was changed.") from None
    if plan.damage:
        log.warning(
            "the damaged data of %s are kept in %s; this node joins under a new identity", plan.identity, folder
        )
        _prune(data_dir, folder, files)
        return
    log.warning(
        "this node belongs to cluster %s; what it stored in one of its own (%s, %d keys), while it did not know that, "
        "is in no other node, and kept in %s. To look into it: %s",
        *(plan.elder, plan.cluster, plan.keys, folder, how_to_look(folder, plan)),
    )


def _prune(data_dir: Path, newest: Path, files: Files) -> None:
    """Delete older damaged data: beyond ``DAMAGED_KEPT``, and all that take the room which a new copy needs."""
    older = [folder for folder, _ in damaged(data_dir) if folder != newest]
    needed_bytes = sum(path.stat().st_size for path in newest.iterdir()) + default_reserve_bytes(data_dir)
    while older and (len(older) >= DAMAGED_KEPT or files.free_bytes(data_dir) < needed_bytes):
        log.warning("deleting %s: damaged data that were set aside before", older[0])
        shutil.rmtree(older.pop(0), ignore_errors=True)
    if files.free_bytes(data_dir) < needed_bytes:
        log.warning("the disk may lack room for a new copy of the data. %s", room_advice(data_dir))


def damaged(data_dir: Path) -> Sequence[tuple[Path, SetAside]]:
    """Those of ``list_all`` that were set aside for damage, oldest first."""
    return sorted((each for each in list_all(data_dir) if each[1].damage), key=lambda each: each[1].at)


def room_advice(data_dir: Path) -> str:
    """For a message about a full disk: a sentence that names the damaged data that were set aside, which may go. Empty
    if there are none. Data that gave way to an older cluster are not named, since no other node has them."""
    folders = ", ".join(str(folder) for folder, _ in damaged(data_dir))
    return folders and f"To make room, move or delete {folders}: damaged data, which the cluster does not need"


def with_room_advice(failure: str, data_dir: Path) -> str:
    """The message ``failure``, and behind it ``room_advice`` if the disk is full."""
    with suppress(OSError):
        if OS_FILES.free_bytes(data_dir) < default_reserve_bytes(data_dir) and (advice := room_advice(data_dir)):
            return f"{failure.rstrip('.')}. {advice}."
    return failure


def was_member(data_dir: Path) -> bool:
    """Whether any data were set aside here for a cluster that this node was to join. The folder alone tells."""
    return any(data_dir.glob(f"{FOLDER}*/"))


def list_all(data_dir: Path) -> Sequence[tuple[Path, SetAside]]:
    """What was ever set aside here and is still there. What cannot be read is left out: it is for people."""
    found = []
    for path in sorted(data_dir.glob(f"{FOLDER}*/{RECORD}")):
        try:
            found.append((path.parent, msgspec.json.decode(path.read_bytes(), type=SetAside)))
        except (OSError, msgspec.DecodeError, UnicodeDecodeError):
            continue
    return found


def how_to_look(folder: Path, plan: SetAside) -> str:
    """The command that serves what lies in ``folder``, to nobody but whoever is told the address that it prints."""
    anywhere = "--rest 127.0.0.1:0 --gossip 127.0.0.1:0 --raft 127.0.0.1:0"
    return f"dkv serve --id {plan.node} --data-dir {folder} {anywhere}"
