"""How many idle connections the blocking client keeps, and of which nodes."""

from types import SimpleNamespace

import pytest

from dkv.client.transport.pool_sync import Pool


class FakeConnection:
    reusable, is_open = True, True

    def discard(self):
        self.is_open = False


@pytest.mark.parametrize(
    ("returned", "kept"),
    [([200], [200]), ([300], [256]), ([256, 200], [144, 144]), ([32] * 9, [32] * 9)],
)
def test_a_burst_keeps_its_connections_and_a_former_leader_makes_room(returned, kept):
    pool, nodes = Pool(), [[FakeConnection() for _ in range(count)] for count in returned]
    for number, connections in enumerate(nodes):
        for connection in connections:
            pool._busy.add(connection)
            pool._release(
                SimpleNamespace(connection=connection, sending=None, send=SimpleNamespace(node=number, is_long=False))
            )
    still_open = [sum(each.is_open for each in connections) for connections in nodes]
    assert still_open == kept
