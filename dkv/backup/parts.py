"""Serves this node's replicas as parts of a backup.

A part is an *excerpt*: a replica's newest checkpoint and the log entries after it. The excerpt is *pinned* (its file is
opened and its entries are captured) in one step of the event loop, and fetched afterwards at the pace of the backup's
reader. The node that takes the backup (module ``take``) requests every excerpt by RPC, including its own.

An excerpt holds no value that was purged from the history of kept keys. Its checkpoint is newer than all earlier
purges, and the recent changes that the checkpoint has for watches are blanked. A restore would discard those anyway.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing, suppress
from typing import Final

import msgspec

from dkv.directory import name_in
from dkv.errors import Busy, InternalError, NoSpace
from dkv.kv import blocks, features
from dkv.kv.sharded.entries import Ownership, TxnId
from dkv.protocol.backup_format import CHUNK_BYTES, Part
from dkv.protocol.levels import Level
from dkv.raft.contracts import GENESIS, CheckpointCorrupt, DiskFull, GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.storage.checkpoint import encode_record_head, is_seed
from dkv.raft.storage.excerpt import Excerpt
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import GroupRequest, Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import Tasks
from dkv.store.contract import elsewhere

ROW_BYTES: Final = 20
"""The approximate overhead of one key in a checkpoint, in addition to the bytes of the key and its value."""
SLACK_BYTES: Final = 1024 * 1024
"""A margin in the check whether a backup should first write a new checkpoint, to keep the backup small.

A new checkpoint is written if ``checkpoint size + log size > 2 * state size + SLACK_BYTES``.
"""
LEASE_S: Final = 60.0
"""How long a replica keeps its checkpoint and log entries available for a running backup.

The node that takes the backup keeps renewing this lease. If the lease expires, that node is presumed dead.
"""
PINS_MAX: Final = 256
"""How many captured states (checkpoint and log) a node keeps for running backups: one per backup and Raft group.

Each of them keeps a file open. The limit allows four backups at once, even with the maximum number of groups.
"""

ASK_ANOTHER: Final = "No backup was made; try again, or try another node."

BackupId = tuple[int, int]
"""The id of the process that takes the backup (``Rpc.life``), and the backup's number in that process."""

CLEARING: Final = -1
"""The answer of a replica that cannot begin its checkpoint yet, because it would have the rows of a purge."""

log = logging.getLogger(__name__)


class ReadyExcerpt(GroupRequest, frozen=True):
    """Asks a replica to prepare for a backup, for which it may first have to write a new checkpoint.

    The answer is ``(node, index)``. An index of 0 means that the replica is ready. Any other index is that of the
    checkpoint which is being written, or ``CLEARING``. The caller then polls by repeating the request with that
    ``index``, until the answer is 0.
    """

    index: int = 0


class PinExcerpt(GroupRequest, frozen=True):
    """Asks a replica to keep (*pin*) its current checkpoint and log for a backup. The answer is ``Pinned``.

    In a sharded cluster, a backup holds a read lock on all keys while it pins the Raft groups. ``hold`` is the id of
    that lock, and the replica raises ``SlotMoved`` if the lock has been released. In an unsharded cluster ``hold`` is
    None.
    """

    backup: BackupId
    hold: TxnId | None


class FetchExcerpt(GroupRequest, frozen=True):
    """Asks a replica for the chunk of its backup data that begins at ``offset``.

    Chunks must be fetched in order. Only the most recent chunk may be fetched again.
    """

    backup: BackupId
    offset: int


class KeepExcerpts(Request, frozen=True):
    """Tells a node whether a backup still needs the data that the node keeps for it.

    If ``is_needed`` is true, the node renews the lease on the data. Otherwise it releases the data.
    """

    backup: BackupId
    is_needed: bool


class Pinned(msgspec.Struct, frozen=True):
    """Describes the checkpoint and log entries that a replica keeps for a backup, and the state that they produce."""

    part: Part
    checkpoint_bytes: int
    log_bytes: int
    ownership: Ownership
    revision: int
    term: int
    keys: int
    fencing_token: int
    feature_level: int


