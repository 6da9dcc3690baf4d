"""What must come true by itself once the storm is over."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import product
from typing import TYPE_CHECKING

from dkv.raft.contracts import GroupId
from dkv.slots import HOME
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World


def wrongs(world: World) -> Iterator[Broken]:
    """Only the first one counts, since later checks rely on the earlier ones."""
    truth, table, nodes = world.truth, world.truth.table, sorted(set(world.disks) - world.buried)
    if txns := truth.unfinished():
        yield Broken(Rule.ATOMIC, f"{txns} hold keys for ever")
    if table.move or set(table.settled_for) != truth.groups[HOME].voters or len(table.groups) != table.settings.groups:
        yield Broken(Rule.EVEN, f"the table does not settle: {table.groups}, {table.move}, {table.decisions[-2:]}")
    if due := [version for version in truth.model.state.values() if version.ends_at]:
        yield Broken(Rule.ONCE, f"{due} never expire")
    for group in table.groups:
        yield from _of_group(world, group, nodes)
    yield from (Broken(Rule.FRESH, missed) for watch in world.watches if (missed := watch.missed()))
    others = [placement.replicas for group, placement in table.groups.items() if group != HOME]
    if not _is_even(table.slots, table.groups):
        yield Broken(Rule.EVEN, f"the groups have {[table.slots.count(group) for group in table.groups]} slots")
    if not _is_even([node for replicas in others for node in replicas], nodes):
        yield Broken(Rule.EVEN, f"the replicas are at {others}")
    leaders = [placement.leader for placement in table.groups.values()]
    # With few replicas there may be no even choice, because home's leader stays where it is.
    if not _is_even(leaders, nodes) and any(_is_even(each, nodes) for each in product(leaders[:1], *others)):
        yield Broken(Rule.EVEN, f"the leaders are {leaders}, with replicas at {others}")


def _of_group(world: World, group: GroupId, nodes: list[str]) -> Iterator[Broken]:
    truth, table = world.truth, world.truth.table
    known, placement, leader = truth.groups[group], table.groups[group], world.leader(group)
    replicas = world.replicas(group)
    wanted = len(nodes) if group == HOME else min(len(nodes), table.settings.replicas)
    hosts = set(placement.hosts) - (world.buried if group == HOME else set())
    if known.voters != set(placement.hosts) or hosts != set(replicas) or len(replicas) != wanted:
        yield Broken(Rule.EVEN, f"group {group}: {placement}, voters {sorted(known.voters)}, open at {list(replicas)}")
    if leader is None or leader.me != placement.leader:
        yield Broken(Rule.EVEN, f"group {group} is not led by {placement.leader}")
    machine = replicas[leader.me].machine
    if machine.shard and machine.shard.prepared.records:
        yield Broken(Rule.ATOMIC, f"group {group} never forgets {machine.shard.prepared.records}")
    if known.owned != bytes(owner == group for owner in table.slots):
        yield Broken(Rule.EVEN, f"group {group} owns other slots than the table says")
    if machine.count != sum(key in truth.model.state for key in known.keys):
        yield Broken(Rule.EVEN, f"group {group} keeps rows that are not its own")
    if {replica.machine.digest() for replica in replicas.values()} != {machine.recompute_digest()}:
        yield Broken(Rule.DURABLE, f"the replicas of group {group} never agree")


def _is_even(things: Sequence[object], places: Collection[object]) -> bool:
    counts = [things.count(place) for place in places]
    return max(counts) - min(counts) <= 1
