"""The balancer, which keeps the placement table up to date. It runs at the leader of *home* (group 1).

The table maps slots (hash classes of keys) to groups, and groups to nodes. The balancer collects the nodes' reports,
asks ``dkv.placement.planner`` for the next table, and writes that table. Invariant: the table is written by
compare-and-set, so a decision never overwrites a newer table than the one it was based on.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from msgspec.structs import replace

from dkv.directory import name_in
from dkv.errors import DkvError, LeadershipLost, MembershipRefused, Outcome, Timeout, UpgradePending
from dkv.kv import features
from dkv.kv.commands import Code, Command, Op
from dkv.kv.sharded import entries
from dkv.placement import orders, planner
from dkv.placement import slots as shares
from dkv.placement import table as tables
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.placement.replicas import Shift
from dkv.placement.reports import ClusterReport, NodeReport, ReportTracker
from dkv.placement.table import Table
from dkv.protocol.progress import Progress, steps
from dkv.raft.contracts import NodeId
from dkv.sharding.reconciler import STEP_S, HandOver, Report
from dkv.sharding.routing import Routing
from dkv.sharding.tasks import Bell, outcomes, successes

POLL_INTERVAL_S = 0.5
BUSY_POLL_INTERVAL_S = 0.05
BUSY_S: Final = 3.0
"""For this long after a change, the balancer polls the nodes more often, as long as the planner has more to do.

It then polls every ``BUSY_POLL_INTERVAL_S`` instead of every ``POLL_INTERVAL_S``.
"""
REPORT_TIMEOUT_S: Final = 0.5
"""How long the nodes have to send their reports."""
LOAD_CHECK_INTERVAL_S: Final = 10.0
"""The interval between two checks for hot slots, the hash classes of keys that get unusually many requests."""
TRANSFER_PAUSE_S: Final = 5.0
"""The pause after a failed transfer of leadership, since each attempt holds up the group's writes."""

Enable = Callable[[Sequence[Command], float], Awaitable[None]]
"""The type of the callback ``enable(commands, deadline)``, which writes commands that need a newer feature level.

It raises the cluster's feature level in the same write, provided that all members support that level.
"""

log = logging.getLogger(__name__)


