"""Takes a backup while the cluster runs, for ``GET /v1/backup``.

For each Raft group, a backup has an *excerpt*: a checkpoint and the log entries after it (module ``parts``). This
node's own replica is used if it has one. Each excerpt is captured (*pinned*) after a linearizable read, so it holds
every write that was acknowledged before.

In a sharded cluster, the backup holds a read lock on all keys while it pins the groups. Each group checks in its own
state that the lock is still held. So the backup contains no half-done transaction, and does not depend on clocks.

The first group to be pinned is the *home* group. It stores the clients' locks and access tokens, which the read lock
does not cover. The backup is the cluster's state at the moment when the home group is pinned.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count
from typing import Final

import dkv
from dkv.backup import unshard
from dkv.backup.parts import (
    ASK_ANOTHER,
    LEASE_S,
    BackupId,
    Excerpts,
    FetchExcerpt,
    KeepExcerpts,
    PinExcerpt,
    Pinned,
    ReadyExcerpt,
)
from dkv.errors import DkvError, LeadershipLost, NoLeader, Outcome, SlotMoved, Timeout
from dkv.kv.sharded import entries
from dkv.protocol import backup_format
from dkv.protocol.backup_format import PREPARE_S_MAX, Manifest
from dkv.raft.contracts import GroupId, NodeId
from dkv.sharding.tasks import outcomes, values
from dkv.sharding.wiring import Sharding
from dkv.slots import HOME
from dkv.store.contract import elsewhere

POLL_INTERVAL_S: Final = 0.05
"""The interval at which a backup checks whether a replica has finished writing a checkpoint.

It is also the pause before a failed backup attempt is retried. Writes that the attempt had blocked can proceed in that
pause.
"""
ATTEMPTS_MAX: Final = 10
"""How many times a backup tries to capture a consistent state of all Raft groups.

The groups are not captured at exactly the same instant, so an attempt fails if hash slots finish moving from one group
to another in between. It also fails if a group releases the backup's read lock, because it considers the lock
abandoned.
"""
PIN_TIMEOUT_S: Final = 1.5
"""The timeout for capturing (*pinning*) one Raft group's state for a backup, which takes two round trips.

It is short because writes are blocked meanwhile.
"""
FETCH_TIMEOUTS_S: Final = (1.0, 2.0, 4.0, 8.0)
"""The timeouts of successive attempts to fetch a chunk from another node. They start short so that a lost message is
soon requested again, and grow so that a slow disk still gets enough time.
"""
RENEW_S: Final = LEASE_S / 6


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup of the state at ``index``, ready to be sent.

    The ``chunks`` are read from disk as they are consumed. The caller must call ``close``.
    """

    index: int
    size_bytes: int
    chunks: AsyncIterator[bytes]
    close: Callable[[], None]


