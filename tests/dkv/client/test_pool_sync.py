"""What the blocking client reports if its deadline passes before the thread that connects and sends has reported."""

import math
import threading
from contextlib import closing

import pytest

from dkv.client import Client, Unreachable
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure, Send
from dkv.client.transport import dialling, pool_sync
from dkv.errors import Outcome


@pytest.fixture
def may_go_on():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def pool():
    with closing(pool_sync.Pool(threading.RLock())) as pool:
        yield pool


def delay_dials(monkeypatch, may_go_on):
    """Make each dial wait, as it does in a thread that gets no CPU."""

    def dial_later(*arguments):
        assert may_go_on.wait(60)
        return dialling.dial(*arguments)

    monkeypatch.setattr(pool_sync, "dial", dial_later)


def begin_in_thread(pool, node):
    exchanges = []
    pool.begin(Send(node.address, Request("POST", "/set"), timeout_s=0.05, wake_s=60), exchanges)
    return exchanges


def test_a_request_that_has_no_connection_by_its_deadline_is_not_sent(pool, node, may_go_on, monkeypatch):
    delay_dials(monkeypatch, may_go_on)
    monkeypatch.setattr(pool, "_release", lambda _: None)  # The thread may go on before the caller abandons it.
    exchanges = begin_in_thread(pool, node)
    exchange, sending = exchanges[0], exchanges[0].sending

    _, outcome = pool.next_end(exchanges, math.inf)
    may_go_on.set()
    assert sending.acquire(timeout=60)
    exchange.connection.discard()

    assert outcome == Failed(Failure.NOT_SENT, TIMED_OUT)
    assert exchange.outcome == Failed(Failure.NOT_SENT, "the call timed out"), "the thread has not sent it either"


def test_a_request_that_times_out_during_sending_is_reported_as_unanswered_rather_than_unsent(
    pool, node, may_go_on, monkeypatch
):
    has_begun = threading.Event()

    def send(*_):
        has_begun.set()
        assert may_go_on.wait(60)

    monkeypatch.setattr(pool_sync.Connection, "send", send)
    exchanges = begin_in_thread(pool, node)
    assert has_begun.wait(60)
    assert pool.next_end(exchanges, math.inf)[1] == Failed(Failure.SILENT, TIMED_OUT)


@pytest.mark.parametrize("call", [("get", "k"), ("set", "k", "v")], ids=["read", "write"])
def test_a_call_that_is_still_connecting_at_its_deadline_has_sent_nothing(node, may_go_on, monkeypatch, call):
    with Client(node.address, timeout=60) as client:
        client.set("k", "v")  # The client has a mark now, so that the next write is its first request.
        client.close()
        client._session.timeout_s = 0.1
        delay_dials(monkeypatch, may_go_on)
        with pytest.raises(Unreachable, match="nothing was sent") as raised:
            getattr(client, call[0])(*call[1:])
    assert raised.value.outcome is Outcome.NOT_APPLIED
