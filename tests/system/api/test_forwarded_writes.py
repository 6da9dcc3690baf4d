"""Real nodes forward writes in bundles, and by HTTP beside nodes that know none."""

import re
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest

from dkv.client import Client
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, cluster
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow

KEYS = [f"counter/{number}" for number in range(8)]


def bundled_writes(node):
    with urlopen(f"http://{node.ready['rest']}/metrics", timeout=PATIENCE_S) as reply:
        return float(re.search(rb"(?m)^dkv_http_bundled_writes_total (.*)", reply.read())[1])


@pytest.mark.parametrize("groups", [1, 3])
def test_each_forwarded_write_is_applied_once_throughout_an_upgrade(start, tmp_path, groups):
    nodes = cluster(released(PREVIOUS, start, tmp_path), 3, "--on-follower", "forward")
    counts = dict.fromkeys(KEYS, 0)

    def increment_at_each_node(key):
        for node in nodes:
            counts[key] += 1
            reply = node.settled("POST", "/", {"cmd": "incr", "key": key, "id": f"{key}/{counts[key]}"})
            assert reply.json.get("val") == str(counts[key]), reply.json

    def increment_all():
        with ThreadPoolExecutor(len(KEYS)) as threads:
            list(threads.map(increment_at_each_node, KEYS))

    def uses_bundles():
        increment_all()
        return any(map(bundled_writes, nodes))

    if groups > 1:
        with Client([node.ready["rest"] for node in nodes], timeout=PATIENCE_S) as client:
            client.set_shards(groups=groups)
            settle(client)
    for place, node in enumerate(nodes):
        assert node.end() == 0
        nodes[place] = start(node.name, "--on-follower", "forward")
        increment_all()
    eventually(uses_bundles, True)
