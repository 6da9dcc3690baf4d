"""A failed check ends a slow request only if its connection makes no progress."""

import socket
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import closing
from types import SimpleNamespace

import pytest

from dkv.cli import slow_requests
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Send
from dkv.client.transport.pool_sync import Pool
from dkv.errors import NoLeader, Timeout


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO")
def test_a_failed_liveness_check_ends_a_request_only_if_it_makes_no_progress(monkeypatch):
    sizes = [2 * slow_requests.PROGRESS_BYTES_MIN, 100]
    with socket.create_server(("127.0.0.1", 0)) as server, closing(Pool(threading.RLock())) as pool:
        exchanges = []
        pool.begin(Send(f"127.0.0.1:{server.getsockname()[1]}", Request("GET", "/"), 60.0), exchanges)
        peer, _ = server.accept()

        def check(*_):
            size = sizes.pop(0)
            peer.sendall(bytes(size))
            while size:
                size -= len(exchanges[0].connection._sock.recv(size))
            return Timeout("No answer.")

        monkeypatch.setattr(slow_requests, "check_alive", check)
        monkeypatch.setattr(slow_requests, "CHECK_INTERVAL_S", 0.01)
        with peer, pytest.raises(Timeout):
            slow_requests.wait_while_alive(SimpleNamespace(_pool=pool), Future())
        pool.abandon(exchanges)
    assert not sizes


@pytest.mark.parametrize(
    ("group", "reached", "gives_up"),
    [
        pytest.param({}, "ade", True, id="no majority"),
        pytest.param({}, "abd", False, id="an election"),
        pytest.param({"leader": {"id": "b"}}, "ade", False, id="only this node is cut off"),
        pytest.param({"slots": 0}, "ade", False, id="no keys"),
    ],
)
def test_the_liveness_check_detects_a_leaderless_shard_group(group, reached, gives_up):
    replies = {
        "/leader": {"id": "d"},
        "/v1/shards": {"groups": [{"id": 2, "slots": 9, "leader": None, "replicas": list("abc")} | group]},
        "/nodes": {"members": [{"id": name, "reachable": name in reached} for name in "abcde"]},
    }
    client = SimpleNamespace(_run=lambda call, *_: replies[call.request.path])
    assert ("Group 2 has no leader" in str(slow_requests.check_alive(client, None, 0.0))) == gives_up


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO")
def test_bytes_sent_by_a_retry_do_not_count_as_progress(monkeypatch):
    retry = Request("POST", "/", body=bytes(2 * slow_requests.PROGRESS_BYTES_MIN))
    with socket.create_server(("127.0.0.1", 0)) as server, closing(Pool(threading.RLock())) as pool:
        exchanges = []
        pool.begin(Send(f"127.0.0.1:{server.getsockname()[1]}", Request("GET", "/"), 60.0), exchanges)
        peer, _ = server.accept()
        errors = [NoLeader("No majority.")]

        def check(*_):
            exchanges[0].connection.send(retry, time.monotonic() + 60)
            peer.recv(len(retry.body), socket.MSG_WAITALL)
            return errors.pop()

        monkeypatch.setattr(slow_requests, "check_alive", check)
        monkeypatch.setattr(slow_requests, "CHECK_INTERVAL_S", 0.01)
        with peer, pytest.raises(NoLeader):
            slow_requests.wait_while_alive(SimpleNamespace(_pool=pool), Future())
        pool.abandon(exchanges)
