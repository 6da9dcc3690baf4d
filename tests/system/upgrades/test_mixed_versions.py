"""Nodes and clients of the previous release work together with those of this version."""

import os
import subprocess
import sys

import pytest

from dkv.client import Client
from tests.system.processes import PATIENCE_S, cluster
from tests.system.releases import PREVIOUS, released, unpacked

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
