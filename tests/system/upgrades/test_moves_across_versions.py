"""Nodes change their addresses while a cluster is upgraded and rolled back."""

import pytest

from tests.system.moves import move, wait_recorded
from tests.system.processes import cluster
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def wait_ready(nodes):
    for node in nodes:
        eventually(lambda node=node: node.ask("GET", "/readyz").status, 200)


def test_a_node_can_move_at_each_stage_of_an_upgrade_and_of_the_rollback(start, tmp_path):
    old = released(PREVIOUS, start, tmp_path)
    nodes = cluster(old, 3)
    for stage, (version, place) in enumerate([(start, 0), (start, 1), (start, 2), (old, 0), (old, 1), (old, 2)]):
        peers = [node for node in nodes if node is not nodes[place]]
        nodes[place] = move(version, nodes[place], "--join", peers[0].ready["gossip"])
        wait_ready(nodes)
        for peer in peers:
            wait_recorded(peer, nodes[place])
        nodes[place].put("stage", str(stage))
    assert [node.get("stage") for node in nodes] == ["5"] * 3
