"""The store that serves the HTTP routes once the cluster is sharded, using the Raft groups' own stores.

A request takes one of two paths. On the *short* path, it goes straight to one group's store on this node, without an
asyncio task. The *long* path runs in a task. It handles a request that must be relayed to another node, wait for locked
keys, follow keys that have moved to another group, or access several groups. On both paths the outcome goes to the
request's *ticket*, a callback.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from msgspec.structs import replace

from dkv.errors import DkvError, LeaderHint, LeadershipLost, NoLeader, NoSpace, NotLeader, Outcome, SlotMoved
from dkv.kv import features, transactions
from dkv.kv.batches import check_values, validate_request
from dkv.kv.commands import SYSTEM_PREFIX, Command, Op, Result, Row, text_of
from dkv.kv.properties import UNROUTED
from dkv.kv.sharded import votes
from dkv.kv.sharded.entries import Branch
from dkv.kv.sharded.key_sets import key_set_of
from dkv.kv.versions.notes import Retentions
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.raft.waiters import Waiter, Waiters
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.revocation import Revocation
from dkv.sharding.routing import Routing
from dkv.sharding.scans import ShardedScans, effective
from dkv.sharding.snapshot_reads import Freshness, SnapshotReads
from dkv.sharding.tasks import Tasks, outcomes
from dkv.sharding.two_phase_commit import Coordinator
from dkv.sharding.writes import Writes
from dkv.slots import slot_of
from dkv.store.contract import Inspector, InspectReply, ReadReply, Scan, ScanReply, View
from dkv.store.group import GroupStore
from dkv.store.locks import LockWaiters
from dkv.store.sizes import SizesQuery

SPLIT_SPARE_SHARE: Final = 0.2
"""The fraction of a request's remaining time that is held in reserve when a batch is split among Raft groups.

