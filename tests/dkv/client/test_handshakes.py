"""However many calls wait for a busy node, a pool makes only a few TLS connections to it at once."""

import asyncio
import socket
import ssl

import pytest

from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure, Send
from dkv.client.transport.pool_aio import HANDSHAKES_MAX, Pool

pytestmark = pytest.mark.asyncio


async def ask_many(address):
    """Return the outcomes of 100 calls at once, and how often they dialled."""
    dials = []

    def make_socket(found):
        dials.append(found)
        return socket.socket(*found[:3])

    pool = Pool(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), make_socket)
    outcomes = await asyncio.gather(*(pool.exchange(Send(address, Request("GET", "/"), 60)) for _ in range(100)))
    await pool.close()
    return outcomes, len(dials)


async def test_concurrent_handshakes_to_a_silent_node_are_limited_and_all_calls_time_out():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        outcomes, dials = await ask_many(f"127.0.0.1:{silent.getsockname()[1]}")

    assert dials == HANDSHAKES_MAX
    assert set(outcomes) == {Failed(Failure.NOT_SENT, TIMED_OUT)}


async def test_a_refused_connection_attempt_lets_the_next_waiting_call_connect(dead_address, monkeypatch):
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", 60)
    outcomes, dials = await ask_many(dead_address)

    assert dials == 100
    assert all(outcome.is_refused for outcome in outcomes)
