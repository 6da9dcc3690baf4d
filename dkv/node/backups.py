"""Makes a backup while the node runs.

A backup is a checkpoint at or behind the index of a linearizable read, so it is one state and holds all that was
acknowledged before it was asked for. It is sent from the checkpoint's file. A slow reader therefore holds nothing but
that file, which stays readable after a newer checkpoint has replaced it.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

import dkv
from dkv import backup_format
from dkv.backup_format import CHUNK_BYTES, PREPARE_S_MAX, Manifest
from dkv.clock import Clock
from dkv.errors import Busy, InternalError, NoSpace, ShuttingDown, Timeout
from dkv.kv.blocks import BadBlocks
from dkv.kv.copies import survey
from dkv.levels import Level
from dkv.node.status import Components
from dkv.raft.contracts import CheckpointCorrupt, CheckpointFile, DiskFull
from dkv.raft.host import Phase
from dkv.store.contract import Backup

LOOK_S: Final = 0.02
"""Between two looks at a checkpoint that is being written."""

_ELSEWHERE: Final = "No backup was made; ask another node."

log = logging.getLogger(__name__)


class Backups:
    """The backups that this node makes."""

    def __init__(self, components: Components, data_dir: Path, clock: Clock) -> None:
        self._components, self._data_dir, self._clock = components, data_dir, clock

    async def begin(self, deadline: float) -> Backup:
        """``deadline`` is for the leader's word. The checkpoint takes as long as the state is large."""
        read = await self._components.router.read([], Level.LINEARIZABLE, deadline=deadline)
        await self._write_checkpoint(read.index)
        try:
            file = self._components.replica.open_checkpoint()
            try:
                manifest = await asyncio.to_thread(self._describe, file, self._components.wall_ms())
            except BaseException:
                file.close()
                raise
        except DiskFull:
            raise Busy(f"This node has as many files open as it may. {_ELSEWHERE}") from None
        except (CheckpointCorrupt, BadBlocks, OSError) as error:
            log.error("no backup was made, because the checkpoint in %s cannot be read: %s", self._data_dir, error)
            raise InternalError(f"This node cannot read its own checkpoint; see its log. {_ELSEWHERE}") from None
        assert manifest.revision >= read.index, f"a backup at {manifest.revision} lacks what came up to {read.index}"
        chunks = (file.read(offset, CHUNK_BYTES) for offset in range(0, file.size_bytes, CHUNK_BYTES))
        size_bytes = backup_format.size_of(manifest)
        return Backup(manifest.revision, size_bytes, backup_format.encode(manifest, chunks), file.close)

    async def _write_checkpoint(self, index: int) -> None:
        host, replica = self._components.host, self._components.replica
        give_up = self._clock.now() + PREPARE_S_MAX
        # A checkpoint that finds no room makes the node refuse sets, and a backup must not be the cause of that.
        fits = host.space.fits(replica.machine.size_bytes)
        while replica.status().checkpoint_index < index:
            if not fits or replica.lacking_bytes or host.space.full:
                raise NoSpace(f"This node's disk has no room for another checkpoint. {_ELSEWHERE}")
            if host.phase is Phase.ENDED:
                raise ShuttingDown(f"This node is stopping. {_ELSEWHERE}")
            if self._clock.now() > give_up:
                raise Timeout(f"This node did not write its state down within {PREPARE_S_MAX:g} s. {_ELSEWHERE}")
            replica.want_checkpoint(index)
            host.wake()
            await asyncio.sleep(LOOK_S)

    def _describe(self, file: CheckpointFile, wall_ms: int) -> Manifest:
        """This reads every block, so what the disk has damaged never gets the backup's own checksum."""
        found = survey(file.blocks())
        return Manifest(
            cluster=file.header.cluster,
            node=self._components.directory.me.name,
            version=dkv.__version__,
            created_ms=wall_ms,
            revision=file.header.last.index,
            keys=found.keys,
            feature_level=found.feature_level,
            checkpoint_bytes=file.size_bytes,
        )
