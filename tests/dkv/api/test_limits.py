"""Too much, too slow, too late: who is refused, and that nobody keeps a place for ever."""

import asyncio
import json
import resource
from contextlib import ExitStack, closing
from typing import Any

import aiohttp
import pytest

from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import Admission, Limits
from dkv.api.connection import RESERVE_DESCRIPTORS_MAX, Places
from dkv.api.lane import protocol
from dkv.errors import Busy, ShuttingDown
from dkv.node.memory_budget import bodies_bytes_max
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.counters import QueueMeter
from tests.dkv.api.followers import standing_clock
from tests.waiting import until


def test_admission_counts_requests_and_body_bytes_and_refuses_beyond_the_limits() -> None:
    admission = Admission(
        Limits(in_flight_max=2, in_flight_body_bytes_max=100), Bulk(75, MonotonicClock(), QueueMeter())
    )
    admission.enter()
    admission.enter()
    with pytest.raises(Busy):
        admission.enter()
    admission.reserve(60)
    with pytest.raises(Busy):
        admission.reserve(41)
    admission.leave(60)
    assert (admission.in_flight, admission.body_bytes) == (1, 0)
    admission.draining = True
    with pytest.raises(ShuttingDown):
        admission.enter()
    admission.leave(0)
    with pytest.raises(AssertionError):
        admission.leave(0)


@pytest.mark.asyncio
async def test_a_node_at_its_request_limit_answers_429_but_still_serves_metrics(start_edge: Any) -> None:
    async with start_edge(limits=Limits(in_flight_max=1)) as edge:
        edge.store.gate = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(edge.ask("PUT", "/v1/kv/a", "1"))
            await edge.store.entered.wait()
            busy = await edge.ask("PUT", "/v1/kv/b", "1")
            metrics = await edge.ask("GET", "/metrics")
            assert (await edge.ask("GET", "/livez")).status == 200
            edge.store.gate.set()
        assert (busy.status, busy.body["code"], busy.body["outcome"]) == (429, "BUSY", "not_applied")
        assert busy.headers["Retry-After"] == "1"
        assert b"dkv_http_requests_in_flight 1.0" in metrics.body
        assert waiting.result().status == 200
        assert (await edge.ask("PUT", "/v1/kv/b", "1")).status == 200


@pytest.mark.asyncio
async def test_a_large_upload_gets_429_while_other_uploads_use_up_the_memory_limit(start_edge: Any) -> None:
    async with start_edge(limits=Limits(in_flight_body_bytes_max=300_000)) as edge:
        for _ in range(3):
            assert (await edge.ask("PUT", "/v1/kv/a", "x" * 200_000)).status == 200
        edge.store.gate = asyncio.Event()
        edge.store.entered.clear()
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(edge.ask("PUT", "/v1/kv/a", "x" * 200_000))
            await edge.store.entered.wait()
            busy = await edge.ask("PUT", "/v1/kv/b", "x" * 200_000, X_DKV_Timeout="0.1")
            edge.store.gate.set()
        assert (busy.status, busy.body["code"]) == (429, "BUSY")
        assert waiting.result().status == 200


