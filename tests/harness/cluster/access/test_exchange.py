"""The blocking HTTP client: whole replies or none, and connections that are kept."""

import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.cluster.access.exchange import ADVICE_AS_COMMANDS, KeptConnections, Reply, Unanswered, exchange

from dkv.cluster import membership

WAIT_S = 60.0
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n"


@contextmanager
def asked(**options: Any) -> Iterator[tuple[socket.socket, Future[Reply]]]:
    """The node's end of a connection on which a request has come, and what the client will make of the answer."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        reply = pool.submit(exchange, f"127.0.0.1:{server.getsockname()[1]}", "GET", "/", timeout_s=WAIT_S, **options)
        server.settimeout(WAIT_S)
        with server.accept()[0] as node:
            node.settimeout(WAIT_S)
            assert node.recv(4096).startswith(b"GET / ")
            yield node, reply


def test_a_non_json_reply_body_is_returned_as_raw_bytes() -> None:
    with asked() as (node, reply):
        node.sendall(HEAD % 2 + b"\xff\x01")
        assert (reply.result().body, reply.result().raw) == (None, b"\xff\x01")


@pytest.mark.parametrize(("answer", "why"), [(HEAD % 4 + b"ab", "IncompleteRead"), (HEAD % 9 + b"x" * 9, "8 bytes")])
def test_an_incomplete_reply_raises_the_unanswered_error(answer: bytes, why: str) -> None:
    with asked(bytes_max=8) as (node, reply):
        node.sendall(answer)
        node.shutdown(socket.SHUT_WR)
        with pytest.raises(Unanswered, match=why) as raised:
            reply.result()
    assert raised.value.sent


def test_a_keep_alive_connection_is_reused_for_a_request_to_another_path() -> None:
    kept = KeptConnections()
    with asked(kept=kept) as (node, reply):
        node.sendall(HEAD % 1 + b"1")
        assert reply.result().body == 1
        with ThreadPoolExecutor(1) as pool:
            again = pool.submit(exchange, f"127.0.0.1:{node.getsockname()[1]}", "GET", "/b", None, WAIT_S, kept=kept)
            assert node.recv(4096).startswith(b"GET /b ")
            node.sendall(HEAD % 1 + b"2")
            assert again.result().body == 2
        kept.close()
        assert node.recv(1) == b""


def test_a_connection_in_use_when_the_pool_closes_is_closed_after_its_reply_arrives() -> None:
    kept = KeptConnections()
    with asked(kept=kept) as (node, reply):
        kept.close()
        assert not reply.done()
        node.sendall(HEAD % 1 + b"1")
        assert reply.result().body == 1
        assert node.recv(1) == b""


def test_advice_in_a_nodes_error_is_rewritten_to_name_harness_commands() -> None:
    message = "The leader cannot remove itself: POST /leave to it, or transfer its leadership first."
    assert Reply(409, {"error": message, "code": "MEMBERSHIP_REFUSED"}).error == (
        "The leader cannot remove itself: use `dkv-harness leave`, or `dkv-harness transfer` first. "
        "(MEMBERSHIP_REFUSED)"
    )


@pytest.mark.parametrize("phrase", ADVICE_AS_COMMANDS)
def test_each_phrase_that_the_harness_rewrites_still_occurs_in_the_nodes_source(phrase: str) -> None:
    assert phrase in Path(membership.__file__).read_text()
