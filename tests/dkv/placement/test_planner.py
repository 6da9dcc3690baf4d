"""The placement, in a cluster that does at once whatever the table says."""

import random
import zlib
from collections import Counter
from itertools import combinations

import pytest
from msgspec.structs import replace

from dkv.errors import BadRequest, MembershipRefused
from dkv.node.group_flags import order_of
from dkv.placement import orders, planner, slots
from dkv.placement import table as tables
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.placement.reports import DRAIN_S, ClusterReport, GroupReport, NodeReport, ReportTracker
from dkv.placement.table import AUTO, PER_NODE, Settings
from dkv.slots import HOME, SLOTS, slot_of
from tests.tiers import scaled


class Cluster:
    def __init__(self, nodes, groups=6, replicas=3, zones=0):
        self.members, self.zones = [f"n{number}" for number in range(1, nodes + 1)], zones
        self.table = replace(tables.unsharded(self.members, "n1"), settings=Settings(groups, replicas), version=1)
        self.leaders, self.failed, self.silent, self.leaving = {}, [], [], []
        self.load, self.keys, self.slow = [0.0] * SLOTS, 0, []
        self.cuts, self.unstable = [], []
        self.settle()

    def picture(self, **instead):
        table, away, reports = self.table, self.failed + self.silent, {}
        for group, each in table.groups.items():
            voters = tuple(self.members) if group == HOME else each.replicas
            alive = [node for node in voters if node not in away]
            leader = self.leaders[group] = self.leaders[group] if self.leaders.get(group) in alive else alive[0]
            heirs, epoch = tuple(node for node in alive if node != leader), table.move.epoch if table.move else 0
            reports[group] = replace(
                GroupReport(leader, 1, voters, True, heirs, table.version, epoch, self.keys), **instead
            )
        return ClusterReport(
            members=self.members,
            able=[node for node in self.members if node not in away + self.leaving],
            groups=reports,
            failed=self.failed,
            leaving=self.leaving,
            slow=self.slow,
            cuts=[frozenset(link) for link in self.cuts],
            unstable=self.unstable,
            zones={node: f"z{int(node[1:]) % self.zones}" for node in self.members if self.zones},
            load=self.load,
        )

    def settle(self, **flags):
        """→ the decisions on the way."""
        made = []
        for _ in range(1000):
            before = replace(self.table, decisions=())
            table, transfer = planner.plan(before, self.picture(), **flags)
            if table == before:
                return made
            made += [each.decision for each in table.decisions]
            self.table = replace(table, version=table.version + 1)
            if transfer:
                self.leaders[transfer.group] = transfer.target
        raise AssertionError(f"it never comes to rest: {made[-6:]}")

    def replicas(self):
        return Counter(node for group, each in self.table.groups.items() if group != HOME for node in each.replicas)

    def assert_even(self):
        nodes = self.picture().able
        assert self.table.settled_for == tuple(self.members)
        assert spread(Counter(self.table.slots), self.table.groups) <= 1
        assert spread(self.replicas(), nodes) <= 1
        assert spread(Counter(self.leaders.values()), nodes) <= 1

    def rates(self):
        led = Counter()
        for rate, group in zip(self.load, self.table.slots, strict=True):
            led[self.leaders[group]] += rate
        return led.values()


def spread(counts, among):
    return max(counts[each] for each in among) - min(counts[each] for each in among)


@pytest.mark.parametrize(
    ("key", "hashed"),
    [("{a}x", "a"), ("x{a}{b}", "a"), ("{{a}}", "{a"), ("{}{a}", "{}{a}"), ("}a{", "}a{"), ("ü{ß}", "ß")],
)
def test_the_slot_of_a_key_with_a_hash_tag_depends_only_on_the_tag(key, hashed):
    assert slot_of(key) == zlib.crc32(hashed.encode()) % 256