class Backups:
    """Takes backups at this node, and serves this node's replicas to the backups of other nodes."""

    def __init__(self, sharding: Sharding, cluster: str) -> None:
        """``cluster`` is the cluster's id."""
        self._cluster = cluster
        self._wall_ms = sharding.wall_ms
        self._routing = sharding.routing
        self._coordinator = sharding.coordinator
        self._tasks = sharding.tasks
        self._rpc = sharding.rpc
        self._clock = sharding.routing.clock
        self._numbers = count()
        Excerpts(self._routing, sharding.host, self._tasks).replace_seed()

    async def begin(self, deadline: float) -> Backup:
        """Capture the state of all Raft groups, and return the backup.

        ``deadline`` does not limit the whole call. If it is 5 s away when the call starts, then each step gets a
        timeout of 5 s. Waiting for a checkpoint to be written may take even longer.
        """
        step_s = deadline - self._clock.now()
        for _ in range(ATTEMPTS_MAX):
            try:
                return await self._attempt(step_s)
            except SlotMoved:
                await asyncio.sleep(POLL_INTERVAL_S)
            except DkvError as error:
                error.outcome = Outcome.NOT_APPLIED
                raise
        text = f"No consistent snapshot of all groups could be taken in {ATTEMPTS_MAX} attempts. {ASK_ANOTHER}"
        raise Timeout(text, outcome=Outcome.NOT_APPLIED)

    async def _attempt(self, step_s: float) -> Backup:
        # Wait for all groups before locking any, so that a group without a leader does not stall writes to the others.
        nodes = {group: await self._ready(group, step_s) for group in sorted(self._routing.table.groups)}
        backup = (self._rpc.life, next(self._numbers))
        keepers = set(nodes.values())
        with ExitStack() as stack:
            stack.callback(lambda: self._tasks.spawn(self._broadcast(keepers, KeepExcerpts(backup, is_needed=False))))
            stack.callback(self._tasks.spawn(self._renew(backup, keepers)).cancel)
            pins = await self._pin_all(backup, nodes, self._clock.now() + step_s)
            manifest = self._describe(pins)
            chunks = backup_format.encode(manifest, self._chunks(backup, nodes, pins))
            return Backup(manifest.revision, backup_format.size_of(manifest), chunks, stack.pop_all().close)

    async def _ready(self, group: GroupId, step_s: float) -> NodeId:
        """Choose the node whose replica of the group goes into the backup, and wait until it is ready."""
        now = self._clock.now
        answer: type[tuple[NodeId, int]] = tuple[NodeId, int]
        give_up = now() + PREPARE_S_MAX
        if group == HOME:
            node, index = await self._rpc.ask(self._routing.me, ReadyExcerpt(group), answer, now() + step_s)
        else:
            node, index = await self._routing.ask(
                ReadyExcerpt(group), answer, now() + step_s, repeats=True, nearby=True
            )
        while index:
            if now() > give_up:
                raise Timeout(f"Group {group} did not write its checkpoint within {PREPARE_S_MAX:g} s. {ASK_ANOTHER}")
            await asyncio.sleep(POLL_INTERVAL_S)
            _, index = await self._rpc.ask(node, ReadyExcerpt(group, index), answer, now() + step_s)
        return node

    async def _pin_all(
        self, backup: BackupId, nodes: Mapping[GroupId, NodeId], deadline: float
    ) -> dict[GroupId, Pinned]:
        """Capture (*pin*) the states of all Raft groups at one moment.

        Raises ``SlotMoved`` unless the captured states together form a consistent state of all keys.
        """

        async def pin(group: GroupId, hold: entries.TxnId | None) -> Pinned:
            with suppress(Timeout):
                request = PinExcerpt(group, backup, hold)
                return await self._rpc.ask(nodes[group], request, Pinned, self._clock.now() + PIN_TIMEOUT_S)
            raise elsewhere()

        if not self._routing.table.version:
            return {HOME: await pin(HOME, None)}
        async with self._coordinator.read_lock(dict.fromkeys(nodes, entries.Part(held_prefix="")), deadline) as hold:
            pins = {HOME: await pin(HOME, hold)}
            pins |= values(await outcomes({group: pin(group, hold) for group in nodes if group != HOME}))
        # Refresh the list of groups: one that was created meanwhile was not locked.
        await self._routing.confirm(deadline)
        holdings = {group: each.ownership for group, each in pins.items()}
        if self._routing.table.groups.keys() != pins.keys() or not unshard.has_each_slot_once(holdings):
            raise elsewhere()
        return pins

    def _describe(self, pins: Mapping[GroupId, Pinned]) -> Manifest:
        return Manifest(
            cluster=self._cluster,
            node=self._routing.directory.me.name,
            version=dkv.__version__,
            created_ms=self._wall_ms(),
            revision=max(each.revision for each in pins.values()),
            keys=sum(each.keys for each in pins.values()),
            feature_level=pins[HOME].feature_level,
            checkpoint_bytes=sum(each.checkpoint_bytes for each in pins.values()),
            log_bytes=sum(each.log_bytes for each in pins.values()),
            term=pins[HOME].term,
            fencing_token=pins[HOME].fencing_token,
            parts=tuple(each.part for each in pins.values()),
        )

    async def _chunks(
        self, backup: BackupId, nodes: Mapping[GroupId, NodeId], pins: Mapping[GroupId, Pinned]
    ) -> AsyncIterator[bytes]:
        for group, pinned in pins.items():
            offset = 0
            size_bytes = pinned.checkpoint_bytes + pinned.log_bytes
            while offset < size_bytes and (
                chunk := await self._fetch(nodes[group], FetchExcerpt(group, backup, offset))
            ):
                offset += len(chunk)
                yield chunk
            assert offset == size_bytes, f"the excerpt of group {group} has {offset} bytes instead of {size_bytes}"

    async def _fetch(self, node: NodeId, request: FetchExcerpt) -> bytes:
        for timeout_s in FETCH_TIMEOUTS_S[:-1]:
            with suppress(Timeout, LeadershipLost, NoLeader):
                return await self._rpc.ask_for_bulk(node, request, bytes, timeout_s)
            await asyncio.sleep(timeout_s / 4)  # Leave time for a broken link to be dialled again.
        return await self._rpc.ask_for_bulk(node, request, bytes, FETCH_TIMEOUTS_S[-1])

    async def _renew(self, backup: BackupId, nodes: Collection[NodeId]) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            await self._broadcast(nodes, KeepExcerpts(backup, is_needed=True))

    async def _broadcast(self, nodes: Collection[NodeId], request: KeepExcerpts) -> None:
        deadline = self._clock.now() + RENEW_S
        await outcomes({node: self._rpc.ask(node, request, type(None), deadline) for node in nodes})
