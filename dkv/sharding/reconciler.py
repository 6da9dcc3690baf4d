"""The reconciler, which makes this node's replicas match the placement table.

It runs at every node of a sharded cluster. It opens and closes replicas, and reports to the balancer. For each group
that this node leads, it runs the ``LeaderDuties``: changing voters, moving slots to other groups, and ending
transactions that their coordinators abandoned. Each duty reads the current state and continues from there, so a new
leader can take over at any point.

Invariant: a replica is closed only when a *confirmed* table does not list this node for its group. A table is confirmed
if it was read linearizably from the home group (group 1), which stores it.

A closed replica's files are kept, because a node that forgot its log could later vote for a candidate that lacks
committed entries. The files are marked as closed, and damage to them is ignored until a confirmed table lists this node
for the group again.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from dkv.cluster.autopilot import refusal_to_remove
from dkv.errors import DkvError, NoSpace
from dkv.kv.sharded.entries import (
    Arrive,
    Branch,
    CopyProgress,
    Drop,
    Finish,
    Forget,
    Freeze,
    Leave,
    MoveStep,
    Phase,
    Record,
    TxnId,
    Verdict,
)
from dkv.kv.sharded.migration import COPY_BYTES_MAX, Migration
from dkv.placement.reports import GroupReport
from dkv.placement.table import Move
from dkv.protocol.levels import Level
from dkv.raft.contracts import DiskFull, GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.raft.storage.closed_replicas import ClosedReplicas
from dkv.runtime.transfer_window import TransferWindow
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import GroupRequest, Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import Bell, Tasks, outcomes, successes
from dkv.sharding.two_phase_commit import INQUIRY_S, Coordinator
from dkv.sharding.writes import Writes
from dkv.slots import HOME
from dkv.store.contract import elsewhere

POLL_INTERVAL_S: Final = 0.25
POLL_AFTER_DUTY_S: Final = 0.02
"""The reconciler polls every ``POLL_INTERVAL_S``, and also ``POLL_AFTER_DUTY_S`` after a duty has finished."""
ORPHANED_S: Final = 1.0
ORPHANED_S_MAX: Final = 5.0
"""A transaction that has kept keys locked for this long is ended, even if its coordinator is still working on it.

This is a request's usual deadline. After the shorter ``ORPHANED_S``, the transaction is already ended unless its
coordinator confirms that it is still working on it. Ending a live transaction by mistake only costs a retry.
"""
STALE_S: Final = 10.0
"""How long a group keeps the record of a finished transaction.

The record is dropped earlier if the transaction's coordinator reports that it has received the results.
"""
SETTLED_MAX: Final = 256
"""The maximum number of abandoned transactions that a group's leader ends in one poll of the reconciler.

