"""A pool's connections follow the requests in flight, and not the users."""

import gevent
import pytest
from dkv_harness.load.clients import pool

from dkv.api.lane.heads import Heads


@pytest.fixture
def opened(monkeypatch):
    """The node of each connection that is open."""
    nodes = []

    class Connection:
        def __init__(self, node, *_):
            self.node = node
            self.is_busy = False
            nodes.append(node)

        def exchange(self, *_, may_repeat=False):
            assert not self.is_busy, "two requests share a connection"
            self.is_busy = True
            gevent.sleep(0)
            self.is_busy = False

        def close(self):
            nodes.remove(self.node)

    monkeypatch.setattr(pool, "Connection", Connection)
    return nodes


def test_the_pool_keeps_its_peak_number_of_connections_until_the_last_user_leaves(opened):
    shared = pool.Pool(None, {}, 1)
    for in_flight in (1, 3, 2, 3):
        shared.join()
        gevent.joinall(
            [gevent.spawn(shared.exchange, "a", "GET", "/", b"") for _ in range(in_flight)], raise_error=True
        )
    for _ in range(4):
        assert opened == ["a"] * 3
        shared.leave()
    assert opened == []


def test_connections_are_opened_in_advance_in_proportion_to_each_nodes_share_of_the_load(opened):
    shared = pool.Pool(None, {}, 1)
    for _ in range(8):
        shared.join()
        shared.open_ahead("leader", 1)
        shared.open_ahead("follower", 1 / 4)
    shared.exchange("follower", "GET", "/", b"")
    assert sorted(opened) == ["follower"] * 2 + ["leader"] * 8


def test_the_warm_up_request_of_a_connection_is_accepted_by_the_nodes_fast_http_parser():
    assert Heads().read(f"GET {pool.OPENING_PATH} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