class _Pin:
    """The checkpoint and log entries that one replica keeps for a running backup.

    ``lease`` is the timer after which they are released. ``reading`` is the task that reads the chunk at ``offset``.
    """

    def __init__(self, excerpt: Excerpt, chunks: AsyncIterator[bytes], lease: asyncio.TimerHandle) -> None:
        self.excerpt = excerpt
        self.chunks = chunks
        self.lease = lease
        self.offset = -1
        self.reading: asyncio.Task[bytes] | None = None

    async def next_chunk(self) -> bytes:
        return await anext(self.chunks, b"")

    def close(self) -> None:
        self.lease.cancel()
        if self.reading is not None:
            self.reading.cancel()
        self.excerpt.close()


class Excerpts:
    """Serves ``ReadyExcerpt``, ``PinExcerpt``, ``FetchExcerpt`` and ``KeepExcerpts`` for all replicas of this node."""

    def __init__(self, routing: Routing, host: Host, tasks: Tasks) -> None:
        self._routing = routing
        self._host = host
        self._tasks = tasks
        self._name = name_in(routing.me)
        self._pins: dict[tuple[BackupId, GroupId], _Pin] = {}
        routing.rpc.serve(ReadyExcerpt, self._ready)
        routing.rpc.serve(PinExcerpt, self._pin)
        routing.rpc.serve(FetchExcerpt, self._fetch)
        routing.rpc.serve(KeepExcerpts, self._keep)

    def replace_seed(self) -> None:
        """After a restore, ask the node to write an ordinary checkpoint.

        This does something only while the newest checkpoint is still the raw backup that ``dkv restore`` wrote (see
        ``bootstrap``).
        """
        replica = self._routing.home.replica
        if index := replica.status().checkpoint_index:
            with suppress(DiskFull), closing(replica.state.open_checkpoint()) as file:
                if is_seed(file) and self._host.space.fits(replica.machine.size_bytes):
                    replica.state.want_checkpoint(index + 1)

    async def _current(self, group: GroupId, deadline: float) -> LocalGroup:
        """Return this node's replica, once it has applied everything that was acknowledged before this call."""
        local = self._routing.hosted(group)
        await local.store.read((), Level.LINEARIZABLE, deadline=deadline)
        if self._routing.local.get(group) is not local:
            raise elsewhere()
        return local

    async def _ready(self, request: ReadyExcerpt, deadline: float) -> tuple[NodeId, int]:
        local = await self._current(request.group, deadline)
        replica = local.replica
        machine = local.replica.machine
        space = self._host.space
        is_writing = request.index > 0
        index = request.index if is_writing else replica.applied_index
        written = replica.status().checkpoint_index
        # Once the checkpoint is chosen, later purges do not count. Otherwise they could delay a backup for ever.
        is_clearing = not is_writing and machine.purged_count > 0
        has_purged_values = is_clearing or written < min(index, machine.purged_index)
        # Ask for a checkpoint only if it fits on the disk. Otherwise the node would refuse sets because of a backup.
        has_room = (is_writing or space.fits(machine.size_bytes)) and not (replica.state.lacking_bytes or space.full)
        if (excerpt := self._open(local)) is not None:
            excerpt.close()
            state_bytes = machine.size_bytes + ROW_BYTES * machine.count + machine.ids.size_bytes
            is_lean = excerpt.checkpoint_bytes + excerpt.log_bytes <= 2 * state_bytes + SLACK_BYTES
            if has_purged_values and not has_room:  # Such a backup is better than none.
                log.warning("the disk has no room for a checkpoint, so this backup may hold purged values")
            if not has_room or (not has_purged_values and (is_lean or written >= index)):
                return replica.me, 0
        elif not has_room:
            raise NoSpace(f"The disk of {self._name} has no room for another checkpoint. {ASK_ANOTHER}")
        if is_clearing:
            return replica.me, CLEARING
        replica.state.want_checkpoint(index)
        self._host.wake(local.id)
        return replica.me, index

    async def _pin(self, request: PinExcerpt, deadline: float) -> Pinned:
        local = await self._current(request.group, deadline)
        key = (request.backup, request.group)
        machine = local.replica.machine
        index = local.replica.applied_index
        if request.hold not in ((None,) if machine.shard is None else machine.shard.prepared.taken):
            raise elsewhere()
        if len(self._pins) >= PINS_MAX:
            raise Busy(
                f"{self._name} already holds {PINS_MAX} snapshots for backups, which is the limit. {ASK_ANOTHER}"
            )
        if key in self._pins or (excerpt := self._open(local)) is None:
            raise elsewhere()
        self._pins[key] = _Pin(excerpt, self._chunks(local, excerpt, index - excerpt.entry_count), self._lease(key))
        return Pinned(
            Part(local.id, index, excerpt.block_count, excerpt.entry_count, machine.digest()),
            excerpt.checkpoint_bytes,
            excerpt.log_bytes,
            local.ownership,
            revision=index + local.ownership.revision_offset,
            term=local.replica.term,
            keys=machine.count,
            fencing_token=machine.locks.token,
            feature_level=machine.feature_level,
        )

    async def _fetch(self, request: FetchExcerpt, deadline: float) -> bytes:
        pin = self._pins.get((request.backup, request.group))
        if pin is not None and request.offset > pin.offset:
            pin.offset, pin.reading = request.offset, self._tasks.spawn(pin.next_chunk())
        if pin is not None and request.offset == pin.offset and (reading := pin.reading) is not None:
            await asyncio.wait([reading])
            if not reading.cancelled():
                return reading.result()
        raise Busy(f"{self._name} no longer keeps group {request.group} for this backup. {ASK_ANOTHER}")

    async def _keep(self, request: KeepExcerpts, deadline: float) -> None:
        for key in [key for key in self._pins if key[0] == request.backup]:
            if request.is_needed:
                self._pins[key].lease.cancel()
                self._pins[key].lease = self._lease(key)
            else:
                self._pins.pop(key).close()

    def _lease(self, key: tuple[BackupId, GroupId]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(LEASE_S, lambda: self._pins.pop(key).close())

    def _open(self, local: LocalGroup) -> Excerpt | None:
        """Open the checkpoint and log entries that make up the applied state. Return None if a newer checkpoint is
        needed.
        """
        replica = local.replica
        index = replica.status().checkpoint_index
        entries = replica.log.between(index or GENESIS[-1].index, replica.applied_index)
        if entries is None or replica.state.has_bad_checkpoint:
            return None
        try:
            with ExitStack() as stack:
                file = stack.enter_context(closing(replica.state.open_checkpoint())) if index else None
                if file is not None and is_seed(file):
                    return None
                excerpt = Excerpt(file, entries)
                stack.pop_all()
                return excerpt
        except DiskFull:
            raise Busy(f"{self._name} has reached its limit of open files. {ASK_ANOTHER}") from None
        except (CheckpointCorrupt, OSError) as error:
            self._found_damaged(local, index, error)
            return None

    async def _chunks(self, local: LocalGroup, excerpt: Excerpt, checkpoint_index: int) -> AsyncIterator[bytes]:
        """Yield a replica's checkpoint and log entries in chunks.

        The checkpoint's blocks are verified while they are read. Otherwise damaged data would get a valid checksum in
        the backup.
        """
        keeps_history = self._routing.home.replica.machine.feature_level >= features.KEPT_HISTORY
        try:
            while excerpt.has_blocks:
                chunk = await asyncio.to_thread(excerpt.read, CHUNK_BYTES)
                # Checked here, because the thread would have to wait for the GIL after each block.
                ended = excerpt.check(chunk)
                for each in _blanked(ended) if keeps_history else [chunk]:
                    yield each
        except (CheckpointCorrupt, OSError) as error:
            self._found_damaged(local, checkpoint_index, error)
            raise InternalError(f"{self._name} cannot read its own checkpoint; see its log. {ASK_ANOTHER}") from None
        for chunk in excerpt.log(CHUNK_BYTES):
            yield chunk

    def _found_damaged(self, local: LocalGroup, index: int, error: Exception) -> None:
        local.replica.state.rewrite_checkpoint(index, error)
        self._host.wake(local.id)


def _blanked(ended: list[memoryview]) -> list[bytes]:
    """Return the records of these blocks without the recent changes, in chunks."""
    kept = [blocks.without_recent_changes(bytes(block)) for block in ended]
    data = b"".join([encode_record_head(block) + block for block in kept])
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