The same limit applies to the records of finished transactions that it drops.
"""

log = logging.getLogger(__name__)


class Report(Request, frozen=True):
    """Asks a node for its ``NodeReport``."""


class HandOver(GroupRequest, frozen=True):
    """Asks a group's leader to transfer its leadership to ``target``.

    The leader first waits for its entries in flight, normally for at most an election timeout. If ``drains`` is set, it
    waits until the request's deadline. That is used for a transfer that an operator ordered.

    The name of this class is part of the protocol.
    """

    target: NodeId
    drains: bool = False


class StoredReplicas(Protocol):
    """The Raft groups for which this node has files on disk, and which of these replicas are marked as closed."""

    @property
    def groups(self) -> tuple[GroupId, ...]: ...

    @property
    def closed_replicas(self) -> ClosedReplicas: ...


class Reconciler:
    """Polls the placement table and this node's replicas, and starts a task for each job that is due.

    ``open_group`` recovers a replica from disk, or creates it as the table says, and adds it to the Raft host.
    """

    def __init__(
        self,
        routing: Routing,
        host: Host,
        duties: LeaderDuties,
        load: Load,
        tasks: Tasks,
        open_group: Callable[[GroupId], Awaitable[LocalGroup]],
        stored: StoredReplicas | None,
    ) -> None:
        self._routing = routing
        self._host = host
        self._duties = duties
        self._load = load
        self._tasks = tasks
        self._open_group = open_group
        self._stored = stored
        self._bell = Bell()
        self._running: set[tuple[GroupId, str]] = set()
        self._seen: dict[GroupId, dict[TxnId, float]] = {}
        routing.on_table.append(self._bell.ring)
        routing.rpc.serve(HandOver, self._transfer_leadership)

    async def run(self) -> None:
        while True:
            self._poll(self._routing.clock.now())
            await self._bell.wait(POLL_INTERVAL_S)

    def _poll(self, now: float) -> None:
        routing = self._routing
        self._load.follow(now)
        for group, placement in routing.table.groups.items():
            is_host = routing.me in placement.hosts
            if group != HOME and is_host and group not in routing.local:
                self._begin(group, "replica", partial(self._open, group))
            elif group != HOME and not is_host and self._is_unclosed(group):
                self._begin(group, "replica", partial(self._close, group))
        for local in routing.local.values():
            if local.replica.leadership.can_serve_reads:
                self._lead(local, now)

    def _lead(self, local: LocalGroup, now: float) -> None:
        group = local.id
        table = self._routing.table
        replica = local.replica
        if group != HOME and (set(replica.voters) != set(table.groups[group].replicas) or replica.voter_changes.node):
            self._begin(group, "voters", partial(self._duties.change_voters, local))
        if table.move is not None and table.move.source == group and _ended_epoch(local) < table.move.epoch:
            self._begin(group, "move", partial(self._duties.move, local, table.move))
        shard = replica.machine.shard
        seen = self._seen.get(group, {})
        records = {} if shard is None else shard.prepared.records
        self._seen[group] = seen = {txn: seen.get(txn, now) for txn in records}
        orphans = [txn for txn, each in records.items() if each.part is not None and now - seen[txn] >= ORPHANED_S]
        for txn in orphans[:SETTLED_MAX]:  # A task for each, so that one that waits for a dead group blocks no other.
            free = partial(self._duties.free, local, records[txn], inquires=now - seen[txn] < ORPHANED_S_MAX)
            self._begin(group, f"transaction {txn.number} of {txn.node}", free)
        if stale := [each for txn, each in records.items() if each.part is None and now - seen[txn] >= STALE_S]:
            self._begin(group, "records", partial(self._duties.forget, local, stale[:SETTLED_MAX]))

    def _begin(self, group: GroupId, duty: str, work: Callable[[], Awaitable[None]]) -> None:
        async def carry_out() -> None:
            try:
                await work()
                await asyncio.sleep(POLL_AFTER_DUTY_S)
                self._bell.ring()
            except DkvError as error:
                level = logging.DEBUG if duty.startswith("transaction") else logging.INFO  # There may be hundreds.
                log.log(level, "group %d will retry its %s later: %s", group, duty, error)
            finally:
                self._running.discard((group, duty))

        if (group, duty) not in self._running:
            self._running.add((group, duty))
            self._tasks.spawn(carry_out())

    def _is_unclosed(self, group: GroupId) -> bool:
        """Whether this node's replica of the group is open, or has files that are not marked as closed yet.

        Unmarked files remain if the replica was moved to another node while this node was down.
        """
        stored = self._stored
        has_files = stored is not None and group in stored.groups and group not in stored.closed_replicas
        return has_files or group in self._routing.local

    async def _is_confirmed_host(self, group: GroupId) -> bool:
        routing = self._routing
        await routing.confirm(routing.clock.now() + STEP_S)
        return routing.me in routing.table.groups[group].hosts

    async def _open(self, group: GroupId) -> None:
        is_closed = self._stored is not None and group in self._stored.closed_replicas
        if is_closed and not await self._is_confirmed_host(group):  # A restarting node replays outdated tables.
            return
        self._routing.local[group] = await self._open_group(group)
        log.info("this node opened a replica of group %d", group)

    async def _close(self, group: GroupId) -> None:
        if await self._is_confirmed_host(group):
            return
        if group in self._routing.local:
            self._routing.remove(group).fail_waiting(elsewhere)
            log.info("this node closes its replica of group %d", group)
            await self._host.remove(group, elsewhere())
        if self._stored is not None:
            try:
                self._stored.closed_replicas.add(group)
            except DiskFull as error:
                raise NoSpace(f"Cannot yet record that the replica is closed: {error}.") from None

    async def _transfer_leadership(self, request: HandOver, deadline: float) -> None:
        local = self._routing.led(request.group)
        await self._host.transfer(local.id, request.target, deadline, drains=request.drains)
        if request.drains and local.replica.leader != request.target:
            raise local.store.not_leader()  # An election came first. The sender repeats the request at its winner.

    def group_reports(self) -> dict[GroupId, GroupReport]:
        """Return the reports on the groups that this node leads."""
        led = [local for local in self._routing.local.values() if local.replica.leadership.can_serve_reads]
        return {local.id: self._group_report(local) for local in led}

    def new_replicas(self) -> dict[GroupId, tuple[int, int]]:
        """Return the progress of each replica that is being added to this node, for ``NodeReport``.

        The progress is a pair: the last index of the replica's log, and the bytes of a snapshot that it has received.
        """
        routing = self._routing
        positions = {}
        for group, local in routing.local.items():
            if routing.me in routing.table.groups[group].adding:
                status = local.replica.status()
                positions[group] = (status.last_index, status.snapshot_progress_bytes[0])
        return positions

    def _group_report(self, local: LocalGroup) -> GroupReport:
        replica = local.replica
        status = replica.status()
        return GroupReport(
            leader=replica.me,
            term=replica.term,
            voters=replica.voters,
            is_steady=replica.voter_changes.node is None and (local.id, "voters") not in self._running,
            heirs=tuple(filter(self._routing.rpc.reaches, status.caught_up)),
            version=self._routing.table.version,
            epoch=_ended_epoch(local),
            keys=replica.machine.count,
            stragglers=status.stragglers,
        )


def _ended_epoch(local: LocalGroup) -> int:
    """Return the epoch (number) of the last move of slots that this group has finished."""
    return local.ownership.epoch - (local.ownership.phase is not Phase.DONE)


STEP_S: Final = 5.0
"""The timeout of one step of a leader's task (see ``LeaderDuties``). After a timeout the task starts again."""
CATCH_UP_COPIES_MAX: Final = 200
"""The maximum number of catch-up copies while slots (hash classes of keys) move to another Raft group.

Each copy sends the keys that were written since the previous one. After this many, which take some seconds, writes to
the slots are frozen even if the target group has not caught up.
"""
COPY_BYTES_MIN: Final = 8 * 1024
"""The size of the first batch of keys that a move of slots copies, and the minimum size of later batches.

At 1 Mbit/s, such a batch reaches four followers well within an election timeout.
"""
_CURSOR: Final = CopyProgress | None


