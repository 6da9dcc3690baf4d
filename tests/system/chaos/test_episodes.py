"""Episodes on real nodes: sound ones pass, and a membership bug is found in the step that causes it."""

import shlex
import sys

import pytest
from dkv_harness.chaos.coverage import covered_by
from dkv_harness.chaos.episodes.settings import episode_settings, small_limits
from dkv_harness.chaos.execution import Setting, execute
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.plan import plan
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.step_drawing import usable
from dkv_harness.faults.plan.steps import Activity, Episodes, NodeFault, Obstacle, Step
from dkv_harness.report.summary import steps as told_steps

pytestmark = pytest.mark.slow

ISOLATE_A_FOLLOWER = Step(number=1, episode=1)


def node_with(mutant):
    return shlex.join([sys.executable, "-m", "tests.zoo.node", "--mutant", mutant, "serve"])


def verdict_of(path, steps, node_command=None):
    cluster = ClusterSpec(node_command=node_command)
    options = {"seed": 1, "duration_s": 3, "nodes": 3, "kinds": (), "workload": "register", "clients": 1, "rate": 1}
    drawn, operations = plan.with_clients(draw(settings=episode_settings(1, cluster), **options), ())
    limits = small_limits(1, cluster, {}, has_load=False)
    episodes = Episodes(kinds=usable(KINDS, is_dkv=True), steps=steps, is_timed=False, limits=limits)
    setting = Setting(kernel=None, network="hook", as_json=True, cluster=cluster)
    return execute((plan.with_episodes(drawn, episodes), operations), path, setting)


def test_a_chaos_run_passes_when_a_node_is_replaced_during_an_isolation_and_votes_are_dropped(tmp_path):
    steps = (
        ISOLATE_A_FOLLOWER,
        Step(number=2, episode=1, activity=Activity.REPLACEMENT, faults=(NodeFault.KILLED,)),
        Step(number=3, episode=2, activity=Activity.ELECTION, obstacle=Obstacle.DROP, at="RequestVote"),
    )
    verdict = verdict_of(tmp_path, steps)
    assert verdict.validity == "valid", verdict.sentence
    assert covered_by(verdict).episodes["steps"] == 3
    assert "started n4 to join" in (tmp_path / "episodes.txt").read_text()


@pytest.mark.plain
def test_removing_a_node_is_a_violation_if_the_cluster_loses_its_majority_as_a_result(tmp_path):
    mutant = node_with("removal-counts-dead-voters")
    verdict = verdict_of(tmp_path, (ISOLATE_A_FOLLOWER, Step(number=2, episode=1, activity=Activity.REMOVAL)), mutant)
    assert verdict.sentence.startswith("changes keep a majority: "), verdict.sentence
    assert any("step 2" in line and "to remove" in line for line in told_steps(verdict))


@pytest.mark.plain
def test_an_outdated_voter_list_after_a_snapshot_install_is_a_violation(tmp_path):
    steps = (ISOLATE_A_FOLLOWER, Step(number=2, episode=1, activity=Activity.JOIN, trims_log=True))
    verdict = verdict_of(tmp_path, steps, node_with("snapshot-keeps-old-voters"))
    assert verdict.validity == "invalid"
    assert "names the voters" in verdict.sentence


def test_small_message_size_limits_make_a_node_catch_up_in_several_append_messages(tmp_path):
    steps = (
        Step(number=1, episode=1, keeps_leader=False, requests=12),
        Step(number=2, episode=1, activity=Activity.REQUESTS, obstacle=Obstacle.CUT, requests=12),
        *(Step(number=each, episode=each, activity=Activity.SNAPSHOT, obstacle=Obstacle.CUT) for each in (3, 4, 5)),
    )
    verdict = verdict_of(tmp_path, steps)
    assert verdict.validity == "valid", verdict.sentence
    states = covered_by(verdict).states
    assert states["append short of the commit index"]
    assert states["full replication window"]
    assert states["retried snapshot transfer"]