class Balancer:
    """Balances slots, replicas and leaders across the nodes, and carries out operators' commands.

    Every node calls ``run``, but only the balancer at the leader of the home group (group 1) does anything.
    """

    def __init__(
        self, routing: Routing, enable: Enable, wall_ms: Callable[[], int], failed_after_s: float, *, avoids_cuts: bool
    ) -> None:
        self._avoids_cuts = avoids_cuts
        self._routing = routing
        self._enable = enable
        self._wall_ms = wall_ms
        self._failed_after_s = failed_after_s
        self._clock = routing.clock
        self._home = routing.home
        self._bell = Bell()
        self._editing = asyncio.Lock()
        self._tracker = ReportTracker(failed_after_s)
        self._term = 0
        self._unstable: Collection[NodeId] = ()
        self._busy_until = self._transfer_at = float("-inf")
        self._load_at = self._clock.now() + LOAD_CHECK_INTERVAL_S
        self._slot_orders = 0
        self.announce_choice: Callable[[NodeId], None] = lambda node: None
        """A callback, set by the node, that gets the target node when an operator moves a group's leadership."""

    @property
    def unstable(self) -> Collection[NodeId]:
        """The nodes that had faults recently. The balancer does not make them leaders again for now.

        Empty unless this node leads the home group (group 1).
        """
        replica = self._home.replica
        return self._unstable if replica.is_leader and replica.term == self._term else ()

    def wake(self) -> None:
        self._busy_until = self._clock.now() + BUSY_S
        self._bell.ring()

    async def run(self) -> None:
        while True:
            if self._home.replica.leadership.can_serve_reads:
                try:
                    await self._poll()
                except DkvError as error:
                    log.info("rebalancing postponed: %s", error)
            await asyncio.sleep(BUSY_POLL_INTERVAL_S)
            if not self._home.replica.is_leader:  # ``wake`` is called when this node becomes home's leader.
                await self._bell.wait(BUSY_S)
            elif self._routing.table.settled_for or self._clock.now() > self._busy_until:
                await self._bell.wait(POLL_INTERVAL_S)

    async def reports(self, timeout_s_max: float = REPORT_TIMEOUT_S) -> dict[NodeId, NodeReport]:
        """Ask all members for their reports, and return those that arrive in time."""
        ask = self._routing.rpc.ask
        deadline = self._clock.now() + min(timeout_s_max, REPORT_TIMEOUT_S)
        return successes(
            await outcomes({node: ask(node, Report(), NodeReport, deadline) for node in self._home.replica.voters})
        )

    def _current_tracker(self) -> ReportTracker:
        """Return the ``ReportTracker`` for the current term.

        Raises ``NotLeader`` or ``NoLeader`` unless this node leads the home group (group 1).
        """
        term = self._routing.led(self._home.id).replica.term
        if term != self._term:
            self._tracker = ReportTracker(self._failed_after_s)
            self._term = term
            self._unstable = ()
        return self._tracker

    async def cluster_report(self) -> ClusterReport:
        """Collect the nodes' reports, and update ``unstable``. This node must lead the home group (group 1)."""
        reports = await self.reports()
        report = self._current_tracker().picture(self._home.replica.voters, reports, self._clock.now(), self._wall_ms())
        self._unstable = report.unstable
        return report if self._avoids_cuts else replace(report, cuts=())

    async def _poll(self) -> None:
        report = await self.cluster_report()
        async with self._editing:
            now = self._clock.now()
            if minds_load := now >= self._load_at:
                self._load_at = now + LOAD_CHECK_INTERVAL_S
            plan = planner.plan(
                self._routing.table,
                report,
                minds_load=minds_load,
                moves=not self._slot_orders,
                may_transfer=now >= self._transfer_at,
            )
            await self._write(plan.table, now + STEP_S)
        if plan.transfer is not None:
            await self._try_transfer(plan.transfer, now)

    async def _try_transfer(self, shift: Shift, now: float) -> None:
        """Transfer a group's leadership. If that fails, the next attempt has to wait for ``TRANSFER_PAUSE_S``."""
        self._transfer_at = now + TRANSFER_PAUSE_S
        await self._transfer_leadership(shift, now + STEP_S)
        self._transfer_at = now

    async def _transfer_leadership(self, shift: Shift, deadline: float, *, drains: bool = False) -> None:
        assert shift.target is not None, "a leadership transfer has no target"
        request = HandOver(shift.group, shift.target, drains)
        await self._routing.ask(request, type(None), deadline)

    async def _write(self, table: Table, deadline: float) -> None:
        before = self._routing.table
        if table == before:
            return
        (result,) = await self._home.store.write([self._row(table)], deadline=deadline)
        if result.code is not Code.OK:
            raise LeadershipLost("The shard table was changed concurrently. Try again.", outcome=Outcome.NOT_APPLIED)
        self._routing.follow()
        self.wake()
        for each in table.decisions:
            if each not in before.decisions:
                log.info("placement: %s, because %s", each.decision, each.reason)

    def _row(self, table: Table) -> Command:
        value = tables.encode(replace(table, version=table.version + 1))
        return Command(Op.SET, tables.KEY, value, cas=self._routing.table_revision)

    # ---- orders from operators and from membership changes

    async def configure(self, order: SettingsOrder, deadline: float) -> None:
        """Change the sharding settings. If the cluster is not sharded yet, this turns sharding on."""
        replica = self._routing.led(self._home.id).replica
        await self._routing.confirm(deadline)
        async with self._editing:
            table = self._routing.table if self._routing.table.version else tables.unsharded(replica.voters, replica.me)
            settings = orders.settings_after(table, order)
            if settings == table.settings:
                return
            if settings.groups == tables.PER_NODE and replica.machine.feature_level < features.GROUPS_PER_NODE:
                raise UpgradePending(
                    "--groups per-node needs version 0.7 at every member. Nothing was changed; GET /status lists the "
                    "older members."
                )
            table = replace(table, settings=settings, settled_for=())
            if table.version:
                await self._write(table, deadline)
            else:
                await self._enable([self._row(table), entries.command_of(entries.Begin())], deadline)
                self._routing.follow()

    async def move(self, order: MoveOrder, deadline: float) -> None:
        """Move slots, a replica or a leadership as ordered, and return when that is done."""
        routing = self._routing
        group = order.group
        self._current_tracker()
        await routing.confirm(deadline)
        orders.check(routing.table, order)
        if order.slots:
            with steps() as progress:
                await self._move_slots(sorted(set(order.slots)), group, deadline, progress)
            return
        report = await self.cluster_report()
        async with self._editing:
            shift = orders.shift_of(routing.table, report, order)
            edit = planner.with_transfer if order.leader else planner.with_shift
            await self._write(edit(routing.table, shift, report), deadline)
        if order.leader:
            self.announce_choice(shift.target or "")
            await self._transfer_leadership(shift, deadline, drains=True)
            return
        await self._until(lambda: shift.target not in routing.table.groups[group].adding, "The replica", deadline)
        if (
            shift.target not in routing.table.groups[group].hosts
            or shift.source in routing.table.groups[group].replicas
        ):
            raise MembershipRefused(
                f"The move of the replica to {order.target} was abandoned or undone; run dkv shards to see why."
            )

    async def _move_slots(self, slots: list[int], group: int, deadline: float, progress: Progress) -> None:
        routing = self._routing
        self._slot_orders += 1
        try:
            while True:
                await self._until(lambda: routing.table.move is None, "A slot", deadline)
                if not (slots := [slot for slot in slots if routing.table.slots[slot] != group]):
                    return
                report = await self.cluster_report()
                async with self._editing:
                    if routing.table.move is None and routing.table.slots[slots[0]] != group:
                        move = shares.move_of(routing.table, report, slots, group, orders.BY_HAND)
                        await self._write(planner.with_move(routing.table, move, report), deadline)
                        progress.took_effect("Some of the slots have moved or are moving; retry to finish.")
        finally:
            self._slot_orders -= 1

    async def evacuate(self, node: NodeId, deadline: float) -> None:
        """Move all of the replicas of ``node`` to other nodes, except that of group 1. Return when that is done."""

        def is_empty() -> bool:
            self._current_tracker().drain(node, self._clock.now())
            others = [each for group, each in self._routing.table.groups.items() if group != self._home.id]
            return not self._editing.locked() and all(node not in each.hosts for each in others)

        if self._routing.table.version:
            self.wake()
            advice = "retry within a minute to finish, or the node stays a member"
            await self._until(is_empty, f"A replica of {name_in(node)}", deadline, advice)

    async def _until(
        self, is_done: Callable[[], bool], what: str, deadline: float, advice: str = "retry to finish"
    ) -> None:
        while not is_done():
            if self._clock.now() + BUSY_POLL_INTERVAL_S > deadline:
                raise Timeout(f"{what} is still being moved. dkv shards shows the progress; {advice}.")
            await asyncio.sleep(BUSY_POLL_INTERVAL_S / 2)