def test_a_slow_node_is_given_no_leadership_until_it_has_recovered():
    cluster = Cluster(5, groups=PER_NODE)
    cluster.slow = ["n3"]
    for group, leader in cluster.leaders.items():
        if leader == "n3":
            cluster.leaders[group] = cluster.picture().groups[group].heirs[0]
    cluster.settle()
    assert "n3" not in cluster.leaders.values()
    assert cluster.table.settled_for
    cluster.slow = []
    cluster.settle()
    assert "n3" in cluster.leaders.values()


def test_leadership_moves_away_from_nodes_with_a_broken_link_until_the_link_is_stable():
    cluster = Cluster(3, groups=PER_NODE)
    cluster.cuts = [("n1", "n2")]
    assert cluster.settle()[0] == "move the leadership of group 1 from n1 to n3"
    assert set(cluster.leaders.values()) == {"n3"}
    cluster.cuts, cluster.unstable = [], ["n1", "n2"]
    assert cluster.settle() == []
    assert cluster.table.settled_for
    cluster.unstable = []
    cluster.settle()
    assert len(set(cluster.leaders.values())) == 3


def test_a_broken_link_causes_no_leader_change_when_balancing_is_off():
    cluster = Cluster(3, groups=PER_NODE)
    cluster.table = replace(cluster.table, settings=replace(cluster.table.settings, balance=False))
    cluster.cuts = [("n1", "n2")]
    assert cluster.settle() == []


def test_a_slow_node_leads_if_every_other_node_has_a_cut_link():
    cluster = Cluster(3, groups=PER_NODE)
    cluster.cuts, cluster.slow = [("n1", "n2")], ["n3"]
    cluster.settle()
    assert set(cluster.leaders.values()) == {"n3"}


def test_with_two_broken_links_each_group_is_led_by_the_replica_with_the_fewest_broken_links():
    for cuts in combinations(combinations(Cluster(5).members, 2), 2):
        cluster = Cluster(5)
        cluster.cuts = cuts
        cluster.settle()
        cut_count = cluster.picture().cut_count
        for group, leader in cluster.leaders.items():
            assert cut_count(leader) == min(map(cut_count, cluster.table.groups[group].replicas))


def test_the_slot_of_a_known_key_matches_the_crc32_reference_value():
    assert slot_of("123456789") == 0x26  # The check value of CRC-32 is 0xCBF43926.


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_placement_stays_balanced_as_random_nodes_join_and_leave(seed):
    rng = random.Random(seed)
    cluster = Cluster(rng.randint(1, 8), rng.choice([AUTO, 2, 6, 9]), rng.choice([3, 5]))
    for number in range(20, 26):
        cluster.assert_even()
        if len(cluster.members) > 3 and rng.random() < 0.5:
            node = rng.choice(cluster.members)
            cluster.leaving = [node]
            cluster.settle()
            assert not cluster.replicas()[node]
            cluster.members.remove(node)
        else:
            cluster.members.append(f"n{number}")
        cluster.settle()
        wanted = min(cluster.table.settings.replicas, len(cluster.members))
        assert {len(each.replicas) for group, each in cluster.table.groups.items() if group != HOME} == {wanted}
    assert tables.decode(tables.encode(cluster.table)) == cluster.table


@pytest.mark.parametrize(("replicas", "share"), [(3, 2), (5, 4)])
def test_adding_a_sixth_node_moves_replicas_and_leadership_only_to_that_node(replicas, share):
    cluster = Cluster(5, replicas=replicas)
    cluster.members.append("n6")
    moved = cluster.settle()
    assert len(moved) == share + 1, "its replicas, and one leadership"
    assert all(each.endswith(" to n6") for each in moved)


def test_adding_groups_moves_slots_only_to_the_new_groups():
    cluster = Cluster(6, AUTO)
    before = cluster.table.slots
    cluster.members.append("n7")
    cluster.settle()
    assert len(cluster.table.groups) == 12
    assert all(old == new or new > 6 for old, new in zip(before, cluster.table.slots, strict=True))


