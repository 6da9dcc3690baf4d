"""Real nodes with ``--cluster-size`` replace a host."""

import shlex
import signal

import pytest
from dkv_harness.cluster.startup import NODE_COMMAND

from tests.system.processes import cluster
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SIZE = ("--cluster-size", "3")


def members(node):
    return sorted(member["id"] for member in node.ask("GET", "/nodes").json["members"])


def wait_ready(node):
    eventually(lambda: node.ask("GET", "/readyz").status, 200)


def test_a_replacement_node_becomes_ready_before_the_dead_node_is_removed(start, tmp_path):
    (tmp_path / "dkv.toml").write_text("[autopilot]\nremove_surplus_after_s = 3600\n")
    flags = (*SIZE, "--config", str(tmp_path / "dkv.toml"))
    n1, n2, n3 = cluster(start, 3, *flags)
    n3.end(signal.SIGKILL)
    n4 = start("n4", "--join", n1.ready["gossip"], *flags)
    wait_ready(n4)
    eventually(n1.voters, ["n1", "n2", "n4"])
    assert members(n1) == ["n1", "n2", "n3", "n4"]
    n4.end(signal.SIGKILL)
    n2.put("colour", "green")
    n3 = start("n3", *flags)
    wait_ready(n3)
    assert n3.get("colour") == "green"
    eventually(n1.voters, ["n1", "n2", "n3"])


def test_all_nodes_running_the_previous_release_can_be_replaced_one_by_one(start, tmp_path):
    (tmp_path / "dkv.toml").write_text("[autopilot]\nremove_surplus_after_s = 2\n")
    flags = (*SIZE, "--config", str(tmp_path / "dkv.toml"))
    nodes = cluster(released(PREVIOUS, start, tmp_path), 3, *flags)
    for name in ("n4", "n5", "n6"):
        nodes.pop(0).end(signal.SIGKILL)
        nodes[0].put("last", name)
        nodes.append(start(name, "--join", nodes[0].ready["gossip"], *flags))
        wait_ready(nodes[-1])
    eventually(lambda: members(nodes[0]), ["n4", "n5", "n6"])
    assert nodes[0].get("last") == "n6"


def test_the_testbed_does_not_report_a_demoted_node_as_removed(testbed, tmp_path):
    (tmp_path / "dkv.toml").write_text("[autopilot]\nremove_surplus_after_s = 3600\n")
    testbed.verb(
        "up", "4", "-d", "--node-command", shlex.join([*NODE_COMMAND, *SIZE, "--config", str(tmp_path / "dkv.toml")])
    )
    testbed.verb("kill", "n3")
    eventually(lambda: testbed.survey().voters, ("n1", "n2", "n4"))
    assert "removed" not in testbed.verb("status")
    assert "removed" not in testbed.verb("heal")
    testbed.verb("start", "n3")
    eventually(lambda: testbed.survey().voters, ("n1", "n2", "n3", "n4"))
