"""Which node leads next: each trigger of a leadership transfer, against each way in which a follower can be poor.

Each row has a *favourite*: the follower that gets the leadership if all are healthy. The other columns make that node
poor. A resignation has no row, since a free election follows it.
"""

import asyncio
from contextlib import suppress

import pytest

from dkv.directory import name_in
from dkv.errors import DkvError, Unimplemented
from dkv.leadership.followers import ASK_S
from dkv.placement import flapping
from dkv.placement.orders import MoveOrder
from dkv.sharding.reconciler import Report
from dkv.slots import HOME
from tests.sim.shards.members.slow_links import SlowLinksWorld
from tests.sim.shards.members.steps import N1, N2, N3, N4, N5, links_between, world_of
from tests.sim.shards.members.writers import load
from tests.sim.shards.storage import DiskFault

pytestmark = [pytest.mark.plain, pytest.mark.slow]


class Cell:
    """Five nodes, in which a trigger is to move the leadership of ``group`` away from ``leader``."""

    def __init__(self, world, group, favourite, condition):
        self.world = world
        self.group = group
        self.leader = world.leader(group).me
        self.favourite = favourite
        self.poor = {favourite}
        self.peer = next(node for node in (N4, N3, N2) if node not in (self.leader, favourite))
        """The other end of the cut links."""
        self._condition = condition
        self.first_term = max(world.truth.groups[group].leaders)

    async def impair_favourite(self):
        process = self.world.processes[self.favourite]
        if self._condition == "stopping":
            await self.stop(self.favourite)
        elif self._condition == "low disk":
            process.storage.fault = DiskFault.NEARLY_FULL
        elif self._condition == "cut link":
            self.poor.add(self.peer)
            self.world.links.sever(links_between(self.favourite, [self.peer]))
        elif self._condition == "slow":
            process.host.flush_times.recent_s = lambda now: [0.1]
        await asyncio.sleep(9 if self._condition == "cut link" else 3)

    async def stop(self, node):
        await self.world.call(node, lambda at, deadline: at.begin_stop(), 5)

    async def order(self, **move):
        order = MoveOrder(self.group, **move)
        await self.world.call(N1, lambda at, deadline: at.operations.place(order, deadline), 30)

    def result(self):
        leaders = self.world.truth.groups[self.group].leaders
        successors = [node for term, node in sorted(leaders.items()) if term > self.first_term]
        if not successors:
            return STAYS
        return TAKEN if successors[0] in self.poor else OTHER


# ---- the triggers


async def transfer(cell):
    await cell.impair_favourite()
    await cell.world.commands.transfer(None)


async def transfer_by_name(cell):
    await cell.impair_favourite()
    await cell.world.commands.transfer(cell.favourite)


async def shards_transfer(cell):
    await cell.impair_favourite()
    await cell.order(leader=name_in(cell.favourite))


async def sigterm(cell):
    await cell.impair_favourite()
    await cell.stop(cell.leader)


async def leave(cell):
    await cell.impair_favourite()
    await cell.world.commands.leave(cell.leader)


async def low_disk(cell):
    await cell.impair_favourite()
    cell.world.processes[cell.leader].storage.fault = DiskFault.NEARLY_FULL


async def cut_link(cell):
    await cell.impair_favourite()
    cell.world.links.sever(links_between(cell.leader, [cell.peer]))


async def slow_leader(cell):
    await cell.impair_favourite()
    cell.world.processes[cell.leader].host.flush_times.recent_s = lambda now: [0.9]


async def balancing(cell):
    """n1 leads both groups."""
    await cell.world.operator.configure(balance=False)
    await cell.order(leader="n1")
    cell.first_term += 1
    await cell.impair_favourite()
    await cell.world.operator.configure(balance=True)


