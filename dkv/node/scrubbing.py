"""Scrubbing: a running node slowly rereads its files from the disk, and rewrites the damaged ones.

Without scrubbing, a node reads its log and checkpoints only when it starts. Damage would accumulate unnoticed on all
nodes, and could appear on a majority at once after a power loss. A running node has the files' contents in memory, so
it can rewrite them and does not have to rejoin under a new identity. The checkpoint of a closed replica is skipped,
because nothing depends on it until it is opened and read.
"""

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

from dkv.config import IntegrityOptions
from dkv.errors import StartupError
from dkv.raft.contracts import CheckpointCorrupt, DiskFull, GroupId
from dkv.raft.host import Host
from dkv.raft.storage.recovery import read_through
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import drop_cache
from dkv.sharding.routing import Routing

PORTION_BYTES: Final = 1024 * 1024
"""How many bytes of a checkpoint are read at a time. A pause follows each portion, to limit the rate."""

log = logging.getLogger(__name__)


class Scrubber:
    """Periodically verifies the log, the marker file and the checkpoints of the replicas open in ``routing``."""

    def __init__(
        self,
        storage: Storage,
        cluster: str,
        routing: Routing,
        host: Host,
        options: IntegrityOptions,
    ) -> None:
        self._storage = storage
        self._cluster = cluster
        self._routing = routing
        self._local = routing.local
        self._host = host
        self._options = options
        self.scrubs = 0
        """The number of completed passes over all files."""

    @property
    def repairs(self) -> int:
        """The number of files that this process has found damaged and rewritten."""
        return self._storage.repairs + self._routing.repairs

    async def run(self) -> None:
        """Scrub every ``scrub_interval_s``. Raises ``ForeignFiles``.

        The loop begins with a pause, because the node has just read all files at its start.
        """
        while True:
            await asyncio.sleep(self._options.scrub_interval_s)
            try:
                await self._scrub()
            except (DiskFull, StartupError, OSError) as error:
                log.warning("scrub skipped: %s", error)

    async def _scrub(self) -> None:
        for file in await asyncio.to_thread(self._storage.written):
            await asyncio.to_thread(self._storage.scrub, file)
            self._host.wake()
            await self._pause(file.size_bytes)
        await asyncio.to_thread(self._storage.scrub_marker)
        for group in self._storage.groups:
            if group in self._local:
                await self._scrub_checkpoint(group)
        self.scrubs += 1

    async def _scrub_checkpoint(self, group: GroupId) -> None:
        checkpoints = self._storage.checkpoints(self._cluster, group, only_reads=True)
        replica = self._local[group].replica
        if not (index := replica.status().checkpoint_index):
            return
        await asyncio.to_thread(drop_cache, checkpoints.path(index))
        try:
            await self._read(read_through(checkpoints, index))
        except CheckpointCorrupt as error:
            await self._host.between_turns()
            replica.state.rewrite_checkpoint(index, error)
            self._host.wake(group)

    async def _read(self, sizes: Iterator[int]) -> None:
        while size_bytes := await asyncio.to_thread(_portion, sizes):
            await self._pause(size_bytes)

    async def _pause(self, size_bytes: int) -> None:
        await asyncio.sleep(size_bytes / self._options.scrub_bytes_per_s)


def _portion(sizes: Iterator[int]) -> int:
    """Read about ``PORTION_BYTES`` more of a file, and return the number of bytes read, or 0 at its end.

    ``sizes`` is an iterator that reads one piece of the file in each step, and yields that piece's size.
    """
    total_bytes = 0
    for size_bytes in sizes:
        total_bytes += size_bytes
        if total_bytes >= PORTION_BYTES:
            break
    return total_bytes