@pytest.mark.asyncio
@pytest.mark.parametrize("quota_bytes", [2**20, 450 * 2**20])
async def test_a_body_of_the_maximum_size_is_admitted_during_a_flood_of_uploads(
    start_edge: Any, quota_bytes: int
) -> None:
    limits = Limits(in_flight_body_bytes_max=bodies_bytes_max(quota_bytes))
    async with start_edge(limits=limits, clock=standing_clock()) as edge:
        admission = edge.server._admission
        with ExitStack() as stack:
            for _ in range(40):
                _, writer = await asyncio.open_connection(*edge.rest.split(":"))
                stack.enter_context(closing(writer))
                writer.write(b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n")
            await until(lambda: admission.in_flight == 40)
            reader, writer = await asyncio.open_connection(*edge.rest.split(":"))
            stack.enter_context(closing(writer))
            head = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
            writer.write(head % limits.body_bytes_max)
            assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"


@pytest.mark.asyncio
async def test_a_draining_node_finishes_running_requests_and_refuses_new_ones(start_edge: Any) -> None:
    async with start_edge(limits=Limits(drain_timeout_s=30.0)) as edge:
        edge.store.gate = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(edge.ask("PUT", "/v1/kv/a", "1"))
            await edge.store.entered.wait()
            edge.server.drain()
            stopping = tasks.create_task(edge.server.stop())
            refused = await edge.ask("PUT", "/v1/kv/b", "1")
            ready = await edge.ask("GET", "/readyz")
            alive = await edge.ask("GET", "/livez")
            assert not stopping.done()
            edge.store.gate.set()
        assert (refused.status, refused.body["code"], refused.body["outcome"]) == (503, "SHUTTING_DOWN", "not_applied")
        assert refused.headers["Connection"] == "close"
        assert (ready.status, ready.body["checks"]["running"]) == (503, "this node is shutting down")
        assert alive.status == 200
        assert waiting.result().status == 200


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_request_still_running_after_the_drain_timeout_is_cut_off(start_edge: Any) -> None:
    async with start_edge(limits=Limits(drain_timeout_s=0.05)) as edge:
        edge.store.gate = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(_outcome(edge.ask("PUT", "/v1/kv/a", "1")))
            await edge.store.entered.wait()
            await edge.server.stop()
        assert waiting.result() == "cut"


async def _outcome(asking: Any) -> str:
    try:
        return str((await asking).status)
    except aiohttp.ClientError:
        return "cut"


@pytest.mark.asyncio
@pytest.mark.slow
async def test_connections_over_the_limit_are_refused_until_others_close(start_edge: Any) -> None:
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        first = await asyncio.open_connection("127.0.0.1", edge.port)
        second = await asyncio.open_connection("127.0.0.1", edge.port)
        async with asyncio.timeout(30.0):
            head, _, body = (await second[0].read()).partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 429 ")
            assert b"\r\nConnection: close" in head
            assert (json.loads(body)["code"], json.loads(body)["outcome"]) == ("BUSY", "not_applied")
            first[1].write(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert (await first[0].read()).startswith(b"HTTP/1.1 200 OK")
        for _, writer in (first, second):
            writer.close()
            await writer.wait_closed()
        assert (await edge.ask("GET", "/livez")).status == 200
        assert "dkv_http_connections_refused_total 1.0" in (await edge.ask("GET", "/metrics")).body.decode()


@pytest.mark.parametrize(
    ("descriptors", "places"),
    [(resource.RLIM_INFINITY, 10_000), (1 << 20, 10_000), (4096, 3840), (1024, 768), (512, 256), (60, 30), (1, 1)],
)
def test_the_connection_limit_leaves_file_descriptors_for_the_log_and_peers(
    monkeypatch: pytest.MonkeyPatch, descriptors: int, places: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (descriptors, descriptors))
    assert Places(10_000).limit == places


@pytest.mark.asyncio
async def test_a_warning_is_logged_if_the_descriptor_limit_allows_few_connections(
    start_edge: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (4096, 4096))
    async with start_edge():
        assert not caplog.messages
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    async with start_edge():
        assert "only 768 clients can be connected at once" in caplog.text


@pytest.mark.asyncio
async def test_a_node_at_its_connection_limit_serves_admin_requests_and_then_disconnects(
    start_edge, monkeypatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64, 64))
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        with ExitStack() as stack:
            for _ in range(3 * RESERVE_DESCRIPTORS_MAX):
                stack.enter_context(closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]))
            wanted = {"GET /livez": 200, "GET /metrics": 200, "GET /status": 200, "POST /leader": 200}
            for line, status in (wanted | {"GET /v1/kv/k": 429, "GET /v1/watch": 429, "GET /docs": 429}).items():
                answer = await edge.ask(*line.split())
                assert (answer.status, answer.headers["Connection"]) == (status, "close"), line


@pytest.mark.asyncio
@pytest.mark.slow
async def test_neither_a_burst_of_clients_nor_a_slow_body_blocks_health_probes(start_edge: Any) -> None:
    async with start_edge(limits=Limits(connections_max=1, body_timeout_s=3600)) as edge:
        with closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]):
            answers = await asyncio.gather(*(edge.ask("GET", path) for path in ["/livez", "/v1/kv/k"] * 25))
            assert [answer.status for answer in answers] == [200, 429] * 25
            reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
            with closing(writer):
                writer.write(b"POST /leader HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{")
                assert b"KiB in 1 s" in await reader.read()


@pytest.mark.asyncio
async def test_readyz_answers_without_waiting_when_the_node_is_at_the_connection_limit(start_edge: Any) -> None:
    async def readiness(deadline: float) -> dict[str, str]:
        return results.pop(0)

    results = [{"leader": "none", "read": "not tried"}, {"leader": "ok"}]
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        edge.operations.readiness = readiness
        with closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]):
            assert (await edge.ask("GET", "/readyz?wait=60")).status == 503


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_connection_over_the_limit_is_closed_if_the_client_does_not_read_the_reply(
    start_edge, monkeypatch
) -> None:
    def free(places: Places, is_reserved: bool) -> None:
        real_free(places, is_reserved)
        freed.set()

    real_free, freed = Places.free, asyncio.Event()
    monkeypatch.setattr(Places, "free", free)
    async with start_edge(limits=Limits(connections_max=1, write_timeout_s=3600)) as edge:
        edge.operations.status = lambda: {"more than the kernel buffers": "x" * 32_000_000}
        with closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]):
            _, writer = await asyncio.open_connection("127.0.0.1", edge.port)
            with closing(writer):
                writer.write(b"GET /status HTTP/1.1\r\nHost: localhost\r\n\r\n")
                await asyncio.wait_for(freed.wait(), 60)