async def replica_moves(cell):
    """The favourite gets the leader's replica. It turns poor after the order, which would otherwise be refused."""
    host = cell.world.processes[cell.leader].host
    add_voter = host.add_voter

    async def add_voter_and_impair(group, node, deadline):
        await add_voter(group, node, deadline)
        await cell.impair_favourite()

    host.add_voter = add_voter_and_impair
    await cell.world.operator.configure(balance=False)
    await cell.order(source=name_in(cell.leader), target=name_in(cell.favourite))


# ---- the table

TAKEN, OTHER, STAYS = "a poor node or the favourite takes over", "another node takes over", "the leader stays"
CONDITIONS = ("healthy", "stopping", "low disk", "cut link", "slow")
LAYOUTS = {"unsharded": (1, HOME), "group 1": (2, HOME), "group 2": (2, 2)}
"""The number of groups, and the group whose leadership moves."""

TABLE = [
    # trigger, layout, favourite, and the result for each of the CONDITIONS
    (transfer, "unsharded", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (transfer, "group 1", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (transfer_by_name, "unsharded", N5, (TAKEN, TAKEN, TAKEN, TAKEN, TAKEN)),
    (transfer_by_name, "group 1", N5, (TAKEN, TAKEN, TAKEN, TAKEN, TAKEN)),
    (shards_transfer, "group 2", N2, (TAKEN, STAYS, STAYS, TAKEN, TAKEN)),
    (sigterm, "unsharded", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (sigterm, "group 1", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (sigterm, "group 2", N4, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (leave, "unsharded", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (leave, "group 1", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (leave, "group 2", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (low_disk, "unsharded", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (low_disk, "group 1", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (low_disk, "group 2", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (cut_link, "unsharded", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (cut_link, "group 1", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (cut_link, "group 2", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (slow_leader, "unsharded", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (slow_leader, "group 1", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (slow_leader, "group 2", N1, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (balancing, "group 2", N2, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
    (replica_moves, "group 2", N5, (TAKEN, OTHER, OTHER, OTHER, OTHER)),
]


@pytest.mark.parametrize(
    ("trigger", "layout", "favourite", "condition", "expected"),
    [
        pytest.param(trigger, layout, favourite, condition, result, id=f"{trigger.__name__}-{layout}-{condition}")
        for trigger, layout, favourite, results in TABLE
        for condition, result in zip(CONDITIONS, results, strict=True)
    ],
)
def test_the_expected_follower_becomes_leader_for_each_transfer_reason_and_follower_problem(
    trigger, layout, favourite, condition, expected
):
    groups, group = LAYOUTS[layout]
    world = world_of(5, groups, new_world=SlowLinksWorld, replicas=4 if trigger is replica_moves else 5)

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        cell = Cell(world, group, favourite, condition)
        with suppress(DkvError):
            await trigger(cell)
        with suppress(TimeoutError):
            async with asyncio.timeout(12):
                await world.until(lambda: cell.result() != STAYS, 0.1)
        assert cell.result() == expected

    world.run(plot)


# ---- no follower is healthy


async def refuse_as_unknown(request, deadline):
    raise Unimplemented("This node does not know the request.")


def make_poor(world, node, condition):
    process = world.processes[node]
    if condition == "low disk":
        process.storage.fault = DiskFault.NEARLY_FULL
    elif condition == "stopping":
        process.is_stopping = True
    elif condition == "too old to report":
        process.sharding.rpc._handlers["Report"] = (Report, refuse_as_unknown)
    elif condition == "too distant to answer":
        world.links.added_delays_s |= dict.fromkeys(links_between(node, world.voters), 0.17)


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("condition", ["low disk", "stopping", "too old to report", "too distant to answer"])
def test_a_stopping_leader_transfers_leadership_even_if_all_followers_are_impaired(groups, condition):
    world = world_of(3, groups)

    async def plot():
        leader = world.leader(groups)
        for node in world.voters - {leader.me}:
            make_poor(world, node, condition)
        await asyncio.sleep(0.5)
        await world.call(leader.me, lambda at, deadline: at.begin_stop(), 5)
        assert not leader.host.leaders()

    world.run(plot)


@pytest.mark.parametrize("condition", ["low disk", "too old to report", "too distant to answer"])
def test_a_leaving_leader_transfers_leadership_even_if_all_followers_are_impaired(condition):
    world = world_of(3)

    async def plot():
        for node in (N2, N3):
            make_poor(world, node, condition)
        await asyncio.sleep(0.5)
        with suppress(DkvError):
            await world.commands.leave(N1, 5)
        assert world.leader(HOME).me != N1

    world.run(plot)


@pytest.mark.parametrize(("condition", "stays"), [("low disk", True), ("too distant to answer", False)])
def test_a_leader_low_on_disk_space_transfers_leadership_only_to_a_ready_follower(condition, stays):
    world = world_of(3)

    async def plot():
        for node in (N2, N3):
            make_poor(world, node, condition)
        make_poor(world, N1, "low disk")
        await asyncio.sleep(12)
        assert (world.counts["elections"] == 1) == stays

    world.run(plot)


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("condition", ["healthy", "low disk", "lagging"])
def test_a_stopping_leader_picks_a_distant_follower_only_if_the_near_follower_is_impaired(groups, condition):
    world = world_of(3, groups)

    async def plot():
        leader = world.leader(groups).me
        near, distant = sorted(world.voters - {leader})
        make_poor(world, distant, "too distant to answer")
        make_poor(world, near, condition)
        if condition == "lagging":
            world.processes[near].host.deliver = without_raft_messages(world.processes[near].host)
        load(world, 4, 10, group=groups, pause_s=0.02)  # An idle follower replies too seldom.
        await asyncio.sleep(1.2)
        await world.call(leader, lambda at, deadline: at.begin_stop(), 5)
        assert world.leader(groups).me == (near if condition == "healthy" else distant)

    world.run(plot)


def test_a_stopping_leader_prefers_a_follower_with_low_disk_space_to_a_frozen_follower():
    world = world_of(3)

    async def plot():
        make_poor(world, N2, "low disk")
        load(world, 4, 10, pause_s=0.02)
        await asyncio.sleep(1)
        world.processes[N3].loop.is_paused = True
        await asyncio.sleep(0.02)
        await world.call(N1, lambda at, deadline: at.begin_stop(), 5)
        assert world.leader(HOME).me == N2

    world.run(plot)


def without_raft_messages(host):
    """Return a ``deliver`` with which the node answers requests for reports, but its log stands still."""
    deliver = host.deliver
    return lambda sender, group, body: deliver(sender, group, body) if group in host.channels else None


def test_a_stopping_leader_of_several_groups_waits_only_once_for_a_frozen_follower():
    world = world_of(3, 3)

    async def plot():
        await world.operator.configure(balance=False)
        for group in (2, 3):
            await world.operator.move(MoveOrder(group, leader="n1"))
        world.processes[N3].loop.is_paused = True
        began = world.clock.time
        await world.call(N1, lambda at, deadline: at.begin_stop(), 5)
        assert world.clock.time - began < 2 * ASK_S
        assert {world.leader(group).me for group in (HOME, 2, 3)} == {N2}

    world.run(plot)


def test_a_stopping_leader_avoids_the_nodes_whose_link_was_cut_lately():
    world = world_of(4, 2, replicas=5)

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        await world.operator.configure(balance=False)
        await world.operator.move(MoveOrder(2, leader="n2"))
        world.links.sever(links_between(N3, [N4]))
        await asyncio.sleep(9)
        await world.majority.heal(world.present())
        await asyncio.sleep(3)
        assert not world.processes[N4].components.leadership.link_monitor.cut
        await world.call(N2, lambda at, deadline: at.begin_stop(), 5)
        assert world.leader(2).me == N1

    world.run(plot)
