"""The tutorial's tests of tinystore. Each fails until the bug that was planted for it is fixed."""

from contextlib import suppress

from dkv_harness.systems import NotApplied, Unknown
from tiny_adapter import Tiny


def test_what_one_node_acknowledges_survives_it(dkv_cluster):
    cluster = dkv_cluster(n=3, system=Tiny)
    with cluster.kill("n2,n3"), cluster.client(timeout_s=5) as client, suppress(NotApplied, Unknown):
        client.set("colour", "green")
    with cluster.kill("n1"), cluster.client(timeout_s=30) as client:
        client.get("colour")
    cluster.history.assert_linearizable()


def test_what_is_acknowledged_survives_a_power_loss(dkv_cluster):
    cluster = dkv_cluster(n=3, system=Tiny, fuse=True)
    with cluster.client(timeout_s=30) as client:
        client.set("shape", "round")
    with cluster.power_off("all"):
        pass
    cluster.history.assert_linearizable()