GET = b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


def test_spare_connections_for_health_checks_do_not_count_against_the_connection_limit() -> None:
    places = Places(2)
    assert [places.take() for _ in range(8)] == [True] * 2 + [False] * 6
    places.free(False)
    assert (places.take(), places.move_in()) == (True, False)
    places.free(False)
    assert (places.move_in(), places.taken, places.reserved) == (True, 2, 5)


@pytest.mark.asyncio
async def test_a_new_client_gets_a_freed_connection_slot_even_while_idle_excess_connections_are_open(
    start_edge: Any,
) -> None:
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        places = edge.server._lanes.places
        edge.server._lanes._every_s = 3600.0
        with ExitStack() as stack:
            first, second, *others = [await asyncio.open_connection("127.0.0.1", edge.port) for _ in range(5)]
            for _, writer in (first, second, *others):
                stack.enter_context(closing(writer))
            told = (await edge.ask("GET", "/readyz?verbose")).body
            assert (told["status"], "connection limit" in told["warnings"]["connections"]) == ("ok", True)
            for reader, writer in (first, second):  # The second is in the reserve until it asks.
                writer.write(GET)
                assert (await reader.read()).startswith(b"HTTP/1.1 404 ")
            assert (await edge.ask("GET", "/v1/kv/k")).status == 404
            assert places.reserved == len(others)


@pytest.mark.asyncio
async def test_a_node_at_the_connection_limit_rate_limits_429_replies_but_not_health_checks(start_edge: Any) -> None:
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        lanes = edge.server._lanes
        lanes._every_s, lanes.refusals_left = 3600.0, 1
        with closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]):
            assert (await edge.ask("GET", "/v1/kv/k")).status == 429
            reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
            with closing(writer):
                writer.write(GET)
                assert (await edge.ask("GET", "/readyz")).status == 200
                assert len(lanes.reserved) == 1
                lanes._timer.cancel()
                lanes._sweep()
                assert (await reader.read()).startswith(b"HTTP/1.1 429 ")
                assert lanes.refusals_left == protocol.REFUSALS_PER_SWEEP


@pytest.mark.asyncio
async def test_a_data_request_over_the_connection_limit_is_refused_without_involving_aiohttp(start_edge: Any) -> None:
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        lanes, handed_over = edge.server._lanes, []
        by_aiohttp = [True] if lanes.hot is None else []
        full, lanes.full = lanes.full, lambda is_reserved: handed_over.append(is_reserved) or full(is_reserved)
        with closing((await asyncio.open_connection("127.0.0.1", edge.port))[1]):
            reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
            with closing(writer):
                writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nX-Request-Id: r1\r\n")
                writer.write(b"Content-Length: 1\r\n\r\n1" + GET)
                head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            assert (head[9:12], b"Connection: close" in head, handed_over) == (b"429", True, by_aiohttp)
            told = json.loads(body)
            assert (told["code"], told["outcome"], told["request_id"]) == ("BUSY", "not_applied", "r1")
            assert not lanes.reserved
            assert (await edge.ask("GET", "/livez")).status == 200
            assert handed_over == [*by_aiohttp, True]


@pytest.mark.plain
@pytest.mark.asyncio
async def test_requests_over_the_connection_limit_are_refused_oldest_first_and_a_few_at_a_time(
    start_edge, monkeypatch
) -> None:
    monkeypatch.setattr(protocol, "WAITING_PER_SWEEP", 3)
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        lanes = edge.server._lanes
        lanes._every_s, lanes.refusals_left = 3600.0, 0
        with ExitStack() as stack:
            _, *waiting = opened = [await asyncio.open_connection("127.0.0.1", edge.port) for _ in range(7)]
            for _, writer in opened:
                stack.enter_context(closing(writer))
            for _, writer in waiting:
                writer.write(GET)
            assert (await edge.ask("GET", "/livez")).status == 200
            for refused in (waiting[:3], waiting[3:]):
                newer = list(lanes.reserved)[3:]
                lanes._timer.cancel()
                lanes._sweep()
                assert (list(lanes.reserved), lanes.refusals_left) == (newer, 0)
                for reader, _ in refused:
                    assert (await reader.read()).startswith(b"HTTP/1.1 429 ")
