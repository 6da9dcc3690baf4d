"""Moves a node's data into a subfolder, so that the node can join a cluster as a new member without losing them.

A node does so when it abandons its own cluster for an older one (``founding``), and when its data are damaged
(``mending``). A subfolder is used because the data directory may be a mount point, which cannot be renamed.

The move is crash-safe. ``begin`` records it in the file ``PLAN``, and from then on every start of the node calls
``finish`` first. So no matter when the node is killed, it never runs with only a part of its old data.
"""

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
from dkv.raft.storage.closed_replicas import CLOSED_PREFIX
from dkv.raft.storage.data_directory import default_reserve_bytes
from dkv.raft.storage.storage import LOG_NAMES
from dkv.runtime.files import OS_FILES, Files, replace_file

PLAN: Final = "set-aside.json"
RECORD: Final = "about.json"
"""The file that describes a subfolder of old data. It is the former ``PLAN`` file, renamed when the move was
finished.
"""

FOLDER: Final = "set-aside-"

DATA: Final = (*LOG_NAMES, *TRACES, VERDICT, CLOSED_PREFIX)
"""The name prefixes of the files that are moved into a subfolder when a node sets its data aside.

All other files stay, because they are independent of the cluster, or are not dkv's (``lost+found``). Gossip's file of
known members stays too. So a node that an operator starts on the subfolder, to inspect the data, does not contact the
other nodes.
"""

DAMAGED_KEPT: Final = 2
"""How many subfolders of damaged data a node keeps after it has rejoined its cluster.

They are only for diagnosis, since a healthy majority of the nodes had all of those data. The limit keeps a disk that
fails repeatedly from filling up.
"""

log = logging.getLogger(__name__)


class SetAside(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a move of a node's old data into a subfolder. It is written before the move, and kept afterwards.

    - ``cluster``: the cluster that the data belong to.
    - ``elder``: the cluster that the node is to join.
    - ``keys``: if the node abandons a cluster of its own, the number of keys in it. All were written while the node
      knew of no other cluster. None for damaged data.
    - ``at``: the time, in ISO 8601.
    - ``identity``, ``damage``: only for damaged data, the node's former identity and what was damaged.
    """

    node: str
    cluster: str
    elder: str
    keys: int | None
    at: str
    identity: str = ""
    damage: str = ""

    @property
    def folder(self) -> str:
        """The name of the folder within the data directory."""
        return f"{FOLDER}{self.identity or self.cluster}"


def begin(data_dir: Path, plan: SetAside, files: Files = OS_FILES) -> None:
    """Record on disk that the node's data are to be moved into a subfolder. ``finish`` does the move.

    The record is durable on return. Raises ``OSError``.
    """
    replace_file(files, data_dir / PLAN, msgspec.json.encode(plan))


def finish(data_dir: Path, files: Files = OS_FILES) -> None:
    """Move the node's data into a subfolder, if ``begin`` has recorded such a move. Raises ``StartupError``.

    Call this with the directory's lock held, before the node opens its log.
    """
    if not os.path.exists(data_dir / PLAN):  # Also taken if permission is lacking; opening the log reports that.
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
        raise StartupError(
            f"{data_dir}: the node's old data cannot be moved aside into a subdirectory ({error})."
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StartupError(f"{path} cannot be read: {error}. Nothing was changed.") from None
    if plan.damage:
        log.warning(
            "the damaged data of %s are kept in %s; this node joins under a new identity", plan.identity, folder
        )
        _prune(data_dir, folder, files)
        return
    log.warning(
        "this node belongs to cluster %s, but had bootstrapped a separate one (%s, %d keys). Those keys exist on no "
        "other node, and are kept in %s. To inspect them: %s",
        *(plan.elder, plan.cluster, plan.keys, folder, how_to_look(folder, plan)),
    )


def _prune(data_dir: Path, newest: Path, files: Files) -> None:
    """Delete old subfolders of damaged data, so that at most ``DAMAGED_KEPT`` remain.

    More are deleted if the disk would otherwise lack the space for the fresh copy of the data that the node fetches
    from the cluster.
    """
    older = [folder for folder, _ in damaged(data_dir) if folder != newest]
    needed_bytes = sum(path.stat().st_size for path in newest.iterdir()) + default_reserve_bytes(data_dir)
    while older and (len(older) >= DAMAGED_KEPT or files.free_bytes(data_dir) < needed_bytes):
        log.warning("deleting %s: damaged data that were set aside before", older[0])
        shutil.rmtree(older.pop(0), ignore_errors=True)
    if files.free_bytes(data_dir) < needed_bytes:
        log.warning("the disk may lack room for a new copy of the data. %s", room_advice(data_dir))


def damaged(data_dir: Path) -> Sequence[tuple[Path, SetAside]]:
    """Return the subfolders in which the node has kept damaged data, each with its description, oldest first."""
    return sorted((each for each in list_all(data_dir) if each[1].damage), key=lambda each: each[1].at)


def room_advice(data_dir: Path) -> str:
    """Return advice for a full disk: which subfolders of old, damaged data may be deleted. Returns "" if there are
    none.

    A subfolder with the data of a cluster that this node has abandoned is never suggested, since no other node has
    those data.
    """
    folders = ", ".join(str(folder) for folder, _ in damaged(data_dir))
    return folders and f"To make room, move or delete {folders}: damaged data, which the cluster does not need"


def with_room_advice(failure: str, data_dir: Path) -> str:
    """Return the error message ``failure``. If the disk is nearly full, append advice on which old data may
    be deleted.
    """
    with suppress(OSError):
        if OS_FILES.free_bytes(data_dir) < default_reserve_bytes(data_dir) and (advice := room_advice(data_dir)):
            return f"{failure.rstrip('.')}. {advice}."
    return failure


def was_member(data_dir: Path) -> bool:
    """Return whether this data directory has a subfolder of data that were set aside earlier.

    If so, the node must join a cluster, and must never create a new one. Any such folder counts, even one without a
    readable record.
    """
    return any(data_dir.glob(f"{FOLDER}*/"))


def list_all(data_dir: Path) -> Sequence[tuple[Path, SetAside]]:
    """Return the folders of data that were set aside, with their records. Unreadable records are skipped."""
    try:
        names = os.listdir(data_dir)
    except OSError:
        return []
    found = []
    for folder in sorted([data_dir / name for name in names if name.startswith(FOLDER)]):
        try:
            found.append((folder, msgspec.json.decode((folder / RECORD).read_bytes(), type=SetAside)))
        except OSError, msgspec.DecodeError, UnicodeDecodeError:
            continue
    return found


def how_to_look(folder: Path, plan: SetAside) -> str:
    """Return a ``dkv serve`` command with which an operator can inspect the old data in ``folder``.

    The command uses free loopback ports, so that no other node finds it.
    """
    anywhere = "--rest 127.0.0.1:0 --gossip 127.0.0.1:0 --raft 127.0.0.1:0"
    return f"dkv serve --id {plan.node} --data-dir {folder} {anywhere}"
