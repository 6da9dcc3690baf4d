"""Bulk requests share a node by their costs, and are refused only when they cannot be served in time."""

import asyncio
import heapq
import json
import random
import socket
import struct
from itertools import count

import pytest

from dkv.api.admission import costs
from dkv.api.admission.fair_queue import SAMPLES, SHARED_S, WINDOW_MIN, FairQueue, Job, Window
from dkv.api.admission.limits import Limits
from tests.dkv.api.followers import standing_clock
from tests.waiting import until


def batch(size, cmd="set", **fields):
    return [{"cmd": cmd, "key": f"k{number}", "val": "v", **fields} for number in range(size)]


def offer(queue, cost, now=0.0, timeout_s=5.0, caller=""):
    job = Job(cost.bit_length() // 2, cost)
    job.caller, job.start_by = caller, now + timeout_s
    if not queue.try_start(job, now):
        queue.add(job, now, timeout_s)
    return job


def serve_one(queue, now):
    return queue.remove(next(iter(queue.running)), now)


def test_requests_are_classified_by_cost_according_to_their_commands_and_size():
    def job(body):
        return costs.of_body(json.dumps(body).encode(), is_single=False)

    assert job(batch(8)) is None
    assert job(batch(1, val='"cmd"' * 100)) is None
    assert job(batch(1000)).kind == job(batch(1, val="v" * 1_000_000)).kind != job(batch(100)).kind
    assert job(batch(1000, "renew")).kind != job(batch(1, "renew") + batch(999)).kind


@pytest.mark.parametrize("other", [{"caller": "other"}, {"timeout_s": 2.5}])
def test_a_queue_filled_by_one_caller_still_serves_another_caller_promptly(other):
    queue = FairQueue(1000, 50)
    assert [bool(offer(queue, 1000).retry_after_s) for _ in range(52)] == [False] * 51 + [True]
    job = offer(queue, 1000, **other)
    assert job in serve_one(queue, 0.1) + serve_one(queue, 0.2)


def test_a_full_queue_gives_refused_requests_staggered_retry_after_times():
    queue = FairQueue(1000, 2)
    times_s = [offer(queue, 1000).retry_after_s for _ in range(200)][3:]
    assert times_s[:3] == pytest.approx([0.1, 0.15, 0.2])
    assert max(times_s) == pytest.approx(5.1)
    assert offer(queue, 1000, now=6.0).retry_after_s == pytest.approx(0.1)


@pytest.mark.parametrize("starts", [0, 1, SAMPLES])
def test_retry_after_never_exceeds_three_times_the_request_timeout(starts):
    queue = FairQueue(1000, 1024)
    jobs = [offer(queue, 1000) for _ in range(100)]
    for _ in range(starts):
        serve_one(queue, 0.5)
    jobs += [offer(queue, 1000, now=0.5) for _ in range(2000)]
    queue.take_refused(6.0)
    assert max(job.retry_after_s for job in jobs) == pytest.approx(15)


@pytest.mark.parametrize(("burst", "is_refused"), [(49, False), (80, True)])
def test_queued_requests_are_refused_early_if_they_cannot_be_served_before_the_deadline(burst, is_refused):
    queue = FairQueue(1000, 1000)
    jobs, refused_at = [offer(queue, 1000) for _ in range(burst)], {}
    for step in range(1, 60):
        if queue.running:
            serve_one(queue, step / 10)
        refused_at |= dict.fromkeys(queue.take_refused(step / 10), step / 10)
    assert all(job.started_at <= job.start_by for job in jobs if job not in refused_at)
    assert refused_at.keys().isdisjoint(jobs[:49])
    assert min(refused_at.values(), default=None) == (SAMPLES / 10 if is_refused else None)
    assert all(0 < job.retry_after_s < 5 for job in refused_at)


@pytest.mark.parametrize("seed", range(20))
def test_no_kind_of_request_starves_in_the_queue_under_random_load(seed):
    rng, queue, sizes = random.Random(seed), FairQueue(WINDOW_MIN, 30), (10, 100, 1200, 9000)
    for step in range(400):
        now = step / 50
        if rng.random() < 0.6:
            offer(queue, rng.choice(sizes), now, rng.choice((0.5, 5)), rng.choice("ab"))
        elif queue.running:
            queue.remove(rng.choice([*queue.running] * 5 + [*queue.waiting]), now)
        queue.take_refused(now)
        assert {job.kind for job in queue.waiting} <= {job.kind for job in queue.running}
        assert sum(job.cost for job in queue.running) <= WINDOW_MIN + sum(sizes)
        assert all(job.start_by > now for job in queue.waiting)


@pytest.mark.parametrize(("round_trip_s", "running_max"), [(0.001, 4), (0.2, 24)])
def test_the_concurrency_limit_adapts_to_keep_the_cpu_busy_with_few_running_requests(round_trip_s, running_max):
    """One processor takes 20 ms for each job, which then waits for the round trip."""
    window, ends, numbers, now, free_at, done, running = Window(), [], count(), 0.0, 0.0, 0, []
    while now < 60:
        while 1000 * (len(ends) + 1) <= window.size(now):
            job, free_at = Job(0, 1000), max(free_at, now) + 0.02
            job.started_at = now
            heapq.heappush(ends, (free_at + round_trip_s, next(numbers), job))
        running.append(len(ends))
        now, _, job = heapq.heappop(ends)
        window.record(job, now, is_full=True)
        done += 1
    assert done > 0.8 * 60 / 0.02
    assert max(running) <= running_max


def test_the_concurrency_limit_for_bulk_requests_is_halved_while_cheap_requests_arrive():
    window = Window()
    window.cheap_count = 1
    assert (window.size(0.0), window.size(SHARED_S)) == (WINDOW_MIN // 2, WINDOW_MIN)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "request_",
    [
        ("POST", "/", batch(1000)),
        ("POST", "/v1/txn?replies=false", {"then": batch(1000)}),
        ("PUT", "/v1/kv/k", "v" * 1_000_000),
        ("GET", "/v1/kv/large"),
        ("GET", "/v1/kv?prefix=none"),
        ("GET", "/v1/kv?prefix=large&limit=1"),
        ("POST", "/", [{"cmd": "get", "key": "large"}, {"cmd": "delete", "key": "none"}]),
        ("POST", "/v1/txn", {"then": [{"cmd": "get", "key": "large"}]}),
    ],
    ids=["batch", "txn", "value", "get", "page", "short page", "get in a batch", "get in a txn"],
)
@pytest.mark.slow
async def test_cheap_requests_and_renewals_are_served_while_excess_bulk_requests_are_refused(
    start_edge, request_, caplog
):
    clock = standing_clock()
    async with start_edge(clock=clock, limits=Limits(in_flight_body_bytes_max=8_000_000)) as edge:
        await edge.ask("PUT", "/v1/kv/large", "v" * 1_000_000)
        bulk, gate = edge.server._admission.bulk, asyncio.Event()
        edge.store.gate, edge.store.deadlines = gate, []
        flood = asyncio.gather(*(edge.ask(*request_) for _ in range(16)))
        await until(lambda: bulk.waiting + len(edge.store.deadlines) == 16)
        edge.store.gate, waiting = None, bulk.waiting
        assert waiting >= 6
        assert (await edge.ask("PUT", "/v1/kv/cheap", "v")).status == 200
        for page in ("prefix=cheap&limit=9", "prefix=large&limit=9&keys"):
            assert (await edge.ask("GET", f"/v1/kv?{page}")).status == 200
        assert (await edge.ask("POST", "/", batch(1000, "renew", ttl=10))).status == 200
        clock.now = lambda: 1004.9
        await until(lambda: not bulk.waiting)
        gate.set()
        refusals = [each.body for each in await flood if each.status != 200]
        assert [(each["code"], each["outcome"]) for each in refusals] == [("BUSY", "not_applied")] * waiting
        assert b"dkv_http_queue_refused_total %d.0" % waiting in (await edge.ask("GET", "/metrics")).body
        assert caplog.text.count("mostly from 127.0.0.1") == 1
        assert not bulk.work.running | bulk.memory.running


@pytest.mark.asyncio
async def test_a_queued_write_whose_connection_was_reset_is_not_served(start_edge):
    async with start_edge(clock=standing_clock()) as edge:
        gate, bulk = asyncio.Event(), edge.server._admission.bulk
        edge.store.gate = gate
        running = asyncio.gather(*(edge.ask("PUT", "/v1/kv/a", "v" * 1_000_000) for _ in range(2)))
        await until(lambda: len(edge.store.deadlines) == 2)
        _, writer = await asyncio.open_connection(*edge.rest.split(":"))
        writer.write(b"PUT /v1/kv/b HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n" + b"v" * 1_000_000)
        await until(lambda: bulk.work.waiting)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()
        await until(lambda: edge.server._watches.streams.places.taken == 2)
        gate.set()
        await running
        await until(lambda: not edge.server._admission.in_flight)
        assert len(edge.store.deadlines) == 2


@pytest.mark.asyncio
async def test_stalled_bulk_requests_do_not_block_new_bulk_requests(start_edge, monkeypatch):
    monkeypatch.setattr("dkv.api.admission.bulk.LATE_TICK_S", 60)  # On a busy machine, no request counts as stalled.
    async with start_edge() as edge:
        gate = edge.store.gate = asyncio.Event()
        stalled = asyncio.gather(*(edge.ask("POST", "/", batch(1000)) for _ in range(2)))
        await until(lambda: len(edge.store.deadlines) == 2)
        edge.store.gate = None
        assert (await edge.ask("POST", "/", batch(1000), X_DKV_Timeout="60")).status == 200
        gate.set()
        await stalled


@pytest.mark.asyncio
async def test_a_connection_reset_before_it_was_accepted_has_an_empty_client_address(start_edge):
    async with start_edge(fast_lane=True) as edge:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            with socket.create_connection(listener.getsockname()) as gone:
                gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            accepted, _ = listener.accept()
        _, lane = await asyncio.get_running_loop().connect_accepted_socket(edge.server._lanes.lane, accepted)
        await until(lambda: lane not in edge.server._lanes.open)
        assert lane.client() == ""
