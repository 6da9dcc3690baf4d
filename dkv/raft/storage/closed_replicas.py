"""Records on disk which of a node's replicas are closed, because their groups have moved to other nodes.

A closed replica's files are kept, since its group may come back to the node. Until then nothing depends on these files,
so damage to them must not stop the node from voting in other groups. A starting node cannot look the closed replicas up
in the placement table (``dkv.placement.table``), because it learns that table only after it has taken part in Raft.

The marker of a closed replica is the empty file ``closed-<group>``. Invariant: the marker is written only when a
confirmed placement table does not list the node for that group. A lost marker only makes the damage check at startup
stricter. A stale marker only postpones that check until the replica is opened.
"""

import re
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from dkv.raft.contracts import GroupId
from dkv.raft.storage.data_directory import disk_errors
from dkv.runtime.files import Files

CLOSED_PREFIX: Final = "closed-"
_MARKER_NAME: Final = re.compile(rf"{CLOSED_PREFIX}([1-9]\d*)")


class ClosedReplicas:
    """The set of groups that are marked as closed in one data directory. ``add`` and ``discard`` may raise ``DiskFull``
    or ``FatalError``.
    """

    def __init__(self, directory: Path, files: Files) -> None:
        self._directory = directory
        self._files = files
        self._groups = {int(found[1]) for found in map(_MARKER_NAME.fullmatch, files.names(directory)) if found}

    def __contains__(self, group: GroupId) -> bool:
        return group in self._groups

    def add(self, group: GroupId) -> None:
        with disk_errors(path := self._directory / f"{CLOSED_PREFIX}{group}"), closing(self._files.create(path)):
            self._files.fsync_directory(self._directory)
        self._groups.add(group)

    def discard(self, group: GroupId) -> None:
        if group in self._groups:
            with disk_errors(path := self._directory / f"{CLOSED_PREFIX}{group}"):
                with suppress(FileNotFoundError):
                    self._files.unlink(path)
                self._files.fsync_directory(self._directory)
            self._groups.remove(group)
