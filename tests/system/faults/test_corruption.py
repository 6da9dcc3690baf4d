"""Damaged files on real nodes: by hand, in the fixture and in a chaos run."""

import json
import shlex
import sys
from pathlib import Path

import pytest
from dkv_harness.errors import Refused, UsageError
from dkv_harness.pytest_plugin import MakeCluster

from tests.harness.command import Harness
from tests.system.chaos_command import chaos
from tests.system.processes import PATIENCE_S
from tests.system.testbed import Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SELF_ACCUSING = """
import json
from dkv.__main__ import main

print(json.dumps({"event": "damaged", "what": "a torn write"}), flush=True)
main()
"""


def test_a_corrupted_node_waits_for_a_majority_and_rejoins_with_a_new_identity(testbed: Testbed) -> None:
    harness = Harness(testbed.run_dir.path)
    testbed.up(3)
    former = harness.node("n3")["identity"]
    running = harness.run("corrupt", "n3")
    assert (running.code, "n3 is running" in running.err) == (1, True), running
    testbed.verb("kill", "n2,n3")
    told = testbed.verb("corrupt", "n3", "--kind", "cut-file", "--file", "journal", "--offset", "100")
    assert told.startswith("n3: cut journal from ")
    second = harness.run("corrupt", "n2")
    assert (second.code, "n3 not repaired yet" in second.err) == (1, True), second

    started = harness.run("start", "n3")
    assert (started.code, "n3 is damaged" in started.err) == (2, True), started
    waiting = harness.node("n3")
    assert waiting["damage"]
    assert "n3 is damaged: " in harness.run("status").out
    assert "damaged" in testbed.verb("top", "--once")

    testbed.verb("start", "n2")
    eventually(lambda: harness.status()["health"], "healthy")
    mended = harness.node("n3")
    assert (mended["pid"], mended["damage"]) == (waiting["pid"], None)
    assert mended["identity"] != former


@pytest.mark.filterwarnings("ignore:no request of the test met its faults")
def test_the_fixture_corrupts_only_a_minority_of_nodes_and_waits_for_their_repair(
    dkv_cluster: MakeCluster,
) -> None:
    cluster = dkv_cluster(n=3, faults="flip-bit", seed=1, time_s=3, port_offset=4300)
    eventually(lambda: cluster.tormented, False)
    with pytest.raises(UsageError, match="no kind of damage is called 'melt'"):
        cluster.corrupt("n1", "melt")
    with pytest.raises(Refused, match="its healthy majority"), cluster.corrupt("n1,n2"):
        pass
    former = cluster.cluster.survey().member("n1").status
    with cluster.client(PATIENCE_S) as client:
        client.set("colour", "green")
        with cluster.corrupt("n1", "lose-file", file="journal"):
            assert client.get("colour") == "green"
    now = cluster.cluster.survey().member("n1").status
    assert former is not None
    assert now is not None
    assert now.identity != former.identity
    assert "damage mended" in {check.name for check in cluster.history.assert_linearizable().checks}
    faults = (cluster.cluster.run_dir.path.parent / "faults.jsonl").read_text()
    assert "flipped bit" in faults
    assert "n1: deleted journal" in faults


def test_a_chaos_run_with_damaged_files_is_valid(tmp_path: Path) -> None:
    options = ("--nodes", "3", "--time", "6", "--seed", "1", "--faults", "damaged-election", "--network", "hook")
    code, told = chaos(tmp_path / "run", *options)
    assert (code, told["validity"]) == (0, "valid"), told
    assert "damage mended" in {check["name"] for check in told["checks"]}
    first = json.loads((tmp_path / "run" / "faults.jsonl").read_text().splitlines()[0])
    assert "it starts first" in first["detail"]


def test_a_node_reporting_damage_that_the_testbed_did_not_inject_is_a_violation(tmp_path: Path) -> None:
    (tmp_path / "node.py").write_text(SELF_ACCUSING)
    node = shlex.join([sys.executable, str(tmp_path / "node.py"), "serve"])
    options = ("--nodes", "1", "--time", "30", "--faults", "none", "--network", "hook", "--node-command", node)
    code, told = chaos(tmp_path / "run", *options)
    assert code == 1, told
    assert "n1 reported damage, although the testbed had not damaged these files: a torn write" in told["sentence"]
