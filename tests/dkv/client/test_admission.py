"""More calls than the cluster can take wait their turn, and a limit of the client is named as that."""

import asyncio
import errno
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dkv.client import AsyncClient, Client, Retry, Timeout, Unreachable
from dkv.client.kernel.admission import LARGE, Admission, Queue, Ticket
from dkv.client.transport import pool_aio
from dkv.errors import Outcome
from tests.dkv.client.conftest import Answer
from tests.dkv.client.model import Run


@pytest.mark.parametrize("is_burst", [True, False], ids=["burst", "steady"])
@pytest.mark.parametrize("capacity", [100, 1000])
def test_at_fourfold_overload_most_admitted_calls_finish_within_their_timeout(capacity, is_burst):
    """The cluster serves ``capacity`` calls a second in order, also those whose caller has given up."""
    run, queue, timeout_s, free_at, done = Run(lambda *_: None), Queue(64), 3.0, [0.0], []

    def serve(deadline):
        free_at[0] = max(free_at[0], run.now) + 1 / capacity
        run.after(free_at[0] - run.now, partial(end, run.now, deadline))

    def end(began_at, deadline):
        done.append(run.now <= deadline)
        queue.record(run.now - began_at)
        queue.leave(run.now)

    def call():
        ticket = Ticket(run.now, timeout_s, lambda: ticket.is_admitted and serve(ticket.deadline))
        serve(ticket.deadline) if queue.enter() else queue.waiting.append(ticket)

    for number in range(12 * capacity):
        run.after(0 if is_burst else number / capacity / 4, call)
    run.finish()
    assert sum(done) >= timeout_s * capacity / 2
    assert sum(done) >= 0.9 * len(done)
    assert (queue.in_progress, len(queue.waiting)) == (0, 0)


@pytest.mark.parametrize(
    ("name", "usual_s", "left_s", "is_admitted"),
    [(LARGE, 0.7, 1.0, False), (LARGE, 0.7, 1.5, True), (LARGE, 9.0, 2.5, True), ("", 0.7, 1.0, True)],
)
def test_a_queued_large_call_is_not_sent_if_too_little_time_remains_to_complete_it(name, usual_s, left_s, is_admitted):
    queue, ticket = Admission().queue(1, name), Ticket(0.0, 5.0, lambda: None)
    for _ in range(100):
        queue.record(usual_s)
    queue.enter()
    queue.waiting.append(ticket)
    queue.leave(5.0 - left_s)
    assert ticket.is_admitted is is_admitted


def test_after_a_stall_the_newest_call_is_admitted_first_and_the_others_stay_queued():
    queue = Queue(1)
    queue.enter()
    oldest, middle, youngest = tickets = [Ticket(began_at, 4.0, lambda: None) for began_at in (0.0, 0.5, 1.0)]
    queue.waiting.extend(tickets)
    queue.record(100.0)
    queue.leave(3.0)
    assert (youngest.is_admitted, list(queue.waiting)) == (True, [oldest, middle])


def test_an_admission_granted_to_a_cancelled_call_passes_to_the_next_call():
    queue = Queue(1)
    assert [queue.enter(), queue.enter()] == [True, False]
    gone, cancelled, last = tickets = [Ticket(0.0, 5.0, lambda: None) for _ in range(3)]
    queue.waiting.extend(tickets)
    queue.withdraw(gone, 0.0)
    queue.leave(0.0)
    assert [ticket.is_admitted for ticket in tickets] == [False, True, False]
    queue.withdraw(cancelled, 0.0)
    assert (last.is_admitted, queue.in_progress) == (True, 1)


def test_threads_wait_at_the_clients_concurrency_limit_and_a_timeout_error_blames_the_limit(node):
    with Client(node.address, timeout=60.0) as client, ThreadPoolExecutor(8) as threads:
        queue = client._process_states.get().admission.queue(1, "linearizable")
        queue.limit = 1
        assert list(threads.map(client.get, ["k"] * 40)) == ["v"] * 40
        assert (node.connections, queue.in_progress) == (1, 0)
        queue.limit, client._session.timeout_s = 0, 0.01
        with pytest.raises(Timeout, match="limit of its own") as refused:
            client.get("k")
        assert refused.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.asyncio
async def test_tasks_wait_at_the_clients_concurrency_limit_and_a_timeout_error_blames_the_limit(node):
    async with AsyncClient(node.address, timeout=60.0) as client:
        queue = (await client._resources()).admission.queue(1, "linearizable")
        queue.limit = 1
        tasks = [asyncio.create_task(client.get("k")) for _ in range(40)]
        await asyncio.sleep(0)
        tasks.pop(1).cancel()
        assert await asyncio.gather(*tasks) == ["v"] * 39
        assert (node.connections, queue.in_progress) == (1, 0)
        queue.limit, client._session.timeout_s = 0, 0.01
        with pytest.raises(Timeout, match="limit of its own"):
            await client.get("k")


@pytest.mark.asyncio
async def test_lock_waits_do_not_use_up_the_connection_limit_of_other_calls(node, monkeypatch):
    monkeypatch.setattr(pool_aio, "CONNECTIONS_MAX", 2)
    answer, node.script = node.script[0], [Answer(silent=True)]
    async with AsyncClient(node.address, timeout=60.0) as client:
        waiters = [asyncio.create_task(client.lock("jobs").__aenter__()) for _ in range(5)]
        await asyncio.to_thread(node.wait_for_requests, 5)
        node.script = [answer]
        assert await client.get("k") == "v"
        for waiter in waiters:
            waiter.cancel()
        await asyncio.gather(*waiters, return_exceptions=True)


def test_running_out_of_file_descriptors_does_not_mark_the_node_as_suspect(node, connect, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("dkv.client.transport.lookups._literal", fail)
    client = connect(node.address, timeout=60.0, retry=Retry(2))
    with pytest.raises(Unreachable, match=r"limit of its own.*ulimit"):
        client("get", "k")
    assert not client.client._session.nodes.latencies.of_node(node.address).is_suspect
