"""The steps that a seed draws."""

from itertools import groupby, pairwise

import pytest
from dkv_harness.faults.catalog import KINDS, chosen
from dkv_harness.faults.plan import plan, step_drawing
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.step_drawing import draw_episodes, interruptions, usable
from dkv_harness.faults.plan.steps import ADDING, REMOVING, Activity, NodeFault, Restart

ALL = usable(KINDS, is_dkv=True)


def steps_with(words, *, is_dkv=True):
    return draw_episodes(1, usable(chosen(words.split(",")), is_dkv=is_dkv), 300).steps


def test_a_seed_gives_the_same_steps_whatever_the_duration():
    short = draw_episodes(1, ALL, 10).steps
    assert short == draw_episodes(1, ALL, 20).steps[: len(short)] != draw_episodes(2, ALL, 10).steps


def test_a_long_plan_covers_every_node_fault_and_every_way_to_interrupt_an_activity():
    steps = steps_with("all")
    assert {(step.activity, step.obstacle) for step in steps if step.obstacle} == set(interruptions(ALL))
    assert {step.activity for step in steps} == {None, *Activity}
    assert {step.faults[0] for step in steps} == set(NodeFault)
    assert {step.faults[0] for step in steps if step.keeps_leader is False} == set(NodeFault)
    assert {step.activity for step in steps if step.trims_log} >= set(ADDING)
    assert set(KINDS) >= step_drawing.KINDS_USED


def test_each_episode_adds_at_most_one_node_and_removes_at_most_one():
    for _, steps in groupby(steps_with("all"), lambda step: step.episode):
        activities = [step.activity for step in steps]
        assert sum(map(ADDING.__contains__, activities)) <= 1
        assert sum(map(REMOVING.__contains__, activities)) <= 1


def test_steps_use_only_the_allowed_fault_kinds():
    steps = steps_with("pause")
    assert {(step.activity, step.faults, step.restart) for step in steps} == {
        (None, (NodeFault.PAUSED,) * 2, Restart.NONE)
    }


@pytest.mark.parametrize(("kind", "keeps_leader"), [("isolate-leader", False), ("isolate-follower", True)])
def test_isolating_the_leader_and_isolating_a_follower_each_target_only_that_role(kind, keeps_leader):
    assert {(step.activity, step.keeps_leader) for step in steps_with(kind)} == {(None, keeps_leader)}


def test_a_plan_with_only_slow_fsync_faults_includes_a_hung_disk_on_the_leader():
    assert (NodeFault.HUNG_DISK, False) in {(step.faults[0], step.keeps_leader) for step in steps_with("slow-fsync")}


def test_without_isolation_faults_a_node_is_killed_to_make_it_miss_member_changes():
    steps = steps_with("members,kill,pause")
    changes = [(before, step) for before, step in pairwise(steps) if step.activity]
    assert {step.activity for _, step in changes} >= {Activity.REPLACEMENT, Activity.REMOVAL}
    assert {(before.faults, step.obstacle) for before, step in changes} == {((NodeFault.KILLED,), None)}


def test_steps_for_another_store_use_only_isolation_cuts_kills_and_pauses():
    steps = steps_with("all", is_dkv=False)
    assert {step.faults[0].name for step in steps} == {"ISOLATED", "CUT", "KILLED", "PAUSED"}
    assert {step.activity for step in steps}.isdisjoint({Activity.TRANSFER, *ADDING, *REMOVING})


@pytest.mark.parametrize("words", ["delay", "kill-leader"])
def test_fault_kinds_that_cannot_disable_a_node_are_excluded_from_step_by_step_plans(words):
    assert usable(chosen([words]), is_dkv=True) == ()


def test_steps_survive_plan_serialisation_and_a_subset_can_be_selected():
    drawn, operations = draw(seed=1, duration_s=9, nodes=3, kinds=(), workload="register", clients=1, rate=5)
    episodes = draw_episodes(1, ALL, 9)
    loaded = plan.from_json(plan.to_json(plan.with_episodes(drawn, episodes)))
    assert (loaded.episodes, loaded.kinds) == (episodes, ALL)
    fewer = plan.with_steps((loaded, operations), [2, 4])[0].episodes
    assert fewer.steps == (episodes.steps[1], episodes.steps[3])
    assert not fewer.is_timed


def test_a_replay_of_selected_steps_keeps_all_operations_of_the_original_run():
    drawn, operations = draw(seed=1, duration_s=9, nodes=3, kinds=(), workload="register", clients=1, rate=5)
    timed = plan.with_episodes(drawn, draw_episodes(1, ALL, 9))
    assert plan.with_steps((timed, operations), [1])[1] == operations
    assert plan.with_steps((timed, ()), [1])[0].duration_s == plan.STEP_S
