"""The time for which a client's own event loop is blocked is held against no node, and no call that waits its turn."""

import asyncio
import time

import pytest

from dkv.client import AsyncClient, Timeout, UnknownOutcome
from dkv.client.kernel.admission import OVERLOADED_CALLS_MIN, SHARED_CALLS_MAX, Queue, Ticket
from dkv.client.kernel.core import Operation
from dkv.client.kernel.retry import Retry
from dkv.client.requests import calls
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure
from dkv.slots import HOME
from tests.dkv.client.model import A, Run


def after_timeout(failure, blocked_s, id="id"):
    run = Run(None)
    run.nodes.leader = A
    operation = Operation(calls.put("k", "v", cas=None, ttl_s=None, id=id), run.nodes, Retry(), run.rng, deadline=5.0)
    operation.start(0.0)
    operation.note_blocked(blocked_s)
    return run.nodes, operation.advance(Failed(failure, TIMED_OUT), 3.0)


@pytest.mark.parametrize("failure", [Failure.NOT_SENT, Failure.SILENT])
@pytest.mark.parametrize(("blocked_s", "is_blamed"), [(0.2, True), (2.0, False)])
def test_a_node_is_not_excluded_for_a_timeout_caused_by_a_blocked_event_loop(failure, blocked_s, is_blamed):
    nodes, step = after_timeout(failure, blocked_s)
    assert (nodes.is_excluded(A, 3.0), step.node != A) == (is_blamed, is_blamed)


def test_a_write_without_an_id_is_not_retried_after_the_event_loop_was_blocked():
    assert isinstance(after_timeout(Failure.SILENT, 3.0, id="")[1].error, UnknownOutcome)


@pytest.mark.parametrize(
    ("overloads", "sizes"),
    [("yynnnnn", [1024, 128, 128, 256, 512, 1024, 24]), ("y" * 18, [1024, *[OVERLOADED_CALLS_MIN] * 16, 24])],
)
def test_the_client_runs_fewer_concurrent_calls_while_the_event_loop_is_overloaded(overloads, sizes):
    queue = Queue(SHARED_CALLS_MAX)
    running = [queue.enter() for _ in range(SHARED_CALLS_MAX)]
    queue.waiting.extend(Ticket(0.0, 5.0, lambda: running.append(True)) for _ in range(sum(sizes[1:])))
    for overload, size in zip(overloads, sizes, strict=True):
        assert len(running) == size
        running.clear()
        for _ in range(size):
            queue.leave(0.0, is_overloaded=overload == "y")
    assert (running, queue.in_progress) == ([], 0)


@pytest.mark.asyncio
async def test_queued_calls_still_succeed_after_the_event_loop_is_blocked_past_their_timeout(node, monkeypatch):
    monotonic = time.monotonic

    async def block():
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 601)

    async with AsyncClient(node.address, timeout=600, clock=lambda: time.monotonic()) as client:
        await client.set("k", "v")
        await client.close()  # The first call of the burst has to connect.
        (await client._resources()).admission.queue(HOME, "log").limit = 1
        sets = [client.set("k", "v") for _ in range(9)]
        first, *waiting, _ = await asyncio.gather(*sets, block(), return_exceptions=True)
    assert waiting == [7] * 8
    assert isinstance(first, Timeout)
    assert "event loop was blocked" in first.message
