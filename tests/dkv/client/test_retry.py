"""By default only a call's timeout ends its attempts. Which calls end sooner, and how fast any of them retries."""

import random

import pytest
from msgspec.structs import replace

from dkv.cli.commands import Options
from dkv.client import Client, Retry, Unreachable
from dkv.client.kernel.retry import LIMITED_ATTEMPTS
from dkv.client.locking import locks
from dkv.client.requests import calls
from dkv.client.requests.steps import Done, Failed, Failure, Raise, Send
from tests.dkv.client.conftest import Answer
from tests.dkv.client.model import NODES, A, B, C, Run, refusal, reply

DEAD = Failed(Failure.NOT_SENT, "refused")
GET = calls.get("k", "linearizable")
SET = calls.put("k", "v", cas=None, ttl_s=None, id="one")


def in_outage(client, call, timeout_s):
    """Return the number of attempts and the seconds after which ``call`` gives up, if no node is running."""
    with client:
        began_at = now = client._clock()
        client._session.nodes.marks.hear({"x-dkv-mark": "1000"}, now)
        operation = client._session.operation(call, None, now + timeout_s)
        step = operation.start(now)
        while not isinstance(step, Raise):
            now += 0 if isinstance(step, Send) else step.seconds
            step = operation.advance(DEAD if isinstance(step, Send) else None, now)
    return operation._attempts.count, now - began_at


def client(timeout_s, retry=None):
    return Client(NODES, timeout_s, retry=retry, rng=random.Random(1), clock=lambda: 0.0)


def test_a_call_ends_under_a_frozen_clock(connect, dead_address):
    with pytest.raises(Unreachable):
        connect(dead_address, clock=lambda: 0.0, retry=Retry(base_s=0.001, max_s=0.001))("get", "k")


@pytest.mark.parametrize("call", [GET, SET, calls.leader(), calls.transfer(None), calls.wait("k", {}, 0)])
def test_a_call_retries_until_the_clients_timeout(call):
    _, took_s = in_outage(client(90), call, 90)
    assert 89 < took_s <= 90


@pytest.mark.parametrize(
    ("call", "client_timeout_s"),
    [
        (calls.transfer(None), 5),
        (calls.move_slots([1], 2), 5),
        (calls.wait("k", {}, 10), 90),
        (locks.ask("jobs", "id", 10, 10, "me", "one"), 90),
        (locks.renew("jobs", "id", 10, 7), 90),
        (replace(locks.give_back("jobs", "id"), is_release=True), 90),
    ],
)
def test_long_changes_polls_renewals_and_releases_give_up_sooner(call, client_timeout_s):
    attempts, took_s = in_outage(client(client_timeout_s), call, 30)
    assert attempts == LIMITED_ATTEMPTS
    assert took_s < 10


@pytest.mark.parametrize("call", [GET, calls.transfer(None), calls.wait("k", {}, 10)])
@pytest.mark.parametrize("max_attempts", [3, 30])
def test_a_programs_own_limit_holds_for_every_call(call, max_attempts):
    assert in_outage(client(60, Retry(max_attempts)), call, 90)[0] == max_attempts


@pytest.mark.parametrize("call", [GET, calls.transfer(None)])
def test_a_command_retries_for_long_only_with_a_timeout(call):
    def options(timeout_s):
        return Options(list(NODES), timeout_s, json=False, color=False)

    assert in_outage(options(None).client(), call, 30)[0] == LIMITED_ATTEMPTS
    assert in_outage(options(60).client(), call, 60)[1] > 59


@pytest.mark.parametrize("addresses", [NODES, (A,)])
@pytest.mark.parametrize("call", [GET, SET], ids=["get", "set"])
def test_a_call_waits_for_a_cluster_that_starts_a_minute_later(call, addresses):
    def serve(send, trace, deliver):
        outcome = DEAD if run.now < 60 else reply({"val": "v", "revision": 7, "found": True})
        run.after(0.001, lambda: deliver(outcome))

    run = Run(serve, addresses=addresses)
    run.call(call, timeout_s=90)
    run.finish()
    assert isinstance(run.traces[0].end, Done)
    assert 60 < run.traces[0].took_s < 62


def test_both_clients_wait_for_a_node_that_is_long_in_starting(node, connect):
    node.script = [Answer(cut_to=0)] * (2 * LIMITED_ATTEMPTS) + node.script
    assert connect(node.address, timeout=90, retry=Retry(base_s=0.001, max_s=0.001))("get", "k") == "v"


NEXT = {A: B, B: C, C: A}
OUTAGES = {
    "dead": lambda node: DEAD,
    "reset": lambda node: Failed(Failure.LOST, "reset"),
    "redirects in a circle": lambda node: reply(*refusal("NOT_LEADER", NEXT[node]), leader=NEXT[node]),
    "redirects to a dead leader": lambda node: DEAD if node == A else reply(*refusal("NOT_LEADER", A)),
    "redirects to a frozen leader": lambda node: None if node == A else reply(*refusal("NOT_LEADER", A)),
    "one frozen and two dead": lambda node: None if node == A else DEAD,
    "no leader": lambda node: reply(*refusal("NO_LEADER"), leader=None),
    "busy": lambda node: reply(*refusal("BUSY")),
    "a proxy's page": lambda node: reply("Bad Gateway", 502),
}


@pytest.mark.parametrize("addresses", [NODES, (B,)], ids=["all", "one"])
@pytest.mark.parametrize("call", [GET, SET], ids=["get", "set"])
@pytest.mark.parametrize("outage", OUTAGES)
def test_attempts_without_a_limit_are_few_in_each_second(outage, call, addresses):
    """A pause is half a second on average, and at most three redirects follow it."""
    attempts = []

    def serve(send, trace, deliver):
        if trace is not None:
            attempts.append(send)
        if (outcome := OUTAGES[outage](send.node)) is not None:
            run.after(0.001, lambda: deliver(outcome))

    run = Run(serve, addresses=addresses)
    run.call(call, timeout_s=90)
    run.finish()
    assert run.traces[0].took_s > 85
    assert len(attempts) < 10 * 90
