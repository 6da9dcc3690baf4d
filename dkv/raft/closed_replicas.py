"""Remembers across restarts which replicas a node no longer has.

The files of such a replica stay, since its group may come back to the node. Until then nothing depends on them, so
damage to them must not cost the node its other votes. The table of slots cannot tell a start which they are: a node
learns the table only after it has taken part.

The mark is the empty file ``closed-<group>``. Invariant: it is written only when a confirmed table does not name the
node. A mark that is lost makes a start stricter; one that is stale puts the check off until the replica is opened.
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from dkv.raft.contracts import GroupId
from dkv.raft.data_directory import disk_errors
from dkv.runtime.files import Files

MARK: Final = "closed-"
_MARK_NAME: Final = re.compile(rf"{MARK}([1-9]\d*)")


class ClosedReplicas:
    """The marks of one data directory. Changing one raises ``DiskFull`` or ``FatalError``."""

    def __init__(self, directory: Path, files: Files) -> None:
        self._directory, self._files = directory, files
        self._groups = {int(found[1]) for found in map(_MARK_NAME.fullmatch, files.names(directory)) if found}

    def __contains__(self, group: GroupId) -> bool:
        return group in self._groups

    def add(self, group: GroupId) -> None:
        with disk_errors(path := self._directory / f"{MARK}{group}"), closing(self._files.create(path)):
            self._files.fsync_directory(self._directory)
        self._groups.add(group)

    def discard(self, group: GroupId) -> None:
        if group in self._groups:
            with disk_errors(path := self._directory / f"{MARK}{group}"):
                with suppress(FileNotFoundError):
                    self._files.unlink(path)
                self._files.fsync_directory(self._directory)
            self._groups.remove(group)
