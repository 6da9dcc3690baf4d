"""Nodes join and leave in the middle of a rolling upgrade, under leaders of either version."""

import pytest

from dkv.client import Client
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("groups", "leader"), [(1, "n1"), (2, "n2")])
def test_a_rolling_upgrade_with_a_join_and_a_leave_loses_no_write(start, tmp_path, groups, leader):
    """n1 is upgraded first. The joiner has the version that the leader does not have."""
    start_old = released(PREVIOUS, start, tmp_path)
    nodes = {node.name: node for node in cluster(start_old, 3)}
    written = {}

    def connect():
        return Client([node.ready["rest"] for node in nodes.values()], timeout=PATIENCE_S)

    def write(step):
        with connect() as client:
            eventually(lambda: client.shards()["settled"], True)
            for number in range(6):
                client.set(f"{step}/{number}", step)
                written[f"{step}/{number}"] = step

    def upgrade(name):
        assert nodes[name].end() == 0
        nodes[name] = start(name)
        write(name)

    def transfer():
        leading(nodes.values()).ask("POST", "/leader", {"target": leader})
        return leading(nodes.values()).name

    with connect() as client:
        client.set_shards(groups=groups)
    write("old")
    upgrade("n1")
    eventually(transfer, leader)
    start_joiner = start_old if leader == "n1" else start
    nodes["n4"] = start_joiner("n4", "--join", nodes["n1"].ready["gossip"])
    eventually(nodes["n4"].voters, ["n1", "n2", "n3", "n4"])
    write("joined")
    leaver = nodes.pop(leader)
    assert leaver.settled("POST", "/leave").status == 200
    assert leaver.wait() == 0
    for name in sorted(nodes.keys() - {"n1"}):
        upgrade(name)
    for node in nodes.values():
        assert node.voters() == sorted(nodes)
        assert {key: node.get(key) for key in written} == written
