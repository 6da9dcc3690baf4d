"""Requests with ``Keep-Alive: delay=`` begin together, and are then served like any other."""

import asyncio
from types import SimpleNamespace

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.delays import BODY_BYTES_MAX, REQUESTS_MAX, Delays
from dkv.api.exchange import KEEP_ALIVE, Exchange
from dkv.protocol.delays import DELAY_S_MAX, allowed_s, delay_s_for
from dkv.runtime.metrics import Metrics
from tests.waiting import eventually

RENEWAL = {"cmd": "renew", "key": "k", "ttl": 10}


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("", 0), ("0.1", 0.1), ("60", DELAY_S_MAX), ("inf", DELAY_S_MAX), ("-1", 0), ("nan", 0), ("soon", 0)],
)
def test_a_delay_is_limited_and_an_invalid_one_is_ignored(text, seconds):
    assert (allowed_s(f"delay={text}"), allowed_s(f"timeout={text}")) == (seconds, 0)


@pytest.mark.parametrize(("ttl_s", "delay_s"), [(0.3, 0), (4, 0), (5, 0.15), (7.5, 0.25), (3600, 0.25)])
def test_a_renewal_allows_at_most_a_thirtieth_of_its_time_to_live_and_a_quarter_of_a_second(ttl_s, delay_s):
    assert delay_s_for(ttl_s) == pytest.approx(delay_s)


class Node:
    """Delays requests on a clock that only the test moves."""

    def __init__(self, monkeypatch):
        self.now, self.begun, self.timers = 0.0, [], {}
        self.delays = Delays(SimpleNamespace(now=lambda: self.now), lambda: "ab")
        monkeypatch.setattr(asyncio, "get_running_loop", lambda: self)

    def call_later(self, seconds, action):
        timer = object()
        self.timers[timer] = (self.now + seconds, action)
        return SimpleNamespace(cancel=lambda: self.timers.pop(timer))

    def ask(self, delay, body=b""):
        exchange = Exchange("POST", "/", {KEEP_ALIVE: f"delay={delay}"}, "r", self.now, Metrics("0").route("/"))
        exchange.content = body
        return self.delays.add(exchange, lambda: self.begun.append(exchange))

    def fire(self, late_s=0.0):
        ((due_at, action),) = self.timers.values()
        self.now = due_at + late_s
        action()
        return due_at


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


@pytest.mark.plain
@pytest.mark.parametrize(("second", "ends_at"), [("0.25", 0.25), ("0.0625", 0.1875)])
def test_all_delayed_requests_begin_when_the_first_delay_ends(node, second, ends_at):
    node.ask("0.25")
    node.now = 0.125
    node.ask(second)
    assert not node.begun
    assert node.fire() == ends_at
    assert [each.started for each in node.begun] == [ends_at, ends_at]
    assert node.begun[0].reply_headers == f"X-DKV-Delayed: {ends_at:.3f}\r\nX-DKV-Members: ab\r\n"


@pytest.mark.plain
def test_time_beyond_the_allowed_delay_counts_as_latency(node):
    node.ask("0.25")
    node.fire(late_s=2)
    assert node.begun[0].started == 0.25


@pytest.mark.plain
def test_many_requests_begin_at_once_and_a_large_one_is_not_delayed(node):
    assert not node.ask("0.25", b"x" * (BODY_BYTES_MAX + 1))
    assert all(node.ask("0.25") for _ in range(REQUESTS_MAX))
    assert (node.fire(), len(node.begun)) == (0.0, REQUESTS_MAX)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("method", "target", "body", "status"),
    [
        ("POST", "/", RENEWAL, 404),
        ("POST", "/?atomic=false", [RENEWAL] * 20, 200),
        ("PUT", "/v1/locks/l?id=0123456789abcdef&ttl=10", None, 200),
        ("POST", "/", b"{", 400),
    ],
)
async def test_a_delayed_request_gets_its_usual_reply_with_its_delay_and_the_members_digest(
    start_edge, method, target, body, status
):
    async with start_edge() as edge:
        answer = await edge.ask(method, target, body, Keep_Alive="delay=0.05")
        usual = await edge.ask(method, target, body)
        members = await edge.ask("GET", "/nodes")
    assert (answer.status, usual.status) == (status, status)
    assert 0.04 <= float(answer.headers["X-DKV-Delayed"]) <= 0.05
    assert answer.headers["X-DKV-Members"] == members.headers["X-DKV-Members"] == "0123abcd"
    assert "X-DKV-Delayed" not in usual.headers


@pytest.mark.plain
@pytest.mark.asyncio
async def test_a_delayed_request_keeps_no_other_out_and_is_refused_as_soon_as_the_node_stops(start_edge, monkeypatch):
    monkeypatch.setattr("dkv.protocol.delays.DELAY_S_MAX", 600)
    async with start_edge(limits=Limits(in_flight_max=1)) as edge:
        delayed = asyncio.create_task(edge.ask("POST", "/", RENEWAL, Keep_Alive="delay=600"))
        await asyncio.to_thread(eventually, lambda: len(edge.server._delays._delayed), 1)
        assert (await edge.ask("PUT", "/v1/kv/other", "v")).status == 200
        edge.server.drain()
        assert (await delayed).body["code"] == "SHUTTING_DOWN"
        assert len(edge.store.writes) == 1
