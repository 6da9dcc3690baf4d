"""Chaos in short: five nodes, several seeds, and nothing may be wrong. What a push must survive."""

from pathlib import Path

import pytest

from tests.system.chaos_command import chaos

pytestmark = pytest.mark.slow

SEEDS = {
    103: ("append", "kill,pause,partition"),
    138: ("register", "kill,pause,partition,power,members"),
}
"""Seed → workload and families of faults. No plan here has a change of members that holds every node: on a slow
machine it would outlast the other faults, and the verdict would be unknown."""


def test_each_increment_is_applied_once_despite_leader_kills_and_slot_moves(tmp_path: Path) -> None:
    options = ("--nodes", "3", "--groups", "3", "--time", "12", "--rate", "60", "--seed", "1", "--network", "hook")
    code, told = chaos(tmp_path / "run", *options, "--workload", "incr", "--faults", "kill-leader,move-slots,rough")
    assert (code, told["validity"]) == (0, "valid"), told["sentence"]
    assert told["statistics"]["ok"] >= 20


@pytest.mark.parametrize("seed", [pytest.param(103, marks=pytest.mark.real_starts), 138])
def test_nothing_acknowledged_is_lost_and_no_read_is_stale(seed: int, tmp_path: Path) -> None:
    """With real starts, each node has a hash seed of its own."""
    workload, faults = SEEDS[seed]
    options = ("--nodes", "5", "--time", "20", "--rate", "150", "--seed", str(seed))
    code, told = chaos(tmp_path / "run", *options, "--workload", workload, "--faults", faults)
    print(f"network: {told['statistics']['network']}, faults: {told['statistics']['faults']}")
    assert (code, told["validity"]) == (0, "valid"), told["sentence"]
    assert sum(told["statistics"]["faults"].values()) >= 3
    assert told["statistics"]["ok"] >= 100
    assert "certificates renewed" not in [check["name"] for check in told["checks"]]


def test_a_chaos_run_with_tls_and_tokens_passes_despite_faults_and_a_joining_node(tmp_path: Path) -> None:
    """Each client shakes hands with each node anew after a timeout. With five nodes and ten clients, a starved testbed
    does nothing else. So there are few of both, and this seed's clients wait 2.4 s."""
    options = ("--nodes", "3", "--clients", "3", "--time", "20", "--rate", "50", "--seed", "63", "--tls", "--tokens")
    code, told = chaos(tmp_path / "run", *options, "--faults", "kill-leader,isolate-leader,add")
    assert (code, told["validity"]) == (0, "valid"), told["sentence"]
    assert {"add", "isolate-leader"} <= told["statistics"]["faults"].keys()
    assert "certificates renewed" in [check["name"] for check in told["checks"]]