``begin_split_write`` gives each group a deadline that is earlier by this much. If one group stalls, the client then
still gets the results of the others.
"""

_SEVERAL: Final[GroupId] = 0
_TXN: Final = Op.TXN
_DELETE_PREFIX: Final = Op.DELETE_PREFIX


def _may_retry(error: DkvError) -> bool:
    """Whether a request that the local replica failed with ``error`` may succeed if it is routed again."""
    return isinstance(error, SlotMoved | NotLeader | NoLeader | LeadershipLost) and error.outcome is Outcome.NOT_APPLIED


class _ShortWrite:
    """The callback of a write that was passed straight to this node's replica (the *short* path).

    If the write fails because the key or the leader is elsewhere, it is routed again and retried in a task (the *long*
    path).
    """

    __slots__ = ("_commands", "_deadline", "_store", "_ticket")

    def __init__(self, store: ShardedStore, commands: Sequence[Command], ticket: Ticket, deadline: float) -> None:
        self._store = store
        self._commands = commands
        self._ticket = ticket
        self._deadline = deadline

    def complete(self, value: Any) -> None:
        self._ticket.complete(value)

    def fail(self, error: DkvError) -> None:
        if _may_retry(error):
            self._store.tasks.spawn(self._store.long_write(self._commands, self._deadline), self._ticket)
        else:
            self._ticket.fail(error)


class _ShortRead:
    """The callback of a read that was passed straight to this node's replica (the *short* path).

    If the read fails because the key or the leader is elsewhere, it is routed again and retried in a task (the *long*
    path).
    """

    __slots__ = ("_deadline", "_freshness", "_keys", "_local", "_store", "_ticket")

    def __init__(
        self,
        store: ShardedStore,
        local: LocalGroup,
        keys: Sequence[str],
        freshness: Freshness,
        ticket: Ticket,
        deadline: float,
    ) -> None:
        self._store = store
        self._local = local
        self._keys = keys
        self._freshness = freshness
        self._ticket = ticket
        self._deadline = deadline

    def complete(self, value: ReadReply) -> None:
        for row in value.rows:
            if row is not None and row.expires_ms:
                value = replace(value, rows=self._store.by_home_clock(value.rows, self._local.store.time_ms()))
                break
        self._ticket.complete(value)

    def fail(self, error: DkvError) -> None:
        if _may_retry(error) and not isinstance(error, NoLeader):  # A read has waited for a leader already.
            self._store.tasks.spawn(self._store.long_read(self._keys, self._freshness, self._deadline), self._ticket)
        else:
            self._ticket.fail(error)


class ShardedStore:
    """Implements ``dkv.store.contract.Keys`` over many groups. Locks and dkv's own keys stay in *home* (group 1)."""

    def __init__(
        self,
        routing: Routing,
        writes: Writes,
        coordinator: Coordinator,
        snapshot_reads: SnapshotReads,
        scans: ShardedScans,
        revocation: Revocation,
        load: Load,
        tasks: Tasks,
        waiters: Waiters,
    ) -> None:
        self._routing = routing
        self._writes = writes
        self._coordinator = coordinator
        self._snapshot_reads = snapshot_reads
        self._scans = scans
        self._revocation = revocation
        self._load = load
        self.tasks = tasks
        self._waiters = waiters
        self._home = routing.home
        self._homes_view = self._view = View("", None, 0, 0)

    @property
    def cluster(self) -> str:
        return self._home.store.cluster

    def system(self) -> Mapping[str, Row]:
        return self._home.store.system()

    def retentions(self) -> Retentions:
        return self._home.store.retentions()

    def locks(self) -> LockWaiters:
        return self._home.store.locks()

    def time_ms(self) -> int:
        return self._home.store.time_ms()

    def mark(self, floor: int = 0) -> int:
        tables = [local.replica.machine.ids for local in self._routing.local.values()]
        floor = max(floor, *[table.highest_floor for table in tables])
        return self._home.store.mark_above(floor, max([table.newest_mark for table in tables]))

    def check_leader(self) -> None:
        self._home.store.check_leader()

    def check_leader_for(self, commands: Sequence[Command]) -> None:
        if _is_for_home(commands[0]):
            self.check_leader()
        else:
            slots = _slots_of(commands)
            self._redirect(self._group_of(slots), slots)

    def stored_bytes(self, key: str) -> int:
        local = self._routing.local.get(self._routing.owners[slot_of(key)])
        return 0 if local is None else local.store.stored_bytes(key)

    def page_bytes(self, scan: Scan) -> int:
        return self._scans.page_bytes(scan)

    def leader_of(self, group: GroupId) -> str | None:
        return self._routing.leader_name(group)

    def expects_leader(self) -> bool:
        return self._home.store.expects_leader()

    def view(self) -> View:
        view = self._home.store.view()
        if view is not self._homes_view or self._view.shards != self._routing.table.version:
            self._view = replace(view, shards=self._routing.table.version)
            self._homes_view = view
        return self._view

    # ---- writes

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        results: list[Result] = await self._waiters.outcome(
            lambda ticket: self.begin_write(commands, ticket, deadline=deadline)
        )
        if _is_system_write(commands[0]):
            await self._revocation.spread()
        return results

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        if _is_for_home(commands[0]):
            return self._home.store.begin_write(commands, ticket, deadline=deadline)
        self._check(commands)
        slots = _slots_of(commands)
        group = self._group_of(slots)
        local = self._routing.local.get(group)
        if local is not None and local.replica.is_leader and self._count_if_owned(local, slots):
            return local.store.take_write(commands, _ShortWrite(self, commands, ticket, deadline), deadline)
        self._redirect(group, slots)
        self.tasks.spawn(self.long_write(commands, deadline), ticket)
        return None

    def _check(self, commands: Sequence[Command]) -> None:
        """Raise an error if a write is not allowed according to the state of the home group (group 1).

        This node must not have missed the revocation of an access token, all members must be able to apply the
        commands, and no value may exceed the cluster's limit.
        """
        self._revocation.check()
        home = self._home.replica.machine
        if home.feature_level < features.USUAL:
            features.require(commands, home.feature_level)
        limit = home.value_bytes_max
        if (len(commands) > 1 or 4 * len(commands[0].value) > limit) and validate_request(commands) > limit:
            check_values(commands, limit)

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> GroupStore | None:
        self._check(commands)
        slots = _slots_of(commands)
        local = self._routing.local.get(self._group_of(slots))
        queue = None if local is None else local.store.write_queue(commands, group)
        return queue if local is not None and queue is not None and self._count_if_owned(local, slots) else None

    def begin_split_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        owners = self._routing.owners
        places = dict[GroupId, list[int]]()
        for place, slot in enumerate(_slots_of(commands)):
            places.setdefault(owners[slot], []).append(place)
        if len(places) == 1:
            return self.begin_write(commands, ticket, deadline=deadline)
        self._check(commands)
        self.tasks.spawn(self._split_write(commands, places, deadline), ticket)
        return None

    async def _split_write(
        self, commands: Sequence[Command], places: dict[GroupId, list[int]], deadline: float
    ) -> list[Result | DkvError]:
        deadline -= SPLIT_SPARE_SHARE * (deadline - self._routing.clock.now())
        parts = {
            group: self.long_write([commands[place] for place in each], deadline) for group, each in places.items()
        }
        ends: dict[int, Result | DkvError] = {}
        for group, end in (await outcomes(parts)).items():
            ends.update(
                dict.fromkeys(places[group], end) if isinstance(end, DkvError) else zip(places[group], end, strict=True)
            )
        return [ends[place] for place in range(len(commands))]

    async def long_write(self, commands: Sequence[Command], deadline: float) -> list[Result]:
        slots = _slots_of(commands)
        attempts = count()
        while True:
            attempt = next(attempts)
            group = self._group_of(slots)
            try:
                if group != _SEVERAL:
                    return await self._writes.write(group, commands, deadline)
                return await self._commit(commands, deadline, is_patient=attempt > 0)
            except SlotMoved:
                pass
            await self._routing.catch_up(attempt, deadline)

    async def _commit(self, commands: Sequence[Command], deadline: float, *, is_patient: bool) -> list[Result]:
        first = commands[0]
        parts = votes.divide(commands, self._routing.owners.__getitem__, self._routing.table.owners())
        try:
            verdict, placed = await self._coordinator.commit(parts, deadline, is_patient=is_patient)
        except NoSpace as error:
            # A full group refuses even a repetition, whose first attempt may have run.
            if any(text_of(command.id) for command in commands):
                error.outcome = Outcome.UNKNOWN
            raise
        if first.op not in (_TXN, _DELETE_PREFIX):
            return votes.in_order(placed) if verdict.answer is None else [verdict.answer] * len(commands)
        result = votes.combined_result(verdict, placed, clears=first.op is _DELETE_PREFIX)
        if verdict.branch is Branch.NONE and isinstance(result.value, list):
            keys = [each.key for each in transactions.commands_in(first) if each.op is Op.GET]
            rows = dict(zip(keys, await self._snapshot_reads.read(keys, Freshness(), deadline), strict=True))
            result = transactions.repeated(result, first, rows.get)
        return [result]

    # ---- reads

    async def read(
        self,
        keys: Sequence[str],
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> ReadReply:
        reply: ReadReply = await self._waiters.outcome(
            lambda ticket: self.begin_read(
                keys, level, ticket, deadline=deadline, min_index=min_index, freshness_s=freshness_s
            )
        )
        return reply

    def begin_read(
        self,
        keys: Sequence[str],
        level: Level,
        ticket: Ticket,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> Waiter | None:
        if not keys:
            return self._home.store.begin_read(keys, level, ticket, deadline=deadline)
        self._revocation.check()
        level = effective(level, min_index) if min_index else level
        slots = [slot_of(key) for key in keys]
        freshness = Freshness(level, freshness_s)
        group = self._group_of(slots)
        needs_leader = level is Level.WEAK or level is Level.STRONG
        local = None if group == _SEVERAL else self._routing.serving(group)
        if local is not None and (local.replica.is_leader or not needs_leader) and self._count_if_owned(local, slots):
            short = _ShortRead(self, local, keys, freshness, ticket, deadline)
            with suppress(SlotMoved):
                return local.store.begin_read(keys, level, short, deadline=deadline, freshness_s=freshness_s)
        elif needs_leader:
            self._redirect(group, slots)
        self.tasks.spawn(self.long_read(keys, freshness, deadline), ticket)
        return None

    def read_queue(self, keys: Sequence[str], group: GroupId) -> GroupStore | None:
        self._revocation.check()
        slots = [slot_of(key) for key in keys]
        owner = self._group_of(slots)
        local = None if owner == _SEVERAL or (group and group != owner) else self._routing.serving(owner)
        return local.store if local is not None and self._count_if_owned(local, slots) else None

    async def long_read(self, keys: Sequence[str], freshness: Freshness, deadline: float) -> ReadReply:
        rows = await self._snapshot_reads.read(keys, freshness, deadline)
        return ReadReply(self.by_home_clock(rows, 0), self._home.replica.applied_index, freshness.level)

    def by_home_clock(self, rows: list[Row | None], time_ms: int) -> list[Row | None]:
        """Convert the rows' expiry times to the clock of the home group (group 1), which the HTTP layer uses.

        ``time_ms`` is the current time on the clock that the rows use.
        """
        ahead_ms = self._home.store.time_ms() - time_ms
        return [replace(row, expires_ms=row.expires_ms + ahead_ms) if row and row.expires_ms else row for row in rows]

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        self._revocation.check()
        return await self._scans.sizes(query, deadline=deadline)

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        self._revocation.check()
        return await self._scans.count(scan, deadline=deadline)

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        self._revocation.check()
        return await self._scans.scan(scan, deadline=deadline)

    async def inspect(
        self,
        inspector: Inspector,
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> InspectReply:
        level = effective(level, min_index) if min_index else level
        return await self._home.store.inspect(inspector, level, deadline=deadline, freshness_s=freshness_s)

    # ---- routing

    def _group_of(self, slots: list[int]) -> GroupId:
        owners = self._routing.owners
        group = owners[slots[0]] if slots else _SEVERAL
        for slot in slots:
            if owners[slot] != group:
                return _SEVERAL
        return group

    def _count_if_owned(self, local: LocalGroup, slots: list[int]) -> bool:
        """Return whether the replica ``local`` owns ``slots[0]``. If it does, add a request's ``slots`` to this node's
        load.
        """
        if not local.ownership.owned[slots[0]]:
            return False
        for slot in slots:
            self._load.counts[slot] += 1
        return True

    def _redirect(self, group: GroupId, slots: list[int]) -> None:
        """Raise ``NotLeader`` to redirect the client to the group's leader, unless this node should relay the request.

        A node relays in two cases. The leader of the home group (group 1) always relays, because clients that know
        nothing of sharding expect it to serve all keys. And every node relays while the key's slot is moving between
        groups, because nodes with different placement tables could redirect a client back and forth.
        """
        routing = self._routing
        move = self._routing.table.move
        if group == _SEVERAL or self._home.replica.is_leader or (move is not None and slots[0] in move.slots):
            return
        node = routing.leader(group)
        if (
            node is not None
            and node != routing.me
            and routing.rpc.reaches(node)
            and (hint := routing.directory.hint(node))
        ):
            raise _led_by(group, hint)


def _led_by(group: GroupId, leader: LeaderHint) -> NotLeader:
    """Return the ``NotLeader`` error that redirects a client to the leader of ``group``.

    This is a separate function so that the caller can raise the error without storing it in a local variable. That
    would create a reference cycle through the traceback, which would keep the request's body in memory.
    """
    text = f"This node is not the leader of group {group}; {leader.id} at {leader.rest} is. Nothing was changed."
    redirect = NotLeader(text, leader=leader)
    redirect.group = group
    return redirect


def _is_for_home(command: Command) -> bool:
    """Whether the home group (group 1) serves the command, whatever its key's slot."""
    return command.op in UNROUTED or _is_system_write(command)


def _is_system_write(command: Command) -> bool:
    """Whether the command acts on a system row. A purge does not: it deletes versions, which are in all groups."""
    return command.key.startswith(SYSTEM_PREFIX) and command.op is not _DELETE_PREFIX


def _slots_of(commands: Sequence[Command]) -> list[int]:
    """The slots of a request's keys. The list is empty for the deletion of a prefix, which goes to all groups."""
    if commands[0].op is _TXN or commands[0].op is _DELETE_PREFIX:
        return sorted(map(slot_of, key_set_of(commands).keys))
    return [slot_of(command.key) for command in commands]
