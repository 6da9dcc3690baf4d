"""Which nodes users are sent to after failed requests and checks."""

import random
import time

import pytest
from dkv_harness.load.clients.health import Health

from dkv.client.kernel.nodes import Nodes

A, B, C = ALL = ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")


def asked(nodes: Nodes) -> set[str]:
    """After longer than a user's timeout."""
    return {nodes.choose(time.monotonic() + 10, at_leader=False) for _ in ALL}


@pytest.mark.parametrize(
    ("status", "code", "left"),
    [(0, "TIMEOUT", {B, C}), (503, "NO_LEADER", {B, C}), (503, "NOT_READY", {B, C}), (429, "BUSY", {A, B, C})],
)
def test_a_failed_node_is_avoided_until_its_health_check_passes(status: int, code: str, left: set[str]) -> None:
    nodes = Nodes(ALL, random.Random(1))
    health = Health(lambda: nodes)
    health.failed(A, status, code)
    assert asked(nodes) == left
    nodes = Nodes(ALL, random.Random(1))
    health.renew()
    assert asked(nodes) == left
    health.checked(A, 200)
    assert asked(nodes) == {A, B, C}


def test_during_an_election_no_user_is_sent_to_the_unresponsive_node() -> None:
    nodes = Nodes(ALL, random.Random(1))
    health = Health(lambda: nodes)
    for node, status in ((A, 0), (B, 503), (C, 503)):
        health.checked(node, status)
    assert A not in asked(nodes)
    health.checked(C, 404)
    assert asked(nodes) == {C}
