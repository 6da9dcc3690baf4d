"""Every kind of fault against the fake system: drawn, injected, seen to work, taken back."""

import asyncio
import random
import re

import pytest
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.errors import Refused, UsageError
from dkv_harness.faults.catalog import BY_NAME_ONLY, KINDS, asked, chosen, possible
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.schedules import lone_witness, overtaken, thin_majority
from dkv_harness.faults.schedules.figure_eight import WRITES
from dkv_harness.interfaces import Ability
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.fake_system import FakeSystem
from tests.harness.faults.life_cycle import as_fault, life, look
from tests.harness.virtual_time import run


@pytest.mark.slow
@pytest.mark.parametrize("kind", possible(KINDS, tuple(Ability), 5))
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_each_fault_kind_can_be_drawn_injected_probed_and_fully_healed(kind: str, seed: int) -> None:
    system = FakeSystem(5, seed)
    fault, injection, fired, during = run(life(kind, seed, system))
    assert not any(node.damaged for node in system.members.values())
    assert len(injection.nodes) == (5 if "all" in fault.targets else max(1, len(fault.targets)))
    assert fired is ("dead" in during or KINDS[kind].family != "points"), "a point may not be met in time"
    assert len(system.nodes) == 5
    assert {node.process for node in system.members.values()} == {"running"}
    assert not system.cuts
    assert not system.shapes
    told = [node.fault for node in system.members.values()]
    assert not any(state.get("disk") or state.get("points") for state in told)
    assert all(drift["rate"] == 1.0 for state in told for drift in state.get("clock", {}).values())
    assert system.leader is not None, "the cluster is whole again"


def test_there_are_at_least_thirty_fault_kinds_each_registered_under_its_name() -> None:
    assert len(KINDS) >= 30
    assert all(kind.name == name for name, kind in KINDS.items())


@given(st.integers(0, 10**9), st.integers(1, 9), st.sampled_from(list(KINDS)))
@settings(max_examples=200, deadline=None, derandomize=True)
def test_drawn_faults_are_plain_data_and_reproducible_from_the_seed(seed: int, nodes: int, kind: str) -> None:
    if not possible([kind], frozenset(Ability), nodes):
        return
    cluster = ClusterShape(nodes)
    draft, again = (KINDS[kind].draw(random.Random(seed), cluster) for _ in range(2))
    assert draft == again
    assert draft.duration_s > 0
    assert len(draft.targets) <= nodes
    assert not set(draft.targets) - {"leader", "follower", "any", "all"}
    assert KINDS[kind].lost(draft, cluster) <= nodes
    as_fault(kind, draft)


def cuts(kind: str, nodes: int, seed: int = 1) -> tuple[set[tuple[str, str]], tuple[str, ...], str]:
    system = FakeSystem(nodes, seed)
    _, injection, _, _ = run(life(kind, seed, system))
    return set(injection.links), injection.nodes, kind


def heard(links: set[tuple[str, str]], nodes: int) -> dict[str, set[str]]:
    """Whom each node hears both ways, itself included."""
    names = [f"n{i}" for i in range(1, nodes + 1)]
    return {a: {b for b in names if (a, b) not in links and (b, a) not in links} for a in names}


