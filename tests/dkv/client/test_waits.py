"""How waits end, how fast they dial, and that they leave the client's other calls alone."""

import asyncio
import math
import resource
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from functools import partial

import pytest

from dkv.api.routes.waits import LAST_READ_S
from dkv.client import AsyncClient, BadArgument, Client, ClientClosed, waits
from dkv.client.kernel.retry import Retry
from dkv.client.locking import locks
from dkv.client.open_waits import Waits
from dkv.client.requests import calls
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Done, Failed, Failure, Raise, Send, Wait
from dkv.client.transport import dialling_aio, pacing, pool_sync
from dkv.client.transport.dialling import not_connected
from dkv.client.waits import KeyWait
from dkv.client.watches.watching import Watching
from dkv.errors import DkvError, Locked, WaitTimeout
from tests.dkv.client.cancelling import finish_cleanups
from tests.dkv.client.conftest import Answer
from tests.dkv.client.model import NODES, A, Run, refusal, reply
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

SERVED = {"val": "v", "revision": 7, "token": 7, "ttl": 10, "waited": 0}
KINDS = {
    "key": lambda timeout, clock: KeyWait("k", None, None, timeout).waiting(Waits(), clock, 5.0),
    "lock": lambda timeout, clock: locks.Tenure(locks.Terms.of("l", 10, timeout, "me"), clock).taking(),
}
TROUBLES = {
    "down": (0.001, Failed(Failure.NOT_SENT, "refused", is_refused=True)),
    "frozen": (math.inf, None),
    "hanging up": (0.7, Failed(Failure.LOST, "reset")),
    "leaderless": (0.3, reply(*refusal("NO_LEADER", retry_after_s=1.0), leader=None)),
    "full": (0.001, reply(*refusal("BUSY", retry_after_s=1.0))),
    "behind a proxy": (0.001, reply("Bad Gateway", 502)),
}


def wait_out(kind, timeout, answer, addresses=NODES, seed=0):
    """Wait in virtual time → the error, and the time before any release. ``answer(send)`` gives a delay and outcome."""

    def serve(send, trace, deliver):
        delay_s, outcome = answer(send)
        run.after(delay_s, partial(deliver, outcome))

    def ask(call, timeout_s):
        if call.request.method == "DELETE":
            return False
        run.call(call, timeout_s)
        run.finish()
        trace = run.traces[-1]
        run.now = trace.began_at + trace.took_s
        if isinstance(trace.end, Raise):
            raise trace.end.error
        return trace.end.value

    def sleep(seconds):
        run.now += seconds

    run = Run(serve, seed, addresses)
    try:
        locks.drive(KINDS[kind](timeout, lambda: run.now), ask, sleep)
    except DkvError as error:
        return error, run.now
    return None, run.now


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_wait_ends_within_a_second_of_its_timeout_whatever_the_nodes_do(kind, trouble):
    for addresses in (NODES, (A,)):
        for timeout in (0.01, 1, 5.1, 45):
            error, took_s = wait_out(kind, timeout, lambda send: TROUBLES[trouble], addresses)
            assert waits.is_outage(error)
            assert timeout <= took_s < timeout + 1


@pytest.mark.parametrize("status", [200, 403, 404])
def test_a_wait_for_a_key_gives_up_early_at_a_server_that_is_not_a_dkv_node(status):
    error, took_s = wait_out("key", 600, lambda send: (0.001, reply("<html>", status)))
    assert "is this the address of a dkv node?" in error.message
    assert took_s < 15


@pytest.mark.parametrize("kind", KINDS)
def test_a_wait_with_a_timeout_of_zero_still_makes_one_full_attempt(kind):
    assert wait_out(kind, 0, lambda send: (2.0, reply(SERVED))) == (None, 2.0)


@pytest.mark.parametrize(("kind", "expected"), [("key", WaitTimeout), ("lock", Locked)])
def test_a_wait_still_accepts_a_reply_that_arrives_shortly_after_the_timeout(kind, expected):
    error, _ = wait_out(kind, 1, lambda send: (1.7, reply(*refusal(expected.code))))
    assert isinstance(error, expected)


@pytest.mark.parametrize("client_timeout_s", [0.01, 0.25, 0.4, 1, 5, 600])
def test_a_wait_sends_one_request_per_poll_interval_regardless_of_the_client_timeout(monkeypatch, client_timeout_s):
    def answer(send):
        if not send.is_long:
            return 0.0, reply({"members": [{"rest": node, "voter": True} for node in NODES]})
        polls.append(send)
        allowed_s = float(send.request_within(send.timeout_s).headers["X-DKV-Timeout"]) - LAST_READ_S
        return max(0.0, min(send.wait_s, allowed_s)) + 0.002, reply(*refusal("WAIT_TIMEOUT"))

    def steps(timeout, clock):
        return KeyWait("k", None, None, timeout).waiting(Waits(), clock, client_timeout_s)

    polls = []
    monkeypatch.setitem(KINDS, "key", steps)
    assert isinstance(wait_out("key", 12, answer)[0], WaitTimeout)
    assert len(polls) == 3