def test_replicas_are_moved_off_a_failed_node_but_not_off_a_briefly_unresponsive_node():
    cluster, full = Cluster(5), Cluster(5, replicas=5)
    cluster.silent = full.failed = ["n3"]
    cluster.settle(), full.settle()
    assert (cluster.replicas()["n3"], cluster.table.settled_for, full.replicas()["n3"]) == (3, (), 5)
    cluster.silent, cluster.failed = [], ["n3"]
    cluster.settle()
    assert not cluster.replicas()["n3"]
    cluster.assert_even()


@pytest.mark.parametrize("nodes", range(3, 10))
def test_the_replicas_of_a_group_are_placed_in_different_zones(nodes):
    cluster = Cluster(nodes)
    cluster.zones = 3
    cluster.settle()
    for group in range(2, 7):
        assert len({*map(cluster.picture().zone, cluster.table.groups[group].replicas)}) == 3


def begin_a_move(cluster):
    old = cluster.table.groups[2].replicas
    new = next(node for node in cluster.members if node not in old)
    shift = orders.shift_of(cluster.table, cluster.picture(), MoveOrder(2, source=old[0], target=new))
    table = planner.with_shift(cluster.table, shift, cluster.picture())
    cluster.table = replace(table, version=table.version + 1)
    return old, new


def test_a_node_stays_in_the_placement_table_until_its_removal_as_voter_is_confirmed():
    cluster = Cluster(5)
    old, new = begin_a_move(cluster)
    for doubt in ({"is_steady": False}, {"version": 1}, {"voters": (*old, new)}):
        assert old[0] in planner.plan(cluster.table, cluster.picture(**doubt)).table.groups[2].hosts
    cluster.settle()
    assert cluster.table.groups[2].hosts == (*old[1:], new), "others are moved to even it out"
    cluster.assert_even()


def test_a_replica_move_is_reverted_when_the_target_node_fails():
    cluster = Cluster(5)
    old, new = begin_a_move(cluster)
    cluster.failed = [new]
    after = planner.plan(cluster.table, cluster.picture(voters=old)).table.groups[2]
    assert (after.replicas, after.adding, after.removing) == (old, (), (new,))


def test_rebalancing_does_not_move_back_a_manually_moved_slot():
    cluster = Cluster(5)
    cluster.table = replace(cluster.table, move=slots.move_of(cluster.table, cluster.picture(), [0], 2, ""))
    cluster.settle()
    assert cluster.table.slots[0] == 2
    cluster.assert_even()


def test_the_number_of_slots_in_one_move_is_limited_by_their_key_count():
    cluster = Cluster(5)
    cluster.keys = 43 * slots.MOVE_KEYS_MAX // 4
    assert len(slots.move_of(cluster.table, cluster.picture(), cluster.table.slots_of(1), 2, "").slots) == 4