@pytest.mark.parametrize("nodes", [4, 5, 6, 7, 9])
def test_in_a_ring_partition_each_node_reaches_a_different_majority(nodes: int) -> None:
    links, _, _ = cuts("partition-ring", nodes)
    seen = heard(links, nodes)
    assert all(len(names) > nodes // 2 for names in seen.values())
    assert len({frozenset(names) for names in seen.values()}) == nodes
    assert links


@pytest.mark.parametrize("nodes", [3, 5, 7])
def test_in_a_bridge_partition_only_the_bridge_node_reaches_both_sides(nodes: int) -> None:
    links, hit, _ = cuts("partition-bridge", nodes)
    seen = heard(links, nodes)
    assert len(seen[hit[0]]) == nodes
    assert all(len(names) < nodes for name, names in seen.items() if name != hit[0])


@pytest.mark.parametrize(
    ("kind", "nodes", "side"),
    [
        ("partition-halves", 5, 2),
        ("partition-halves", 4, 2),
        ("partition-minority-leader", 5, 2),
        ("partition-minority-leader", 3, 1),
        ("isolate-leader", 5, 1),
        ("isolate-follower", 5, 1),
    ],
)
def test_the_cut_off_side_of_a_partition_has_the_expected_size_and_reaches_no_other_node(
    kind: str, nodes: int, side: int
) -> None:
    links, hit, _ = cuts(kind, nodes)
    assert len(hit) == side
    seen = heard(links, nodes)
    assert all(seen[name] == set(hit) for name in hit)


def test_a_one_way_fault_never_cuts_both_directions_of_a_link() -> None:
    for seed in range(8):
        links, hit, _ = cuts("one-way", 5, seed)
        assert links
        assert not {(b, a) for a, b in links} & links
        assert all(hit[0] in link for link in links)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_the_raft_figure_8_scenario_interrupts_two_leaders_and_reelects_the_first(count: int) -> None:
    """Which of the fake's nodes leads is chance: of the seeds those count in which it is the first one's turn again."""
    played = 0
    for seed in range(12):
        system = FakeSystem(count, seed)
        pressed: list[tuple[str, int]] = []
        _, injection, fired, during = run(life("figure-eight", seed, system, pressed))
        if injection.detail.startswith("nobody"):
            assert fired is None
            continue
        first, second, again = re.findall(r"n\d", injection.detail + " n0")[:3]
        assert pressed == [(first, WRITES)]
        assert first != second
        assert system.told[:3] == [f"pause {first}", f"kill {second}", f"kill {first}"]
        assert during.count("dead") == 1, "who came first waits to be started again"
        assert {node.process for node in system.members.values()} == {"running"}
        assert not system.cuts
        assert not system.shapes
        played += again == first
    assert played >= 3


def test_the_overtaken_fault_sends_writes_to_the_old_leader_and_more_writes_to_the_new_one() -> None:
    for seed in range(4):
        system, pressed = FakeSystem(3, seed), list[tuple[str, int]]()
        _, injection, fired, during = run(life("overtaken", seed, system, pressed))
        assert fired is True
        (first,), (second, *_) = injection.nodes, re.findall(r"n\d", injection.detail)
        assert first != second
        assert pressed == [(first, overtaken.SENT_WRITES), (second, overtaken.MORE_WRITES)]
        assert set(during) == {"running"}, "it takes no process"


@pytest.mark.parametrize("count", [3, 5])
def test_the_thin_majority_fault_kills_only_the_leader(count: int) -> None:
    system, pressed = FakeSystem(count, 1), list[tuple[str, int]]()
    _, injection, fired, during = run(life("thin-majority", 1, system, pressed))
    (leader,) = re.findall(r"n\d", injection.detail)
    assert fired is True
    assert pressed == [(leader, thin_majority.WRITES)] * (thin_majority.AT_ONCE + 1)
    assert system.told == [f"kill {leader}"]
    assert during.count("dead") == 1, "it waits to be started again"


@pytest.mark.parametrize(("count", "removals"), [(3, 2), (4, 3), (5, 2), (7, 2)])
def test_the_purge_fault_removes_members_until_the_reachable_nodes_would_form_a_majority(
    count: int, removals: int
) -> None:
    system = FakeSystem(count, 1)
    _, injection, fired, _ = run(life("purge", 1, system))
    leader, *removed = re.findall(r"n\d", injection.detail)
    assert fired is True
    assert system.told == [f"{leader} remove {name}" for name in removed]
    assert len(set(removed) - {leader}) == removals


@pytest.mark.parametrize("count", [3, 5])
def test_the_lone_witness_fault_writes_at_one_leader_and_kills_the_next_leader(count: int) -> None:
    system, pressed = FakeSystem(count, 1), list[tuple[str, int]]()
    _, injection, fired, during = run(life("lone-witness", 1, system, pressed))
    first, second = re.findall(r"n\d", injection.detail)
    assert fired is True
    assert first != second
    assert pressed == [(first, lone_witness.WRITES)] * lone_witness.AT_ONCE
    assert system.told == [f"kill {second}"]
    assert during.count("dead") == 1, "it waits to be started again"


def test_the_slow_remove_fault_delays_links_until_the_member_is_removed() -> None:
    class Watched(FakeSystem):
        async def set_links(self, verb, names, cuts, shapes) -> None:
            await super().set_links(verb, names, cuts, shapes)
            delays.append((len(self.nodes), min((shape.delay_s for shape in shapes.values()), default=0.0)))

    delays = list[tuple[int, float]]()
    run(life("slow-remove", 1, Watched(3, 1)))
    assert [(members, delay_s > 0) for members, delay_s in delays[:2]] == [(3, True), (2, False)]


def test_healing_the_fast_leader_clock_fault_restores_the_clock_rate_and_removes_link_delays() -> None:
    system = FakeSystem(3, 1)
    fault, injection, fired, _ = run(life("hasty-leader", 1, system))
    assert fired is True
    assert fault.parameters["rate"] >= 2.0
    assert system.members[injection.nodes[0]].fault["clock"]["monotonic"]["rate"] == 1.0
    assert not system.shapes


@pytest.mark.parametrize("name", ["figure-eight", "thin-majority", "lone-witness", "purge"])
def test_a_fault_that_needs_all_nodes_is_refused_while_another_fault_uses_one(name: str) -> None:
    async def body() -> None:
        system = FakeSystem(3)
        world = system.target().world(asyncio.get_running_loop().time)
        await look(world)
        kind = KINDS[name]
        with pytest.raises(Refused, match="another fault is using"):
            await kind.inject(
                world, as_fault(kind.name, kind.draw(random.Random(1), ClusterShape(3))), ("n1",), random.Random(1)
            )

    run(body())


@pytest.mark.parametrize("name", ["isolate-follower", "delay", "reset-peers", "slow-cpu"])
def test_a_fault_without_any_effect_counts_as_not_fired(name: str) -> None:
    """The links carry nothing and the nodes have no process, although the fault is set."""

    async def body() -> bool | None:
        system, rng = FakeSystem(3), random.Random(1)
        world = system.target().world(asyncio.get_running_loop().time)
        world.hooks, world.packet_effects = None, lambda _: 0
        await system.kill(system.nodes)
        await look(world)
        fault = as_fault(name, KINDS[name].draw(rng, ClusterShape(3)))
        return await KINDS[name].probe(world, fault, await KINDS[name].inject(world, fault, ("n1",), rng))

    assert run(body()) is False


def test_healing_slow_cpu_restores_the_full_cpu_share() -> None:
    system = FakeSystem(3, 1)
    _, injection, _, _ = run(life("slow-cpu", 1, system))
    assert system.told == [f"throttle {injection.nodes[0]} {share}" for share in ("0.1", "1")]


def test_fault_and_family_names_expand_to_fault_kinds() -> None:
    assert chosen(["all", *BY_NAME_ONLY, "clients", "resets", "slow"]) == tuple(KINDS)
    assert not {"kill-leader", "kill-follower"} & set(chosen(["all", "kill"]))
    assert chosen(["kill"]) == ("kill", "stop", "restart-all", "kill-all", "slow-election", "leader-hunt")
    assert chosen(["pause", "delay"]) == ("pause", "pause-followers", "pause-blink", "delay")
    assert chosen([]) == ()
    with pytest.raises(UsageError, match="no fault is called 'flood'"):
        chosen(["flood"])


def test_a_requested_fault_that_is_impossible_is_refused_not_silently_dropped() -> None:
    able = frozenset({Ability.PROCESS})
    assert asked("none", able, 3) == asked("", able, 3) == ()
    assert asked("kill, pause", able, 1) == ("kill", "stop", "restart-all", "kill-all", "pause", "pause-blink")
    assert "partition-ring" not in asked("all", frozenset(Ability), 3)
    with pytest.raises(UsageError, match=r"'partition': .* \(cut"):
        asked("kill,partition", able, 3)
    with pytest.raises(UsageError, match="'partition': it takes 3 nodes"):
        asked("kill,partition", frozenset(Ability), 2)


@pytest.mark.parametrize("word", ["partition", "everything"])
def test_a_refused_faults_message_names_the_missing_tool(word: str) -> None:
    with pytest.raises(UsageError, match=": nft is not installed"):
        asked(word, {Ability.PROCESS}, 3, reasons={Ability.CUT: "nft is not installed"})


@pytest.mark.parametrize(
    ("words", "more"),
    [
        ("all,kill", ""),
        ("all,io-error", "io-error"),
        ("all,links", "links"),
        ("everything", "links,disk,power,corruption,slow"),
    ],
)
def test_opt_in_faults_are_not_included_in_the_fault_set_named_all(words: str, more: str) -> None:
    able = {Ability.PROCESS, Ability.CUT}
    expected = {*asked("all", able, 3), *chosen(filter(None, more.split(",")))}
    assert set(asked(words, able, 3, on_request={Ability.DISK, Ability.SHAPE})) == expected


def test_other_systems_get_corruption_faults_only_if_requested_by_name() -> None:
    able, damaging = frozenset({Ability.PROCESS}), set(chosen(["corruption"]))
    assert damaging <= set(asked("all", frozenset(Ability), 3))
    assert damaging.isdisjoint(asked("all", able, 3))
    assert damaging <= set(asked("all,corruption", able, 3))
    assert damaging.intersection(asked("all,flip-bit", able, 3)) == {"flip-bit"}


@pytest.mark.parametrize(("nodes", "layout", "why"), [(2, Layout(1), "3 nodes"), (5, Layout(4, 2), "--replicas 3")])
def test_corruption_faults_are_refused_for_a_group_of_only_two_replicas(nodes: int, layout: Layout, why: str) -> None:
    assert set(chosen(["corruption"])).isdisjoint(asked("all", frozenset(Ability), nodes, layout))
    with pytest.raises(UsageError, match=why):
        asked("corruption", frozenset(Ability), nodes, layout)


@pytest.mark.parametrize(("count", "away", "first"), [(3, 1, 2), (4, 1, 3), (5, 2, 3)])
def test_the_damaged_election_fault_restarts_only_the_corrupted_and_lagging_nodes_at_first(
    count: int, away: int, first: int
) -> None:
    system = FakeSystem(count, 1)
    _, injection, fired, during = run(life("damaged-election", 1, system))
    behind, later, (victim,) = (set(re.findall(r"n\d", told)) for told in system.told)
    assert fired is True
    assert [told.split()[0] for told in system.told] == ["kill", "kill", "corrupt"]
    assert (len(behind), behind | later) == (away, set(system.nodes))
    assert victim in later
    assert behind | {victim} <= injection.facts.keys()
    assert during.count("running") == first


def test_fault_kinds_are_filtered_by_the_systems_capabilities_and_cluster_size() -> None:
    able = frozenset({Ability.PROCESS, Ability.CUT})
    kinds = possible(chosen(["all"]), able, 5)
    assert "kill" in kinds
    assert "one-way" in kinds
    assert not {"delay", "clock-jump", "power-loss", "add"} & set(kinds)
    assert "partition-ring" not in possible(chosen(["all"]), able, 3)
