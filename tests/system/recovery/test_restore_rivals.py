"""A restore on several nodes, or beside the running original, leaves one cluster that serves."""

import time

import pytest
from dkv_harness.runtime.awake_clock import AwakeDeadline

from dkv.client import Client
from dkv.cluster.restores import RESUME_S
from dkv.node.yielding import POLL_INTERVAL_S
from tests.system.commands import dkv
from tests.system.kept_data import settle, take
from tests.system.processes import PATIENCE_S, cluster, with_root_token
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def restore(source, *names):
    source.put("colour", "green")
    saved = source.directory / "saved"
    dkv("backup", saved, "-n", source.ready["rest"])
    for name in names:
        dkv("restore", saved, "--data-dir", source.directory / name, "--id", name)


def joining(*nodes):
    return "--join", ",".join(node.ready["gossip"] for node in nodes)


def yields(node):
    return "cluster" in node.ask("GET", "/readyz").json.get("checks", ())


def read_to_end(events):
    """A watch that stays open keeps sending heartbeats, so the socket's timeout would never end the read."""
    deadline = AwakeDeadline(PATIENCE_S)
    text = b""
    while line := events.readline():
        assert not deadline.is_over, "the watch stays open"
        text += line
    return text


def test_only_one_node_serves_if_three_nodes_are_restored_from_the_same_backup(start, tmp_path):
    restore(start("old"), "n1", "n2", "n3")
    n3 = start("n3")
    watch, _ = n3.connect()
    watch.request("GET", "/v1/watch")
    events = watch.getresponse()
    n2 = start("n2", *joining(n3))
    n1 = start("n1", *joining(n3))
    eventually(lambda: [yields(node) for node in (n1, n2, n3)], [False, True, True])
    assert b"n3 was restored" in read_to_end(events)
    watch.close()
    reads = [("GET", path) for path in ("/v1/kv/colour?level=none", "/v1/backup", "/leader")]
    for method, path in [*reads, ("PUT", "/v1/locks/a?id=b&ttl=9")]:
        reply = n2.ask(method, path)
        assert reply.status == 503
        assert f"move {tmp_path / 'n2'} away" in str(reply.json)
    with Client([node.ready["rest"] for node in (n3, n2, n1)], PATIENCE_S) as client:
        assert client.incr("tickets") == 1
    n2.end()
    (tmp_path / "n2").rename(tmp_path / "n2.restored")
    assert start("n2", *joining(n1, n3)).get("tickets") == "1"
    assert "restore" not in n1.ask("GET", "/status").json
    assert yields(n3)


@pytest.mark.parametrize(("write", "groups"), [("key", "1"), ("lock", "1"), ("key", "3")])
def test_the_node_with_new_writes_keeps_serving_when_two_restored_nodes_meet(start, write, groups):
    restore(start("old"), "n1", "n2")
    n1, n2 = (start(name, "--groups", groups) for name in ("n1", "n2"))
    with Client(n2.ready["rest"], PATIENCE_S) as client:
        if groups != "1":
            settle(client)
        assert n2.ask("GET", "/status").json["restore"]["writes"] == 0
        client.delete("colour") if write == "key" else take(client, "job")
    n2.end()
    n2 = start("n2", *joining(n1))
    eventually(lambda: (yields(n1), yields(n2)), (True, False))


def test_a_restored_node_stops_serving_only_if_it_is_told_to_join_the_original_cluster(start, tmp_path):
    n1, n2, n3 = cluster(start, 3)
    n3.end()
    (tmp_path / "n3").rename(tmp_path / "n3.lost")
    restore(n1, "n3")
    addresses = ("--raft", n3.ready["raft"], "--gossip", n3.ready["gossip"])

    def serves_beside_n1(node):
        eventually(lambda: node.gossip().get("n1"), "alive")
        time.sleep(3 * POLL_INTERVAL_S)
        return node.ask("GET", "/readyz").status == 200

    n3 = start("n3", *addresses, *joining(n3))
    assert serves_beside_n1(n3)
    n3.end()
    n3 = start("n3", *addresses, *joining(n1))
    eventually(lambda: yields(n3), True)
    assert "runs the original cluster" in dkv("status", "-n", n3.ready["rest"]).stdout
    n2.end()
    eventually(n1.leader, None)
    time.sleep(RESUME_S + 3 * POLL_INTERVAL_S)
    assert yields(n3), "n2 may only be rebooting"
    n3.end()
    n3 = start("n3", *addresses, *joining(n1))
    eventually(lambda: yields(n3), True)
    assert "stop n1 and that cluster's other nodes, even if they have no leader" in n3.output()
    n1.end()
    n3.end()
    n3 = start("n3", *addresses, *joining(n1))
    assert n3.get("colour") == "green"


@pytest.mark.parametrize("has_tokens", [False, True])
def test_a_second_restored_node_serves_only_after_the_first_restored_cluster_is_wiped(start, tmp_path, has_tokens):
    restore(start("old"), "n1", "n9")
    start = with_root_token(start, tmp_path) if has_tokens else start
    n1, n2 = cluster(start, 2)
    n9 = start("n9", *joining(n1, n2))
    eventually(lambda: yields(n9), True)
    n1.end()
    n2.end()
    for node in (n1, n2):
        time.sleep(3 * POLL_INTERVAL_S)
        assert yields(n9), "a silent node may still have its data"
        (tmp_path / node.name).rename(tmp_path / f"{node.name}.first")
        addresses = ("--rest", node.ready["rest"], "--raft", node.ready["raft"], "--gossip", node.ready["gossip"])
        start(node.name, *addresses, *joining(n9), wait=False)
    eventually(n9.voters, ["n1", "n2", "n9"])
    assert n9.get("colour") == "green"


def test_the_restore_command_warns_against_joining_the_original_cluster(start, tmp_path):
    restore(start("old"))
    advice = dkv("restore", tmp_path / "saved", "--data-dir", tmp_path / "copy").stdout
    assert "If its --join names a running node of the original cluster, this node yields" in advice
    assert advice.splitlines()[-1].startswith("  dkv serve ")
