"""Nodes and clients of the previous release work together with those of this version."""

import os
import shutil
import subprocess
import sys

import pytest

from dkv.client import Client
from dkv.cluster.upgrade import OLDEST_PEER
from tests.system.processes import PATIENCE_S, cluster
from tests.system.releases import PREVIOUS, released, starting_from, unpacked
from tests.waiting import eventually

pytestmark = pytest.mark.slow

OLD_CLIENT = """
import sys, dkv, dkv.client
with dkv.client.Client(sys.argv[1], timeout=60) as client, client.lock("job"), client.mirror("old/"):
    client.batch([dkv.client.Set(f"old/{number}", "v") for number in range(8)])
    client.set("old", dkv.__version__)
"""


def test_a_client_of_the_previous_release_works_with_this_version(start, tmp_path):
    address = start("n1").ready["rest"]
    environment = {**os.environ, "PYTHONPATH": str(unpacked(PREVIOUS, tmp_path)), "PYTHONSAFEPATH": "1"}
    subprocess.run([sys.executable, "-c", OLD_CLIENT, address], env=environment, check=True, timeout=PATIENCE_S)
    with Client(address, timeout=PATIENCE_S) as client:
        assert (client.get("old"), client.get("old/7")) == (PREVIOUS, "v")


def test_a_damaged_node_repairs_itself_among_members_of_the_previous_release(start, tmp_path):
    nodes = cluster(released(PREVIOUS, start, tmp_path), 3)
    nodes[0].put("kept", "1")
    assert nodes[0].end() == 0
    (tmp_path / "n1" / "journal").unlink()
    founder = start("n1", wait=False).wait_damaged().wait_ready()
    assert (founder.get("kept"), founder.ready["cluster"]) == ("1", nodes[1].ready["cluster"])
    assert founder.ready["identity"] != nodes[0].ready["identity"]


@pytest.fixture
def start_too_old(start, tmp_path):
    """Starts nodes of the previous release that announce the version 0.18.0."""
    folder = shutil.copytree(unpacked(PREVIOUS, tmp_path), tmp_path / "too old")
    package = folder / "dkv" / "__init__.py"
    package.write_text(package.read_text().replace(f'"{PREVIOUS}"', '"0.18.0"'))
    return starting_from(folder, start)


def test_a_node_neither_joins_nor_restarts_beside_members_that_are_too_old(start, start_too_old):
    n1, n2 = cluster(start_too_old, 2)
    n1.put("kept", "1")
    advice = f"Upgrade every node to {OLDEST_PEER} first"
    joiner = start("n3", "--join", n1.ready["gossip"], wait=False)
    assert joiner.wait() == 2
    assert advice in joiner.output()
    assert [member["id"] for member in n1.ask("GET", "/nodes").json["members"]] == ["n1", "n2"]

    assert n2.end() == 0
    upgraded = start("n2", wait=False)
    assert upgraded.wait() == 2
    assert advice in upgraded.output()
    assert start_too_old("n2").get("kept") == "1"


def test_a_node_that_is_too_old_is_not_admitted_and_does_not_hinder_a_restart(start, start_too_old):
    n1, n2 = cluster(start, 2)
    joiner = start_too_old("n3", "--join", n1.ready["gossip"], wait=False)
    eventually(lambda: f"upgrade n3 to {OLDEST_PEER}" in joiner.output(), True)
    assert n2.end() == 0
    assert start("n2").voters() == ["n1", "n2"]
