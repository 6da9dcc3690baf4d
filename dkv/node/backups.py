"""Makes a backup while the node runs.

A backup is the applied state at or behind the index of a linearizable read, so it is one state and holds all that was
acknowledged before it was asked for. It is sent as the checkpoint and the log that the node has anyway.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import dkv
from dkv import backup_format
from dkv.backup_format import CHUNK_BYTES, PREPARE_S_MAX, Manifest, Part
from dkv.clock import Clock
from dkv.errors import Busy, InternalError, NoSpace, ShuttingDown, Timeout
from dkv.levels import Level
from dkv.node.status import Components
from dkv.raft.checkpoint import is_seed
from dkv.raft.contracts import GENESIS, CheckpointCorrupt, DiskFull
from dkv.raft.excerpt import Excerpt
from dkv.raft.host import Phase
from dkv.store.contract import Backup

LOOK_S: Final = 0.02
"""Between two looks at a checkpoint that is being written."""

ROW_BYTES: Final = 20
ID_BYTES: Final = 60
"""About what a checkpoint takes for a row beside its key and value, and for an answered id."""

SLACK_BYTES: Final = 1024 * 1024
"""A backup may have twice the size of the state and so much more. Beyond that a checkpoint is written first."""

_ELSEWHERE: Final = "No backup was made; ask another node."

log = logging.getLogger(__name__)


class Backups:
    """The backups that this node makes."""

    def __init__(self, components: Components, data_dir: Path, clock: Clock) -> None:
        self._components, self._data_dir, self._clock = components, data_dir, clock
        self._damaged_index = -1

    async def begin(self, deadline: float) -> Backup:
        """``deadline`` is for the leader's word. A checkpoint, if needed, takes as long as the state is large."""
        read = await self._components.router.read([], Level.LINEARIZABLE, deadline=deadline)
        await self._prepare()
        replica = self._components.replica
        machine, index, excerpt = replica.machine, replica.applied_index, self._open()
        if excerpt is None:
            raise Busy(f"This node is just replacing its state. {_ELSEWHERE}")
        assert index >= read.index, f"a backup at {index} lacks what came up to {read.index}"
        manifest = Manifest(
            cluster=self._components.cluster,
            node=self._components.directory.me.name,
            version=dkv.__version__,
            created_ms=self._components.wall_ms(),
            revision=index,
            keys=machine.count,
            feature_level=machine.feature_level,
            checkpoint_bytes=excerpt.checkpoint_bytes,
            log_bytes=excerpt.log_bytes,
            term=replica.term,
            fencing_token=machine.locks.token,
            parts=(Part(replica.group, index, excerpt.block_count, excerpt.entry_count, machine.digest()),),
        )
        chunks = backup_format.encode(manifest, self._chunks(excerpt, index - excerpt.entry_count))
        return Backup(index, backup_format.size_of(manifest), chunks, excerpt.close)

    async def _prepare(self) -> None:
        replica, excerpt = self._components.replica, self._open()
        if excerpt is not None:
            excerpt.close()
            machine = replica.machine
            state_bytes = machine.size_bytes + ROW_BYTES * machine.count + ID_BYTES * machine.ids_count
            if excerpt.checkpoint_bytes + excerpt.log_bytes <= 2 * state_bytes + SLACK_BYTES:
                return
        if not await self._write_checkpoint(replica.applied_index) and excerpt is None:
            raise NoSpace(f"This node's disk has no room for another checkpoint. {_ELSEWHERE}")
        if replica.status().checkpoint_index == self._damaged_index:
            raise InternalError(f"This node cannot read its own checkpoint; see its log. {_ELSEWHERE}")

    def _open(self) -> Excerpt | None:
        """The state as it is applied now, or None if that takes a newer checkpoint."""
        replica = self._components.replica
        index = replica.status().checkpoint_index
        entries = replica.applied_since(index or GENESIS[-1].index)
        if entries is None or index == self._damaged_index:
            return None
        try:
            with ExitStack() as stack:
                file = stack.enter_context(closing(replica.open_checkpoint())) if index else None
                if file is not None and is_seed(file):
                    return None
                excerpt = Excerpt(file, entries)
                stack.pop_all()
                return excerpt
        except DiskFull:
            raise Busy(f"This node has as many files open as it may. {_ELSEWHERE}") from None
        except (CheckpointCorrupt, OSError) as error:
            self._found_damaged(index, error)
            return None

    async def _write_checkpoint(self, index: int) -> bool:
        """Whether there was room for it."""
        host, replica = self._components.host, self._components.replica
        give_up = self._clock.now() + PREPARE_S_MAX
        # A checkpoint that finds no room makes the node refuse sets, and a backup must not be the cause of that.
        fits = host.space.fits(replica.machine.size_bytes)
        while replica.status().checkpoint_index < index:
            if not fits or replica.lacking_bytes or host.space.full:
                return False
            if host.phase is Phase.ENDED:
                raise ShuttingDown(f"This node is stopping. {_ELSEWHERE}")
            if self._clock.now() > give_up:
                raise Timeout(f"This node did not write its state down within {PREPARE_S_MAX:g} s. {_ELSEWHERE}")
            replica.want_checkpoint(index)
            host.wake()
            await asyncio.sleep(LOOK_S)
        return True

    async def _chunks(self, excerpt: Excerpt, checkpoint_index: int) -> AsyncIterator[bytes]:
        """What the disk has damaged never gets the backup's own checksum."""
        try:
            while excerpt.has_blocks:
                chunk = await asyncio.to_thread(excerpt.read, CHUNK_BYTES)
                excerpt.check(chunk)  # In the thread it would wait for the interpreter's lock after each block.
                yield chunk
        except (CheckpointCorrupt, OSError) as error:
            self._found_damaged(checkpoint_index, error)
            raise InternalError(f"This node cannot read its own checkpoint. {_ELSEWHERE}") from None
        for chunk in excerpt.log(CHUNK_BYTES):
            yield chunk
            await asyncio.sleep(0)

    def _found_damaged(self, index: int, error: Exception) -> None:
        log.error(
            "the checkpoint in %s cannot be read, and is replaced after the next write: %s", self._data_dir, error
        )
        self._damaged_index = index
        self._components.replica.want_checkpoint(index + 1)
