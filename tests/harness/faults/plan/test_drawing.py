"""Plans: the same seed gives the same bytes, a majority is never away for long, everything is healed at the end."""

import itertools
import random
import re
from collections.abc import Callable

import msgspec
import pytest
from dkv_harness.checker.watches import BEHIND_S
from dkv_harness.errors import UsageError
from dkv_harness.faults.catalog import KINDS, chosen, possible
from dkv_harness.faults.fault import ClusterShape, Family, Fault
from dkv_harness.faults.plan import drawing
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import Plan, PlannedOperation, from_json, from_lines, to_json, to_lines
from dkv_harness.interfaces import Ability
from hypothesis import given, settings
from hypothesis import strategies as st

ALL = tuple(Ability)


def drawn(
    seed: int, nodes: int = 5, duration_s: float = 30.0, words: str = "all"
) -> tuple[Plan, list[PlannedOperation]]:
    return draw(
        seed=seed,
        duration_s=duration_s,
        nodes=nodes,
        kinds=possible(chosen(words.split(",")), ALL, nodes),
        workload="register",
        clients=4,
        rate=20.0,
    )


@pytest.mark.parametrize(
    ("every_s", "lasting_s", "durations_s"), [(None, 7, {7}), (8, 7, {7}), (16, None, {8}), (16, 0.5, {0.5})]
)
def test_fault_durations_follow_the_interval_and_duration_options(
    every_s: float | None, lasting_s: float | None, durations_s: set[float]
) -> None:
    load = {"seed": 1, "duration_s": 60, "nodes": 3, "workload": "write", "clients": 1, "rate": 1}
    plan, _ = draw(kinds=["partition-halves"], every_s=every_s, lasting_s=lasting_s, **load)
    assert {fault.duration_s for fault in plan.faults[:-1]} == durations_s


def test_a_plan_for_another_system_extends_some_leader_faults_until_a_failover() -> None:
    load = {"seed": 1, "duration_s": 120, "nodes": 3, "workload": "write", "clients": 1, "rate": 1}
    ours, theirs = (draw(kinds=["isolate-leader"], system=system, **load)[0] for system in ("dkv", "etcd"))
    assert ours.faults == tuple(msgspec.structs.replace(fault, parameters={}) for fault in theirs.faults)
    ends_s = [fault.start_s + fault.parameters["failover_s"] for fault in theirs.faults if fault.parameters]
    assert 0 < len(ends_s) < len(theirs.faults)
    assert max(ends_s) <= theirs.duration_s - theirs.quiet_s + 0.001


def lost_at(faults: tuple[Fault, ...], cluster: ClusterShape, time_s: float) -> list[int]:
    return [
        KINDS[fault.kind].lost(fault, cluster)
        for fault in faults
        if fault.start_s <= time_s < fault.end_s and KINDS[fault.kind].lost(fault, cluster)
    ]


@pytest.mark.slow
@given(st.integers(0, 10**9), st.integers(1, 7), st.sampled_from([4.0, 20.0, 60.0]))
@settings(max_examples=60, deadline=None, derandomize=True)
def test_a_plan_makes_the_majority_unavailable_only_for_short_periods(seed: int, nodes: int, duration_s: float) -> None:
    plan, _ = drawn(seed, nodes, duration_s)
    cluster = ClusterShape(nodes)
    for moment in [fault.start_s for fault in plan.faults]:  # what is lost changes upwards only when a fault begins
        lost = lost_at(plan.faults, cluster, moment)
        if sum(lost) > cluster.spare:
            assert len(lost) == 1, f"a total outage has company at {moment}: {plan.faults}"
    for fault in plan.faults:
        if KINDS[fault.kind].lost(fault, cluster) > cluster.spare:
            assert fault.duration_s <= drawing.TOTAL_S_MAX
            for other in plan.faults:
                if other is not fault and KINDS[other.kind].lost(other, cluster):
                    assert not drawing.overlaps(fault, other, drawing.RECOVER_S), (fault, other)


@given(st.integers(0, 10**9), st.integers(1, 7), st.sampled_from([4.0, 20.0, 60.0]))
@settings(max_examples=40, deadline=None, derandomize=True)
@pytest.mark.slow
def test_all_faults_end_before_the_final_quiet_period(seed: int, nodes: int, duration_s: float) -> None:
    plan, operations = drawn(seed, nodes, duration_s)
    assert plan.quiet_s >= 1.5
    assert all(fault.end_s <= plan.duration_s - plan.quiet_s + 0.0015 for fault in plan.faults)
    assert all(fault.duration_s > 0 for fault in plan.faults)
    assert [fault.number for fault in plan.faults] == list(range(1, len(plan.faults) + 1))
    assert all(operation.time_s <= plan.duration_s for operation in operations)