@pytest.mark.parametrize("frozen", NODES)
@pytest.mark.parametrize("timeout", [0.1, 3, None])
def test_a_wait_finds_an_existing_key_despite_one_frozen_node(frozen, timeout):
    assert wait_out("key", timeout, lambda send: (math.inf if send.node == frozen else 0.01, reply(SERVED)))[0] is None


@pytest.mark.parametrize(("left_s", "told"), [(7.0, "7.5"), (4.0, "2.400"), (0.0, "0.010")])
def test_a_delayed_poll_lowers_its_timeout_header_to_the_remaining_time(left_s, told):
    send = Send(A, Request("GET", "/", headers={"X-DKV-Timeout": "7.5"}), 7.5, wait_s=5.0)
    assert send.request_within(left_s).headers == {"X-DKV-Timeout": told}


@pytest.mark.parametrize("timeout", [timedelta(-1), timedelta.max, "", -1, math.nan])
def test_a_wait_refuses_a_timeout_that_is_not_a_number_of_seconds(connect, node, timeout):
    with pytest.raises(BadArgument, match="number of seconds"):
        connect(node.address)("wait", "k", timeout=timeout)


def test_a_watch_that_no_node_accepts_fails_at_its_own_timeout(node, dead_address):
    node.script = [Answer(silent=True)]
    with Client([node.address, dead_address], timeout=10**6) as client, pytest.raises(DkvError, match="watch"):
        client.watch(timeout=0.01)