class LeaderDuties:
    """The tasks of a group's leader. Each raises ``DkvError`` when a step fails, and is then started again."""

    def __init__(self, routing: Routing, host: Host, writes: Writes, coordinator: Coordinator) -> None:
        self._routing = routing
        self._host = host
        self._writes = writes
        self._coordinator = coordinator
        self.transfer_leadership: Callable[[Replica[Any], Sequence[NodeId], float], Awaitable[None]]
        """A callback that the node installs. It transfers a replica's leadership to one of the given voters."""

    def _deadline(self) -> float:
        return self._routing.clock.now() + STEP_S

    async def change_voters(self, local: LocalGroup) -> None:
        """Make one change of voters towards what the table says. New voters are added before old ones are removed."""
        await self._routing.confirm(self._deadline())
        group = local.id
        replica = self._routing.led(local.id).replica
        wanted = self._routing.table.groups[group].replicas
        voters = replica.voters
        caught_up = local.replica.status().caught_up
        missing = [node for node in wanted if node not in voters]
        spare = [node for node in voters if node not in wanted]
        if (learner := replica.voter_changes.node) is not None:
            if learner not in wanted and learner not in voters:
                await self._host.remove_voter(group, learner, self._deadline())
        elif missing:
            await self._host.add_voter(group, missing[0], self._deadline())
        elif replica.me in spare:
            await self.transfer_leadership(replica, wanted, self._deadline())
        elif spare and refusal_to_remove(spare[0], voters, {replica.me, *caught_up}) is None:
            await self._host.remove_voter(group, spare[0], self._deadline())

    async def free(self, local: LocalGroup, record: Record, *, inquires: bool) -> None:
        """End a transaction that keeps keys locked in this group and may have been abandoned.

        If ``inquires`` is true, first ask the transaction's coordinator, and do nothing if it is still working on the
        transaction.
        """
        if inquires and await self._coordinator.is_still_coordinated(record.txn):
            await asyncio.sleep(INQUIRY_S)
        elif record.part is not None and record.part.is_hold:  # A read lock concerns no other group.
            await self._writes.step(local.id, Finish(record.txn, Verdict(Branch.NONE)), object, self._deadline())
        else:
            await self._coordinator.settle(record.txn, record.groups, self._deadline())

    async def forget(self, local: LocalGroup, records: list[Record]) -> None:
        """Drop this group's records of finished transactions, after making sure that they have finished in all groups.

        A record must not be dropped earlier, because the other groups may need this group's two-phase commit vote.
        """
        ends = await outcomes(
            {each.txn: self._coordinator.settle(each.txn, each.groups, self._deadline()) for each in records}
        )
        if txns := list(successes(ends)):
            await self._writes.step(local.id, Forget(txns), None, self._deadline())

    async def move(self, local: LocalGroup, move: Move) -> None:
        """Move slots (hash classes of keys) to another Raft group. Runs at the leader of the source group.

        Copy the keys until the target group has caught up, freeze writes to the slots, copy the remaining changes, and
        then delete the keys from the source group.
        """
        slots = list(move.slots)
        epoch = move.epoch
        await self._step(move.source, Leave(epoch, slots, move.target))
        cursor = await self._step(move.target, Arrive(epoch, slots, move.source))
        catch_up_copies = 0
        clock = self._routing.clock
        window = TransferWindow(COPY_BYTES_MIN, COPY_BYTES_MAX)
        while cursor is not None:
            if local.replica.machine.revision < cursor.revision:
                await local.store.read((), Level.LINEARIZABLE, deadline=self._deadline())
            if (migration := self._migration(move)) is None:
                return
            machine = local.replica.machine
            copy, is_caught_up = migration.next_copy(cursor, machine.revision, machine.clock_ms, window.size)
            sent_at = clock.now()
            cursor = await self._step(move.target, copy)
            window.record(window.size, clock.now() - sent_at)
            catch_up_copies += copy.since.after is None
            if (is_caught_up or catch_up_copies >= CATCH_UP_COPIES_MAX) and local.ownership.phase is Phase.LEAVING:
                await self._step(move.source, Freeze(epoch, slots))
        after: str | None = ""
        while after is not None and (migration := self._migration(move)) and migration.ownership.phase is Phase.FROZEN:
            keys, after = migration.leaving_keys(after)
            await self._step(move.source, Drop(epoch, keys, after is None))

    def _migration(self, move: Move) -> Migration | None:
        """Return the state of ``move`` in this node's replica of the source group, or None if the move is not in
        progress.
        """
        shard = self._routing.led(move.source).replica.machine.shard
        return (
            shard.migration
            if shard and shard.migration.moving and shard.migration.ownership.epoch == move.epoch
            else None
        )

    async def _step(self, group: GroupId, step: MoveStep) -> CopyProgress | None:
        cursor: CopyProgress | None = await self._writes.step(group, step, _CURSOR, self._deadline())
        return cursor