@pytest.mark.parametrize("seed", range(scaled(20)))
def test_hot_slots_are_spread_over_the_groups_and_then_stop_moving(seed):
    cluster, rng = Cluster(5), random.Random(seed)
    for rank in range(1, 2000):
        cluster.load[rng.randrange(SLOTS)] += 1000 / rank
    before = max(cluster.rates())
    cluster.settle(minds_load=True)
    cluster.assert_even()
    least = max(cluster.load) + sum(sorted(cluster.load)[: SLOTS // 6])  # No slot is divided, and trades are greedy.
    assert max(cluster.rates()) <= min(before, 1.35 * max(least, sum(cluster.load) / 5))


@pytest.mark.parametrize("rate", [250, 2500])
def test_random_fluctuations_of_a_uniform_load_move_no_slots(rate):
    cluster, rng = Cluster(5), random.Random(rate)
    for _ in range(20):
        counts = Counter(rng.choices(range(SLOTS), k=4 * rate))
        cluster.load = [counts[slot] / 4 for slot in range(SLOTS)]
        assert cluster.settle(minds_load=True) == []


def test_a_single_hot_slot_is_not_moved_between_groups():
    cluster = Cluster(5)
    cluster.load[7] = 10_000
    assert cluster.settle(minds_load=True) == []


def test_with_balancing_off_nothing_is_moved_to_a_new_node():
    cluster = Cluster(5)
    cluster.table = replace(cluster.table, settings=Settings(6, 3, balance=False))
    cluster.members.append("n6")
    assert cluster.settle() == []


def test_the_report_tracker_distinguishes_silent_failed_and_draining_nodes():
    roll, well, members = ReportTracker(30), NodeReport("", True, {}, {}), ["a", "b", "c"]
    roll.drain("c", 0)
    roll.picture(members, dict.fromkeys(members, well), 0, 0)
    seen = [roll.picture(members, {"a": well, "c": well}, now, 0) for now in (1, 5, 31, DRAIN_S + 1)]
    assert [("".join(each.able), each.failed, each.is_calm) for each in seen] == [
        ("ab", [], True),
        ("a", [], False),
        ("a", ["b"], True),
        ("ac", ["b"], True),
    ]


@pytest.mark.parametrize(
    ("order", "error", "words"),
    [
        (MoveOrder(2), BadRequest, "one of"),
        (MoveOrder(2, source="n1"), BadRequest, "one of"),
        (MoveOrder(7, [1]), BadRequest, "no group 7"),
        (MoveOrder(1, source="n1", target="n2"), BadRequest, "Every node"),
        (MoveOrder(2, leader="n9"), BadRequest, "No voter"),
        (MoveOrder(2, leader="n5"), MembershipRefused, "n5 has no replica"),
        (MoveOrder(2, source="n1", target="n2"), MembershipRefused, "already"),
    ],
)
def test_impossible_placement_orders_are_rejected_with_an_explanation(order, error, words):
    cluster = Cluster(5)
    with pytest.raises(error, match=words):
        orders.check(cluster.table, order) or orders.shift_of(cluster.table, cluster.picture(), order)


def test_the_number_of_raft_groups_cannot_be_reduced():
    table = Cluster(3).table
    with pytest.raises(BadRequest, match="cannot be reduced"):
        orders.settings_after(table, SettingsOrder(groups=5))
    assert [order_of(groups, 5, table) for groups in (None, 1, AUTO, 6, 7)] == [None] * 4 + [SettingsOrder(7)]
    assert order_of(AUTO, 3, tables.unsharded(["n1"], "n1")) == SettingsOrder(AUTO, 3)
    assert order_of(PER_NODE, 3, tables.unsharded(["n1"], "n1")) == SettingsOrder(PER_NODE, 3)
    assert [order_of(PER_NODE, 3, table), order_of(9, 3, Cluster(3, PER_NODE).table)] == [None, None]


@pytest.mark.parametrize("replicas", [1, 3, 5])
@pytest.mark.slow
def test_each_node_leads_exactly_one_non_empty_group_as_nodes_join_and_leave(replicas):
    cluster = Cluster(1, PER_NODE, replicas)
    for nodes in (1, 2, 3, 4, 5, 7, 9, 8, 4, 3, 6):
        cluster.members = [f"n{number}" for number in range(1, nodes + 1)]
        cluster.settle()
        owned = Counter(cluster.table.slots)
        assert sorted(cluster.leaders[group] for group in owned) == cluster.members
        assert spread(owned, owned) <= 1
        assert cluster.table.settled_for == tuple(cluster.members)
    assert len(cluster.table.groups) == 9


def test_load_balancing_moves_no_slots_to_surplus_groups_after_the_cluster_shrinks():
    cluster = Cluster(5, PER_NODE)
    cluster.members = cluster.members[:3]
    cluster.settle()
    cluster.load = [1000.0 if slot in cluster.table.slots_of(2)[:6] else 1.0 for slot in range(SLOTS)]
    assert cluster.settle(minds_load=True)
    assert set(cluster.table.slots) == {1, 2, 3}
