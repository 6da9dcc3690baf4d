"""A TLS connection that breaks does not harm the other connections of its thread."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Failed, Send
from dkv.client.transport.pool_sync import Connection
from tests.pki import Pki
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

REQUEST = Request("GET", "/")


@pytest.fixture
def connect(tmp_path):
    """Makes a connection that has carried a reply, and the server's end of it."""
    cert, key, ca = Pki(tmp_path).issue("127.0.0.1")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(cert, key)
    trusting = ssl.create_default_context(cafile=ca)
    trusting.check_hostname = False

    def make():
        accepted = server.submit(lambda: serving.wrap_socket(listener.accept()[0], server_side=True))
        connection = Connection(Send(f"127.0.0.1:{listener.getsockname()[1]}", REQUEST, PATIENCE_S), trusting)
        ends.callback(connection.discard)
        other_end = ends.enter_context(accepted.result())
        other_end.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        assert connection.receive(PATIENCE_S).status == 200
        return connection, other_end

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server, ExitStack() as ends:
        yield make


def send(connection):
    return connection.send(REQUEST, time.monotonic() + PATIENCE_S)


def fail_to_send(connection):
    eventually(lambda: isinstance(send(connection), Failed), True)


def fail_to_receive(connection):
    send(connection)
    assert isinstance(connection.receive(PATIENCE_S), Failed)


@pytest.mark.parametrize("fail", [fail_to_send, fail_to_receive])
def test_a_healthy_connection_keeps_waiting_for_its_reply_after_another_has_broken(connect, fail):
    healthy, _ = connect()
    broken, other_end = connect()
    other_end.close()
    fail(broken)
    assert healthy.receive(0.01) is None