# Closing


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("answer", [Answer(silent=True), Answer(cut_to=0)], ids=["frozen", "down"])
@pytest.mark.parametrize("flavour", [Client, AsyncClient])
@pytest.mark.asyncio
async def test_closing_the_client_ends_a_wait_that_no_node_answers(node, flavour, answer, kind, monkeypatch):
    monkeypatch.setattr(locks, "POLL_S", 3600.0)
    monkeypatch.setattr(locks, "RELEASE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(Waits, "key_poll_s", lambda waits: 3600.0)
    node.script, client = [answer], flavour(node.address)
    call = asyncio.to_thread if flavour is Client else lambda method: method()
    enter = getattr(client.lock("l"), "__enter__" if flavour is Client else "__aenter__")
    wait = asyncio.create_task(call(partial(client.wait, "k") if kind == "key" else enter))
    await asyncio.to_thread(node.wait_for_requests, 1)
    await call(client.close)
    with pytest.raises(ClientClosed):
        await asyncio.wait_for(wait, PATIENCE_S)
    await asyncio.to_thread(finish_cleanups)
    node.script = [Answer(body=SERVED)]
    assert (await call(partial(client.wait, "k"))).value == "v"
    await call(client.close)


@pytest.mark.asyncio
async def test_closing_the_client_in_another_event_loop_does_not_end_a_wait(node):
    node.script = [Answer(409, refusal("WAIT_TIMEOUT")[0])]
    async with AsyncClient(node.address) as client:
        wait = asyncio.create_task(client.wait("k"))
        await asyncio.to_thread(node.wait_for_requests, 1)
        await asyncio.to_thread(asyncio.run, client.close())
        node.script = [Answer(body=SERVED)]
        assert (await wait).value == "v"


# Many waits


@pytest.mark.parametrize(("count", "poll_s", "sleep_s"), [(1, 5, 0.1), (1000, 5, 0.5), (2000, 10, 1), (10_000, 30, 2)])
def test_poll_and_sleep_intervals_grow_with_the_number_of_open_waits(count, poll_s, sleep_s):
    many = Waits()
    many.open.update(range(count))
    assert (many.key_poll_s(), many.sleep_s(0.1), many.sleep_s(0.1, left_s=0.2)) == (poll_s, sleep_s, 0.1)


@pytest.mark.parametrize("trouble", ["full", "hanging up"])
@pytest.mark.parametrize("poll", [calls.wait("k", {}, 5), locks.ask("l", "me", 10, 5, "", "id")], ids=KINDS)
def test_failed_waits_at_the_leader_do_not_divert_writes_to_other_nodes(poll, trouble):
    def serve(send, trace, deliver):
        delay_s, outcome = 0.001, reply(SERVED) if send.node == A else reply(*refusal("NOT_LEADER", A))
        if send.is_long:
            delay_s, outcome = TROUBLES[trouble] if send.node == A else (math.inf, None)
        run.after(delay_s, partial(deliver, outcome))

    run = Run(serve)
    for number in range(50):
        run.after(number / 10, partial(run.call, poll, 10))
        run.after(number / 10, partial(run.call, calls.put("k", "v", cas=None, ttl_s=None, id="one")))
    run.finish()
    assert all(isinstance(each.end, Done) and each.took_s < 0.01 for each in run.traces if each.call is not poll)


def test_a_watch_refused_as_busy_is_retried_without_blaming_the_node():
    run = Run(None)
    first, second = (Watching("", None, run.nodes, Retry(), run.rng, now=0, first_s=5) for _ in range(2))
    first.next_step(0)
    node = second.next_step(0).node
    first.opened(1)
    second.queued(6)
    second.refused(TROUBLES["full"][1], 6)
    assert not run.nodes.is_excluded(node, 6)
    assert isinstance(second.next_step(6), Wait)


def test_a_queued_watch_picks_a_node_again_if_another_watch_failed_at_the_same_node():
    run = Run(None, addresses=(A,))
    first, second = (Watching("", None, run.nodes, Retry(), run.rng, now=0, first_s=5) for _ in range(2))
    assert first.next_step(0).node == second.next_step(0).node
    assert not second.should_choose_again(1)
    first.broke("timed out", 2)
    assert second.should_choose_again(2)
    second.next_step(2)
    assert not second.should_choose_again(2), "there is no better node"
    del first
    assert second.next_step(2).watches == 1


@pytest.mark.plain
@pytest.mark.parametrize("flavour", [Client, AsyncClient])
@pytest.mark.asyncio
async def test_waits_open_only_a_few_connections_at_a_time_and_do_not_block_other_calls(node, flavour, monkeypatch):
    monkeypatch.setattr(pacing, "PERMITS", 3)
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", PATIENCE_S)
    dials, accepts, dial, start_connection = [], threading.Event(), pool_sync.dial, dialling_aio.start_connection

    def stall():
        dials.append(time.monotonic())
        accepts.wait(PATIENCE_S)

    async def start_slowly(*arguments, **options):
        await in_thread(stall)
        return await start_connection(*arguments, **options)

    with ThreadPoolExecutor(20) as threads:
        client, in_thread = (
            flavour(node.address, PATIENCE_S),
            partial(asyncio.get_running_loop().run_in_executor, threads),
        )
        call = in_thread if flavour is Client else lambda method, *arguments: method(*arguments)
        await call(client.get, "k")
        monkeypatch.setattr(pool_sync, "dial", lambda *arguments: stall() or dial(*arguments))
        monkeypatch.setattr(dialling_aio, "start_connection", start_slowly)
        rows = asyncio.gather(*(call(client.wait, "k") for _ in range(12)))
        await in_thread(eventually, lambda: len(dials), 3)
        assert await call(client.get, "k") == "v"
        assert len(dials) == 3
        accepts.set()
        assert {row.value for row in await rows} == {"v"}
        await call(client.close)


@pytest.mark.asyncio
async def test_new_connections_are_rate_limited_even_if_connecting_takes_no_time():
    blocking, permits, began = pacing.Permits(), pacing.AsyncPermits(asyncio.get_running_loop()), time.monotonic()
    for _ in range(3 * pacing.PERMITS):
        with blocking.taken(PATIENCE_S):
            halfway = time.monotonic()
    for _ in range(3 * pacing.PERMITS):
        permits.give_back(await permits.take(PATIENCE_S))
    assert min(halfway - began, time.monotonic() - halfway) > 1.9 * pacing.PERMIT_S_MIN


def test_a_single_wait_works_even_if_the_process_is_near_its_file_limit(connect, node, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (3, 3))
    assert connect(node.address)("wait", "k", timeout=20).value == "v"


def test_many_waits_leave_the_last_file_descriptors_to_other_calls(connect, node, monkeypatch):
    monkeypatch.setattr("dkv.client.transport.pacing.FEW_REQUESTS", -1)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (3, 3))
    client = connect(node.address, retry=Retry(max_attempts=1))
    with pytest.raises(DkvError, match="ulimit"):
        client("wait", "k", timeout=0.01)
    assert (client("get", "k"), len(node.seen)) == ("v", 1)


NO_PERMIT = Failed(Failure.NOT_SENT, "too many of its waits and watches are connecting", is_local=True)


def test_a_thread_that_gets_no_turn_to_connect_fails_without_blaming_the_node():
    permits = pacing.Permits()
    with ExitStack() as connecting:
        for _ in range(pacing.PERMITS):
            connecting.enter_context(permits.taken(PATIENCE_S))
        with pytest.raises(pacing.NoPermit) as caught, permits.taken(0.001):
            pytest.fail("it got a permit that is in use")
    assert not_connected(caught.value) == NO_PERMIT
    with permits.taken(PATIENCE_S):
        pass
