"""The testbed on real sharded nodes: a short chaos run, the verbs and the fixture."""

from pathlib import Path

import pytest
from dkv_harness.cluster.verbs import moves
from dkv_harness.experiment import shard_checks
from dkv_harness.experiment.files import load_manifest
from dkv_harness.pytest_plugin import MakeCluster

from tests.harness.command import Harness
from tests.system.chaos_command import chaos

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_the_bank_workload_keeps_its_total_while_slots_and_replicas_move_and_leaders_die(tmp_path: Path) -> None:
    cluster = ("--nodes", "4", "--groups", "3", "--replicas", "3", "--network", "hook")
    faults = ("--faults", "move-slots,move-replica,kill-group-leader", "--every", "2s", "--seed", "26")
    code, told = chaos(tmp_path / "run", *cluster, *faults, "--time", "8", "--workload", "bank", "--rate", "60")
    assert (code, told["validity"]) == (0, "valid"), told
    checks = {check["name"]: check for check in told["checks"]}
    assert {shard_checks.PREPARED, shard_checks.PLACEMENT, shard_checks.REPLICAS} <= checks.keys()
    assert checks[shard_checks.EPOCHS]["detail"]["slots_moved"] > 0
    assert load_manifest(tmp_path / "run").cluster.layout.groups == 3


def test_the_fixture_and_the_testbed_commands_move_slots_replicas_and_leaders(dkv_cluster: MakeCluster) -> None:
    cluster = dkv_cluster(n=4, groups=2, replicas=3)
    harness = Harness(cluster.cluster.run_dir.path)
    with cluster.client(timeout_s=60) as client:
        client.set("colour", "green")
        other = 3 - cluster.group_of("colour")
        cluster.move("colour", other)
        survey = moves.settle(cluster.cluster)
        assert cluster.group_of("colour") == other

        holders = survey.groups[2].names
        (free,) = set(survey.names) - set(holders)
        moved = harness.run("-o", "json", "move", "2", holders[0], free)
        assert moved.code == 0, moved
        assert moved.last["shards"]["groups"][1]["seats"].keys() == {free, *holders[1:]}

        with cluster.pause("leader:2") as (paused,):
            assert paused != holders[0]
            assert client.get("colour") == "green"
    assert shard_checks.PLACEMENT in {check.name for check in cluster.history.assert_linearizable().checks}
