"""Which real nodes serve the gets of a client that makes a light load."""

import pytest

from dkv.client import Client
from tests.system.processes import cluster

pytestmark = pytest.mark.slow
GETS = 60


def nodes_asked(addresses, key, **settings):
    """The nodes that serve a new client's later gets. Its clock stands still, so that no node counts as slow."""
    events = []
    with Client(addresses, history=events.append, clock=lambda: 0.0, **settings) as client:
        for _ in range(GETS):
            assert client.get(key)
    return {event.node for event in events[GETS:] if event.node}


def test_reads_of_small_values_go_to_the_leader_unless_the_client_is_told_to_spread_reads(start):
    addresses = [node.ready["rest"] for node in cluster(start, 3)]
    with Client(addresses, timeout=30) as client:
        client.set("small", "v")
        client.set("large", "v" * 500_000)
        assert nodes_asked(addresses, "small") == {client.leader()["rest"]}
    assert nodes_asked(addresses, "small", spread_reads=True) == set(addresses)
    assert nodes_asked(addresses, "large") == set(addresses)
