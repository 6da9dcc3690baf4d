"""How the Python client's users connect ahead, and how they name a lack of open files."""

import errno
import ssl
from contextlib import closing
from unittest.mock import Mock

import gevent
import pytest
from dkv_harness.load.clients import open_files
from dkv_harness.load.clients.python_client import PythonClient
from dkv_harness.load.clients.replies import NO_FILES
from dkv_harness.load.clients.targets import OPEN, Access


@pytest.fixture
def client():
    made = PythonClient(["127.0.0.1:1"], OPEN, 1, Mock(), is_async=False)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("files", "is_served", "expected"), [(10_000, True, [1, 33, 65, 90]), (64, True, [1, 8]), (10_000, False, [1])]
)
def test_connections_are_opened_gradually_and_stay_within_the_open_file_limit(
    client, monkeypatch, files, is_served, expected
):
    counts = set()

    def get_at_once(count, level):
        counts.add(count)
        gevent.sleep(0)
        return is_served

    monkeypatch.setattr(client, "_get_at_once", get_at_once)
    monkeypatch.setattr(open_files, "limit", lambda: files)
    gevent.joinall([gevent.spawn(client.open_ahead, "weak") for _ in range(90)], raise_error=True)
    assert sorted(counts) == expected


@pytest.mark.slow
def test_running_out_of_file_descriptors_has_its_own_error_code(client, monkeypatch):
    monkeypatch.setattr("dkv.client.transport.pool_sync.dial", Mock(side_effect=OSError(errno.EMFILE, "")))
    assert client.do({"cmd": "get", "key": "a", "level": "none"}, Mock(), Mock()) == NO_FILES


@pytest.mark.parametrize(
    ("has_tls", "expects_failover", "gets"), [(True, True, 12), (True, False, 4), (False, True, 4)]
)
def test_tls_connections_to_all_nodes_are_opened_in_advance(has_tls, expects_failover, gets):
    access = Access(tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)) if has_tls else OPEN
    nodes = [f"127.0.0.1:{port}" for port in (1, 2, 3)]
    with closing(PythonClient(nodes, access, 1, Mock(), is_async=False, expects_failover=expects_failover)) as client:
        client._get_at_once = Mock()
        for _ in range(4):
            client.open_ahead("weak")
    assert [call.args for call in client._get_at_once.call_args_list[-2:]] == [(4, "weak"), (gets, "none")]