def test_the_same_seed_gives_a_byte_identical_plan() -> None:
    (plan, operations), (again, operations_again) = drawn(7), drawn(7)
    assert to_json(plan) == to_json(again)
    assert to_lines(operations) == to_lines(operations_again)
    assert to_json(drawn(8)[0]) != to_json(plan)


def test_an_integer_and_a_float_duration_give_the_same_plan() -> None:
    assert to_json(drawn(7, duration_s=30)[0]) == to_json(drawn(7, duration_s=30.0)[0])


def test_given_settings_override_the_randomly_drawn_ones() -> None:
    arguments = {
        "seed": 3,
        "duration_s": 9.0,
        "nodes": 3,
        "kinds": (),
        "workload": "register",
        "clients": 2,
        "rate": 9.0,
    }
    drawn, _ = draw(**arguments)
    told, _ = draw(**arguments, settings={"keep_entries": 77})
    assert told.settings == {**drawn.settings, "keep_entries": 77}
    assert drawn.settings["keep_entries"] != 77
    assert msgspec.structs.replace(told, settings=drawn.settings) == drawn


def test_a_plan_and_its_operations_survive_serialisation() -> None:
    plan, operations = drawn(7)
    assert from_json(to_json(plan)) == plan
    assert from_lines(to_lines(operations), plan.operations) == operations


def by_windows(data: bytes) -> bytes:
    return data.decode().replace("\n", "\r\n").encode("utf-16")


def with_texts_for_numbers(data: bytes) -> bytes:
    return re.sub(rb"(?<=[\[: ])(\d+(?:\.\d+)?)(?=[,\n])", rb'"\1"', data)


@pytest.mark.parametrize("save", [by_windows, with_texts_for_numbers])
def test_a_plan_file_that_was_reformatted_loads_as_the_same_plan(save: Callable[[bytes], bytes]) -> None:
    plan, operations = drawn(7)
    plan = msgspec.structs.replace(plan, mix={})  # which is for people
    assert save(to_json(plan)) != to_json(plan)
    assert save(to_lines(operations)) != to_lines(operations)
    assert from_json(save(to_json(plan))) == plan
    assert from_lines(save(to_lines(operations)), plan.operations) == operations


@pytest.mark.parametrize("content", [b"", b"{}", b"[1]", b'{"format":"dkv-plan"'])
def test_an_invalid_plan_file_is_refused(content: bytes) -> None:
    with pytest.raises(UsageError, match="not a valid plan"):
        from_json(content)


def test_operations_that_do_not_match_the_plans_digest_are_refused() -> None:
    plan, operations = drawn(7)
    with pytest.raises(UsageError, match="digest"):
        from_lines(to_lines(operations[:-1]), plan.operations)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
def test_every_fault_kind_is_drawn_by_some_seed(nodes: int) -> None:
    allowed = possible(chosen(["all"]), ALL, nodes)
    seen = {fault.kind for seed in range(150) for fault in drawn(seed, nodes, 60.0)[0].faults}
    assert seen == set(allowed)


def test_different_seeds_mostly_draw_different_fault_mixes() -> None:
    mixes = {frozenset(drawn(seed)[0].mix["faults"]["epochs"][0]) for seed in range(20)}
    assert len(mixes) >= 15
    assert all(mixes), "each epoch keeps something"


@given(st.integers(0, 10**9))
@settings(max_examples=30, deadline=None, derandomize=True)
@pytest.mark.slow
def test_a_one_minute_plan_includes_every_default_fault_family(seed: int) -> None:
    epochs = drawn(seed, duration_s=60.0)[0].mix["faults"]["epochs"]
    families = {KINDS[kind].family for epoch in epochs for kind in epoch}
    assert families == set(Family) - {Family.SHARDS, Family.CLIENTS, Family.RESETS, Family.SLOW}
    assert all(len({KINDS[kind].family for kind in epoch}) == 6 for epoch in epochs)


@pytest.mark.parametrize("family", [family for family in Family if family is not Family.SHARDS])
@pytest.mark.slow
def test_a_plan_can_be_drawn_from_a_single_fault_family(family: Family) -> None:
    faults = [fault for seed in range(5) for fault in drawn(seed, words=family, duration_s=30.0)[0].faults]
    assert faults
    assert {KINDS[fault.kind].family for fault in faults} == {family}


