"""Real nodes, of which the leader gets a slow disk."""

import json
import urllib.request

import pytest

from dkv.client import Client
from tests.system.processes import cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def slow_down_disk(node):
    url, body = f"http://127.0.0.1:{node.ready['fault_port']}/faults/disk", json.dumps({"fsync_delay_s": 0.2}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"}, method="PUT")
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10).close()


def speed_after_a_write(client, node):
    client.set("key", "value")
    return node.ask("GET", "/status").json["speed"]


def test_a_leader_with_a_slow_disk_hands_over_unless_an_operator_made_it_the_leader(start):
    nodes = cluster(start, 3, "--fault-port", "0")
    slow = leading(nodes)
    slow_down_disk(slow)
    with Client([node.ready["rest"] for node in nodes], timeout=30) as client:
        eventually(lambda: speed_after_a_write(client, slow)["transfers"], 1)
        assert leading(nodes) is not slow
        assert "handed group 1 over" in slow.output()
        eventually(lambda: speed_after_a_write(client, slow)["slow"], "disk")
        assert speed_after_a_write(client, slow)["avoided"]
        assert "slow" in [trouble["code"] for trouble in slow.ask("GET", "/status").json["troubles"]]
        client.transfer(slow.ready["id"])
        assert [speed_after_a_write(client, slow)["transfers"] for _ in range(5)] == [1] * 5
        assert leading(nodes) is slow


def test_a_leader_with_a_slow_disk_stays_if_configured_to_stay(start):
    nodes = cluster(start, 3, "--fault-port", "0", "--on-slow-leader", "stay")
    slow = leading(nodes)
    slow_down_disk(slow)
    with Client([node.ready["rest"] for node in nodes], timeout=30) as client:
        eventually(lambda: speed_after_a_write(client, slow)["slow"], "disk")
        assert [speed_after_a_write(client, slow)["transfers"] for _ in range(5)] == [0] * 5
