"""Nodes change their addresses while a cluster is upgraded and rolled back."""

import shutil
import signal

import pytest

from tests.system.moves import move, wait_recorded
from tests.system.processes import cluster, eventually
from tests.system.releases import released

pytestmark = pytest.mark.slow


def wait_ready(nodes):
    for node in nodes:
        eventually(lambda node=node: node.ask("GET", "/readyz").status, 200)


def test_a_node_can_move_at_each_stage_of_an_upgrade_from_0_17_and_of_the_rollback(start, tmp_path):
    old = released("0.17.0", start, tmp_path)
    nodes = cluster(old, 3)
    for stage, (version, place) in enumerate([(start, 0), (start, 1), (start, 2), (old, 0), (old, 1), (old, 2)]):
        peers = [node for node in nodes if node is not nodes[place]]
        nodes[place] = move(version, nodes[place], "--join", peers[0].ready["gossip"])
        wait_ready(nodes)
        for peer in peers:
            wait_recorded(peer, nodes[place])
        nodes[place].put("stage", str(stage))
    assert [node.get("stage") for node in nodes] == ["5"] * 3


def test_an_upgraded_cluster_keeps_out_the_copy_from_before_a_move_under_0_17(start, tmp_path):
    old = released("0.17.0", start, tmp_path)
    n1, n2 = cluster(old, 2)
    n2.end()
    shutil.copytree(tmp_path / "n2", tmp_path / "copy")
    n2 = move(old, n2)
    wait_recorded(n1, n2)
    n1.end()
    n2.end()
    starting = [start("n1", wait=False), start("n2", wait=False)]
    n1, n2 = (node.wait_ready() for node in starting)
    eventually(lambda: n2.ask("GET", "/nodes").json["members"][1]["last_move"]["count"] > 1, True)
    wait_recorded(n1, n2)
    n2.end(signal.SIGKILL)
    for version in (old, start):
        version("n2", "--data-dir", str(tmp_path / "copy"), wait=False).wait_duplicate(after_ready=True).end()


def test_a_node_that_returned_to_its_old_host_under_0_16_serves_after_the_next_upgrade(start, tmp_path):
    n1, n2, n3 = cluster(start, 3)
    n3.end()
    shutil.copytree(tmp_path / "n3", tmp_path / "old")
    on_old_host = ("n3", "--data-dir", str(tmp_path / "old"))
    n3 = move(start, n3)
    wait_recorded(n1, n3)
    for node in (n1, n2, n3):
        node.end()
    old = released("0.16.0", start, tmp_path)
    nodes = [node.wait_ready() for node in [old(*each, wait=False) for each in (("n1",), ("n2",), on_old_host)]]
    wait_ready(nodes)
    nodes[0].put("balance", "0")
    eventually(lambda: nodes[2].get("balance"), "0")
    nodes[0].put("later", "A follower saves its commit index with the next entry.")
    eventually(lambda: nodes[2].ask("GET", "/v1/kv/later").status, 200)
    for node in nodes:
        node.end()
    start("n1", wait=False)
    assert start(*on_old_host).get("balance") == "0"