@pytest.mark.parametrize("seed", range(10))
def test_a_plan_leaves_time_for_repair_after_each_file_corruption(seed: int) -> None:
    faults = drawn(seed, duration_s=60.0, words="corruption,members")[0].faults
    pairs = [(a, b) for a, b in itertools.combinations(faults, 2) if KINDS[a.kind].excludes(KINDS[b.kind])]
    assert pairs
    assert not any(drawing.overlaps(a, b, drawing.MEND_S - 0.002) for a, b in pairs)


def test_a_plan_without_faults_still_has_its_operations() -> None:
    plan, operations = draw(seed=1, duration_s=5, nodes=3, kinds=(), workload="set", clients=2, rate=10)
    assert plan.faults == ()
    assert len(operations) == 50


def test_a_fault_is_postponed_until_the_cluster_has_recovered_from_the_previous_one() -> None:
    cluster, mix = ClusterShape(3), drawing.Mix(0.5, 10.0, ({"kill": 1.0},))
    faults = drawing.schedule(random.Random(1), mix, cluster, 60.0)
    assert len(faults) >= 5
    for one, next_one in itertools.pairwise(faults):
        assert next_one.start_s >= one.end_s + drawing.RECOVER_S - 0.001


def test_the_checkpoint_interval_in_entries_grows_in_proportion_to_a_high_request_rate() -> None:
    def entries(rate: float) -> int:
        plan, _ = draw(seed=1, duration_s=20.0, nodes=5, kinds=(), workload="register", clients=10, rate=rate)
        return plan.settings["checkpoint_entries"]

    assert entries(100.0) == entries(300.0)
    assert entries(1500.0) == pytest.approx(5 * entries(300.0), rel=0.05)


@pytest.mark.parametrize(
    ("workload", "duration_s", "words", "strands"),
    [
        ("watch", 60.0, "all", True),
        ("watch", 30.0, "all", False),
        ("watch", 60.0, "kill", False),
        ("register", 60.0, "all", False),
    ],
)
def test_a_watch_workload_plan_isolates_a_follower_for_longer_than_the_allowed_watcher_lag(
    workload: str, duration_s: float, words: str, strands: bool
) -> None:
    kinds = possible(chosen([words]), ALL, 3)
    plan, _ = draw(seed=1, duration_s=duration_s, nodes=3, kinds=kinds, workload=workload, clients=4, rate=5.0)
    assert any(fault.kind == "isolate-follower" and fault.duration_s > BEHIND_S for fault in plan.faults) == strands
    assert len(lost_at(plan.faults, ClusterShape(3), 10.0)) <= 1


def test_the_option_for_misbehaving_clients_applies_to_every_fourth_client() -> None:
    load = {"seed": 1, "duration_s": 20, "nodes": 3, "kinds": ["kill"], "workload": "write", "clients": 10, "rate": 5}
    without, rough = (from_json(to_json(draw(**load, rough_callers=each)[0])) for each in (False, True))
    assert [[*filter(plan.is_rough, range(10))] for plan in (without, rough)] == [[], [0, 4, 8]]
    assert msgspec.structs.replace(rough, mix=without.mix) == without


@pytest.mark.parametrize(("kinds", "starts_s"), [(["kill", "pause"], [1, 21, 41]), (["kill"], [])])
def test_the_lock_workload_pauses_the_leader_for_longer_than_a_locks_ttl(kinds: list[str], starts_s: list[int]) -> None:
    plan, _ = draw(seed=1, duration_s=60, nodes=3, kinds=kinds, workload="lock", clients=1, rate=1)
    long = ("pause", ("leader",), drawing.OUTLASTING_S)
    assert [each.start_s for each in plan.faults if (each.kind, each.targets, each.duration_s) == long] == starts_s


@pytest.mark.parametrize("is_dealt", [False, True])
def test_the_planner_looks_only_at_nearby_faults_and_gets_the_same_plan(monkeypatch, is_dealt: bool) -> None:
    def plan() -> Plan:
        kinds = possible(chosen(["kill", "pause", "corruption"]), ALL, 5)
        return draw(
            seed=1, duration_s=200, nodes=5, kinds=kinds, workload="lock", clients=1, rate=1, is_dealt=is_dealt
        )[0]

    seen = []
    fits = drawing.fits
    monkeypatch.setattr(drawing, "fits", lambda *given: seen.append(len(given[1])) or fits(*given))
    quickly = plan()
    assert max(seen) < len(quickly.faults) / 2
    monkeypatch.setattr(drawing.Timetable, "near", lambda timetable, *_: timetable.faults)
    assert plan() == quickly
