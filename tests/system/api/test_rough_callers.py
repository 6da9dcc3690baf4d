"""What goes wrong with one connection ends that connection, and only a broken invariant ends the node."""

import os
import signal
import socket
import ssl
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from dkv_harness.cluster.crashes import CONNECTION_ERROR

from dkv.errors import NodeExit
from tests.rough.planted import OF_THE_STATE, PLACES, RETRIED
from tests.rough.soak import first_messages, soaking
from tests.system.chaos_command import chaos
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

GET = b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"
SET = b"PUT /v1/kv/k?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
FOR_AIOHTTP = b"GET /hashkv HTTP/1.1\r\nHost: localhost\r\n\r\n"


def connect(soak, port):
    host, number = soak.addresses[port].split(":")
    return socket.create_connection((host, int(number)), PATIENCE_S)


def test_a_client_that_pipelines_and_disconnects_causes_no_node_error(tmp_path):
    with soaking(tmp_path, 1, is_secured=False) as soak, soak.client() as client:
        soak.node.child.send_signal(signal.SIGSTOP)  # So the client is gone before the first reply.
        with connect(soak, "rest") as connection:
            connection.sendall(GET + SET + FOR_AIOHTTP)
        soak.node.child.send_signal(signal.SIGCONT)
        eventually(lambda: client.get("k"), "v")
        assert soak.sample().errors == 0


@pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "secured"])
def test_misbehaving_connections_cause_no_node_errors_and_leak_nothing(tmp_path, is_secured):
    with soaking(tmp_path, 1, is_secured=is_secured) as soak:
        soak.send(600)
        assert soak.at_rest().errors == 0
        assert soak.answered


@pytest.mark.parametrize("workload", ["store", "lock"])
def test_a_chaos_run_with_misbehaving_callers_passes_on_a_healthy_node(tmp_path, workload):
    options = ("--nodes", "1", "--time", "3", "--rate", "100", "--seed", "1", "--backups", "0")
    code, told = chaos(tmp_path / "run", *options, "--faults", "rough", "--workload", workload)
    assert code == 0, told


@pytest.fixture
def planted(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(f"from tests.rough.planted import plant\nplant({str(tmp_path)!r})\n")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{Path(__file__).parents[3]}", prepend=os.pathsep)


def call_until_closed(soak, port):
    with ExitStack() as stack, suppress(ConnectionError, ssl.SSLError):
        connection, tls = stack.enter_context(connect(soak, port)), soak.credentials.context()
        if port == "rest" and tls:
            connection = stack.enter_context(tls.wrap_socket(connection, server_hostname="127.0.0.1"))
        connection.sendall(first_messages(soak.node.ready["cluster"]).get(port, SET + FOR_AIOHTTP))
        while connection.recv(65536):
            pass


@pytest.mark.breaks_connections
@pytest.mark.usefixtures("planted")
@pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "secured"])
def test_a_failed_assertion_in_a_connection_handler_closes_only_that_connection(tmp_path, is_secured):
    if is_secured:  # Without a token nothing is written, so the lane sends at once.
        places = [place for place, port in PLACES.items() if port == "rest" and "Lane.send" not in place]
    else:
        places = [place for place in PLACES if "TlsLayer" not in place]
    with soaking(tmp_path, 1, is_secured=is_secured) as soak:
        for count, place in enumerate(places, 1):
            soak.wait_for_sockets()  # The end of an earlier connection must not meet the error.
            (tmp_path / place).touch()
            call_until_closed(soak, PLACES[place])
            assert (soak.sample().errors, (tmp_path / place).exists()) == (count, False), place
        with soak.client() as client:
            assert client.set("k", "still served")
        assert soak.node.end() == 0
        first = next(line for line in soak.node.output().splitlines() if CONNECTION_ERROR in line)
        assert f"AssertionError: planted in {places[0]}" in first


@pytest.mark.usefixtures("planted")
@pytest.mark.parametrize(
    "place", [*RETRIED, *(each for each in PLACES if each.endswith((".find", ".feed", ".receive", ".ended")))]
)
def test_a_failed_assertion_in_the_state_machine_stops_the_node_even_within_a_request(tmp_path, place):
    with soaking(tmp_path, 1, is_secured=False) as soak:
        (tmp_path / place).write_text(OF_THE_STATE)
        call_until_closed(soak, PLACES.get(place, "rest"))
        assert soak.node.wait() == NodeExit.BROKEN
        assert "entry 0 comes after 0 was applied" in soak.node.output()
