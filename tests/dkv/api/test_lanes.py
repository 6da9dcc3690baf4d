"""Two framings, one contract: whatever is said to the lane and to aiohttp alone, the answers are the same bytes."""

import asyncio
import random
import re
from dataclasses import dataclass
from typing import Any

import pytest

from dkv.api.admission.costs import CHEAP_MAX
from dkv.api.admission.limits import Limits
from dkv.api.handling import OnFollower
from dkv.api.lane.heads import PROBE_PATHS
from dkv.api.lane.protocol import BODY_BYTES_MAX
from dkv.client import AsyncClient
from dkv.errors import LeaderHint, NotLeader
from tests.dkv.api.conftest import FakeStore
from tests.dkv.api.raw_requests import GENEROUS_S, request
from tests.tiers import scaled
from tests.waiting import until

# Both servers stand side by side here: no need to run each test with either.
pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("start_edge", [True], indirect=True, ids=["both"])]

LAST = b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
_OURS = re.compile(rb"[0-9a-f]{8}-[0-9a-f]+")
_DATE = re.compile(rb"Date: [^\r]+")


def command(rng: random.Random) -> bytes:
    key, value = rng.choice("abc"), "x" * rng.choice((0, 1, 50, 5000))
    bodies = (
        f'{{"cmd":"set","key":"{key}","val":"{value}"}}',
        f'{{"cmd":"get","key":"{key}"}}',
        f'{{"cmd":"get","key":"{key}","level":"none"}}',
        f'{{"cmd":"delete","key":"{key}"}}',
        f'{{"cmd":"set","key":"{key}","val":"v","cas":{rng.randrange(20)}}}',
        f'[{{"cmd":"set","key":"{key}","val":"1"}},{{"cmd":"get","key":"{key}"}}]',
        f'[{{"cmd":"get","key":"{key}"}},{{"cmd":"get","key":"z"}}]',
        '{"cmd":"set","key":"","val":"x"}',
        '{"cmd":"fly","key":"a"}',
        '{"cmd":"set","key":"a","val":1}',
        '{"cmd":"set","key":"a","val":"1","val":"2"}',
        "[]",
        "{",
        "",
        "\xff",
    )
    weights = [5] * 7 + [1] * 8
    return rng.choices(bodies, weights)[0].encode("latin-1")


def query(rng: random.Random) -> str:
    return rng.choices(
        ("", "?level=none", "?level=weak", "?raw", "?cas=3", "?level=odd", "?odd=1", "?forward", "?forward=2", "?"),
        (20, 2, 2, 3, 2, 1, 1, 1, 1, 1),
    )[0]


LINES = (
    "X-Request-Id: mine-1",
    "X-Request-Id: no good",
    "X-DKV-Timeout: 2s",
    "X-DKV-Timeout: soon",
    "X-DKV-Min-Index: 3",
    "X-DKV-Min-Index: -3",
    "Idempotency-Key: k1",
    "Connection: keep-alive",
    "Accept: */*",
    "X-DKV-Forwarded-By: n9",
    'If-Match: "11"',
    'If-Match: "12", "13"',
    "If-Match: *",
    "If-None-Match: *",
    'If-None-Match: W/"11", "12"',
    "If-None-Match: 12",
    "If-Unmodified-Since: Mon, 23 Nov 2026 12:00:00 GMT",
    "Range: bytes=0-0",
    "Content-Range: bytes 0-2/9",
    "Content-Encoding: gzip",
)
TYPES = ("text/plain", "text/plain; charset=latin1", "text/plain; charset=utf-16", "multipart/form-data; boundary=x")
WITHOUT_TIMES = (
    ("GET", "/v1/locks"),
    ("POST", "/v1/locks"),
    ("GET", "/v1/locks/a%2Fb"),
    ("GET", "/v1/locks/"),
    ("PUT", "/v1/locks/a?id=me"),
    ("PUT", "/v1/locks/a?id=me&ttl=5&token=1"),
    ("DELETE", "/v1/locks/a?id=me"),
    ("GET", "/v1/wait/a?until=never"),
    ("DELETE", "/v1/kv?prefix=b"),
)
"""Requests for locks, waits and prefixes whose replies contain no measured time."""


def hot(rng: random.Random) -> bytes:
    lines = rng.sample(LINES, rng.choice((0, 0, 0, 1, 2)))
    lines += [f"Content-Type: {kind}" for kind in rng.sample(TYPES, int(rng.random() < 0.1))]
    if rng.random() < 0.15:
        compare = rng.choice((b"", b'{"key":"a","exists":true}', b'{"key":"a"}'))
        return request(
            "POST", f"/v1/txn{query(rng)}", b'{"compare":[%b],"then":[%b]}' % (compare, command(rng)), *lines
        )
    if rng.random() < 0.1:
        return request("GET", f"/v1/kv{rng.choice((query(rng), '?limit=1', '?prefix=a'))}", b"", *lines)
    if rng.random() < 0.1:
        method, target = rng.choice(WITHOUT_TIMES)
        return request(method, target, b"", *lines)
    if rng.random() < 0.5:
        return request("POST", f"/{query(rng)}", command(rng), *lines)
    key = rng.choice(("a", "a", "b", "a%2Fb", "%ff", "%zz", "", "a/b", "nothing"))
    method = rng.choice(("GET", "PUT", "DELETE"))
    bodies = {"PUT": (b'"v"', b'{"val":"w"}', b"plain", b"", b"\xc3\xa4"), "DELETE": (b"", b"", b'{"cas":11}', b"x")}
    body = rng.choice(bodies.get(method, (b"",)))
    return request(method, f"/v1/kv/{key}{query(rng)}", body, *lines)


def odd(rng: random.Random) -> bytes:
    return rng.choice(
        (
            request("GET", "/hashkv"),
            request("GET", "/"),
            request("GET", "/nowhere"),
            request("HEAD", "/v1/kv/a"),
            request("GET", "/v1/kv/a", b"", "Host: y z").replace(b"Host: x\r\n", b""),
            request("GET", "/v1/kv/" + "%C3%A4" * 2048),
            b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\n5\r\n0\r\n\r\n",
            request("PATCH", "/v1/kv/a"),
            request("PATCH", "/v1/kv/a?ttl=9"),
            request("GET", "http://elsewhere/v1/kv/a"),
            request("POST", "/", b'{"cmd":"get","key":"a"}', "X-Request-Id: one", "X-Request-Id: two"),
            b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n17\r\n"
            b'{"cmd":"get","key":"a"}\r\n0\r\n\r\n',
            request("PUT", "/v1/kv/a", b'"' + b"y" * BODY_BYTES_MAX + b'"'),
            request("GET", "/v1/kv/a", b"with a body"),
        )
    )


def final(rng: random.Random) -> bytes:
    """After these the connection ends."""
    return rng.choice(
        (
            LAST,
            request("GET", "/v1/kv/a", b"", "Connection: close"),
            request("GET", "/v1/kv/a", version="1.0"),
            request("POST", "/", b'{"cmd":"get","key":"a"}', version="1.0"),
            request("GET", "/v1/kv/a", b"", "Connection: keep-alive", version="1.0") + LAST,
            b"GET /v1/kv/\xc3\xa4 HTTP/1.1\r\n\r\n",
            b"GET /v1/kv/a HTTP/1.1\r\nHost : x\r\n\r\n",
            b"GET /v1/kv/a HTTP/1.1\r\n\r\n",
            b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nHost: x\r\n\r\n",
            b"GET /v1/kv/a HTTP/1.0\r\nHost: x\r\nHost: x\r\n\r\n",
            b"GET /v1/kv/a HTTP/1.0\r\n\r\n",
            b"GET /v1/kv/" + b"k" * 20_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
            b"POST / HTTP/1.1\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\n{}{}",
            b"POST / HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n{",
            b"\x16\x03\x01\x02\r\n\r\n",
            b"GET /v1/kv/a\r\n\r\n",
        )
    )


@dataclass
class Conversation:
    """Requests that may be sent ahead of their replies, as packets, and what is said once those have come: aiohttp
    forgets what came in one packet with garbage, which the lane does not."""

    requests: list[bytes]
    packets: list[bytes]
    last: bytes


def conversation(rng: random.Random) -> Conversation:
    """Packets end anywhere in a head, or with a message: aiohttp alone refuses some requests before their body has
    come, and then cannot go on with the connection."""
    requests = [odd(rng) if rng.random() < 0.07 else hot(rng) for _ in range(rng.randrange(12))]
    packets = [b""]
    for asked in requests:
        head_bytes = asked.index(b"\r\n\r\n")
        cuts = sorted({0, *(rng.randrange(1, head_bytes) for _ in range(rng.choice((0, 0, 1, 5))))})
        first, *others = [asked[a:b] for a, b in zip(cuts, [*cuts[1:], len(asked)], strict=True)]
        packets[-1:] = [packets[-1], first] if rng.random() < 0.3 else [packets[-1] + first]
        packets += others
    return Conversation(requests, packets, final(rng))


def with_ids_of_one_length(*edges: Any) -> None:
    """Ours are counted, and how many were taken is nobody's business."""
    for edge in edges:
        edge.server._handling._request_count = 1_000_000


async def answers(edge: Any, said: Conversation, pauses: random.Random) -> bytes:
    """Everything that comes until the other side ends the connection, but for what must differ."""
    heard: list[bytes] = []
    async with asyncio.timeout(GENEROUS_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        try:
            for packet in said.packets:
                if not writer.transport.is_closing():
                    writer.write(packet)
                await asyncio.sleep(pauses.choice((0, 0, 0.002)))  # packets of their own, sometimes
            for asked in said.requests:
                reply = await _reply(reader, with_body=not asked.startswith(b"HEAD"))
                heard.append(reply)
            if not writer.transport.is_closing():
                writer.write(said.last)
            heard.append(await reader.read(-1))
        except asyncio.IncompleteReadError as error:
            heard.append(error.partial)
        except ConnectionError:
            heard.append(b"reset")
        finally:
            writer.transport.abort()
    return _DATE.sub(b"Date: then", _OURS.sub(b"ours", b"".join(heard)))


async def _reply(reader: asyncio.StreamReader, *, with_body: bool) -> bytes:
    head = await reader.readuntil(b"\r\n\r\n")
    if head.startswith(b"HTTP/1.1 304"):
        return head
    length = re.search(rb"Content-Length: (\d+)", head)
    assert length is not None, head
    return head + (await reader.readexactly(int(length[1])) if with_body else b"")


@pytest.mark.parametrize("seed", range(scaled(8)))
async def test_the_fast_lane_and_aiohttp_answer_random_requests_with_identical_bytes(
    start_edge: Any, seed: int
) -> None:
    rng = random.Random(seed)
    stores = [FakeStore(), FakeStore()]
    async with (
        start_edge(stores[0], fast_lane=True) as lane,
        start_edge(stores[1], fast_lane=False) as full,
    ):
        with_ids_of_one_length(lane, full)
        for number in range(40):
            said = conversation(rng)
            pauses = rng.randrange(2**32)
            fast = await answers(lane, said, random.Random(pauses))
            slow = await answers(full, said, random.Random(pauses))
            assert fast == slow, f"seed {seed}, conversation {number}: {said}"
            assert stores[0].writes == stores[1].writes
        assert lane.server._admission.in_flight == full.server._admission.in_flight == 0


@pytest.mark.slow
@pytest.mark.parametrize("on_follower", list(OnFollower))
async def test_the_fast_lane_and_aiohttp_answer_with_identical_bytes_at_a_follower(
    start_edge: Any, on_follower: OnFollower
) -> None:
    rng = random.Random(5)
    async with start_edge(FakeStore("n2")) as leader:
        hint = LeaderHint("n2", leader.rest)
        stores = [FakeStore(fail=NotLeader("n2 is.", leader=hint), leader=hint) for _ in range(2)]
        async with (
            start_edge(stores[0], on_follower=on_follower, fast_lane=True) as lane,
            start_edge(stores[1], on_follower=on_follower, fast_lane=False) as full,
        ):
            with_ids_of_one_length(leader, lane, full)
            for _ in range(40):
                said = conversation(rng)
                pauses = rng.randrange(2**32)
                before = leader.store.machine, leader.store.index
                leader.store.machine, leader.store.index = FakeStore().machine, 10
                fast = await answers(lane, said, random.Random(pauses))
                leader.store.machine, leader.store.index = FakeStore().machine, 10
                slow = await answers(full, said, random.Random(pauses))
                leader.store.machine, leader.store.index = before
                assert fast == slow, said


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [30, 5_000, BODY_BYTES_MAX - 20, BODY_BYTES_MAX, 300_000])
async def test_the_fast_lane_and_aiohttp_answer_identically_however_the_body_is_split(
    start_edge: Any, size_bytes: int
) -> None:
    rng = random.Random(size_bytes)
    body = b'{"cmd":"set","key":"a","val":"%b"}' % (b"v" * size_bytes)
    async with start_edge(fast_lane=True) as lane, start_edge(fast_lane=False) as full:
        with_ids_of_one_length(lane, full)
        for _ in range(20):
            asked = request("POST", "/", body)
            cuts = sorted({0, *(rng.randrange(1, len(asked)) for _ in range(rng.choice((1, 3, 20))))})
            packets = [asked[a:b] for a, b in zip(cuts, [*cuts[1:], len(asked)], strict=True)]
            said = Conversation([asked], packets, LAST)
            pauses = rng.randrange(2**32)
            fast = await answers(lane, said, random.Random(pauses))
            assert fast == await answers(full, said, random.Random(pauses))
            assert fast.startswith(b"HTTP/1.1 200 OK")


async def test_a_rare_route_hands_the_connection_from_the_fast_http_parser_to_aiohttp(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "1"})).status == 200
        assert (await edge.ask("GET", "/v1/kv/a", X_DKV_Timeout="2s")).status == 200
        assert (await edge.ask("GET", "/v1/kv/none")).status == 404
        assert (await edge.ask("POST", "/v1/txn", {"then": [{"cmd": "get", "key": "a"}]})).status == 200
        assert (await edge.ask("GET", "/v1/kv?limit=1")).status == 200
        assert len(edge.server._lanes.open) == 1
        assert (await edge.ask("GET", "/hashkv")).status == 200
        assert not edge.server._lanes.open


async def test_the_python_clients_first_write_keeps_the_connection_on_the_fast_http_parser(start_edge: Any) -> None:
    async with start_edge() as edge, AsyncClient(edge.rest, timeout=GENEROUS_S) as client:
        await client.set("a", "1")
        assert len(edge.server._lanes.open) == 1


async def test_a_client_that_pipelines_requests_without_reading_replies_stops_being_served(start_edge: Any) -> None:
    """Replies wait in the transport, requests in the buffer, the rest in the sender's kernel: each with its bound."""
    store = FakeStore()
    async with start_edge(store, limits=Limits(write_timeout_s=0.2, drain_timeout_s=0.2)) as edge:
        await edge.ask("PUT", "/v1/kv/a", "x" * 100_000)
        _, writer = await asyncio.open_connection("127.0.0.1", edge.port, limit=2**10)
        writer.transport.pause_reading()
        writer.write(request("GET", "/v1/kv/a") * 5000)
        await until(lambda: len(edge.server._lanes.open) <= 1)
        assert len(store.reads) < 4000
        writer.transport.abort()


@pytest.mark.plain
@pytest.mark.parametrize(
    ("command", "needs_task"),
    [
        (b'{"cmd":"set","key":"a","val":"1"}', False),
        (b'{"cmd":"delete","key":"a"}', False),
        (b'{"cmd":"get","key":"a"}', True),
        (b'{"cmd":"\\u0067et","key":"a"}', True),
        (b",".join(b'{"cmd":"delete","key":"%d"}' % number for number in range(CHEAP_MAX + 1)), True),
    ],
    ids=["set", "delete", "get", "escaped get", "large"],
)
async def test_only_a_small_transaction_without_gets_is_served_without_a_task(start_edge, command, needs_task):
    """The others may have to queue for memory, which only the route's handler does."""
    tasks = []

    def make_task(loop, coroutine, **options):
        tasks.append(coroutine.__qualname__)
        return asyncio.Task(coroutine, loop=loop, **options)

    async with start_edge() as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(request("GET", "/livez"))
        await reader.readuntil(b"\r\n\r\n")
        asyncio.get_running_loop().set_task_factory(make_task)
        writer.write(request("POST", "/v1/txn", b'{"then":[%b]}' % command))
        await reader.readuntil(b'"succeeded":true')
        asyncio.get_running_loop().set_task_factory(None)
        writer.close()
    assert ("HotRoutes._serve_routed" in tasks) == needs_task


@pytest.mark.parametrize(("connections_max", "is_kept"), [(100, True), (1, False)])
@pytest.mark.parametrize("path", PROBE_PATHS)
async def test_a_probe_leaves_its_connection_fast_and_open_unless_the_node_is_nearly_full(
    start_edge: Any, path: str, connections_max: int, is_kept: bool
) -> None:
    async with start_edge(limits=Limits(connections_max=connections_max)) as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(request("GET", path, b"", "Connection: keep-alive", "Keep-Alive: pipeline"))
        head = await reader.readuntil(b"\r\n\r\n")
        writer.close()
    assert head.startswith(b"HTTP/1.1 200")
    assert (b"Keep-Alive: pipeline=" in head, b"Connection: close" in head) == (is_kept, not is_kept)


async def test_a_monitor_keeps_its_connection_although_the_node_is_nearly_full(start_edge: Any) -> None:
    async with start_edge(limits=Limits(connections_max=1)) as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(request("GET", "/status"))
        head = await reader.readuntil(b"\r\n\r\n")
        lanes = edge.server._lanes
        assert (len(lanes.open), len(lanes.probing), b"Connection: close" in head) == (1, 0, False)
        writer.close()


async def test_idle_connections_that_last_sent_a_probe_are_closed_to_make_room_for_clients(start_edge: Any) -> None:
    async def ask(path: str) -> tuple[asyncio.StreamReader, bytes]:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writers.append(writer)
        writer.write(request("GET", path, b"", "Connection: keep-alive", "Keep-Alive: pipeline"))
        return reader, await reader.readuntil(b"\r\n\r\n")

    writers: list[asyncio.StreamWriter] = []
    async with start_edge(limits=Limits(connections_max=8)) as edge, asyncio.timeout(GENEROUS_S):
        probers = [await ask("/livez") for _ in range(5)]
        heads = [(await ask("/v1/kv/absent"))[1] for _ in range(8)]
        for reader, _ in probers:
            await reader.read()
        for writer in writers:
            writer.close()
    assert not any(b"Connection: close" in head for _, head in probers)
    assert [head.split()[1] for head in heads] == [b"404"] * 8


@pytest.mark.parametrize("is_full_at_the_probe", [False, True])
async def test_a_full_node_keeps_a_connection_that_has_carried_more_than_probes(
    start_edge: Any, is_full_at_the_probe: bool
) -> None:
    async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writers.append(writer)
        return reader, writer

    async def ask(connection: tuple[asyncio.StreamReader, asyncio.StreamWriter], path: str) -> bytes:
        reader, writer = connection
        writer.write(request("GET", path, b"", "Connection: keep-alive"))
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        return head.split()[1]

    writers: list[asyncio.StreamWriter] = []
    async with start_edge(limits=Limits(connections_max=8)) as edge, asyncio.timeout(GENEROUS_S):
        working = await connect()
        await ask(working, "/v1/kv/absent")
        if not is_full_at_the_probe:
            await ask(working, "/livez")
        for _ in range(7):
            await ask(await connect(), "/v1/kv/absent")
        statuses = [await ask(working, path) for path in ("/leader", "/v1/kv/absent")]
        for writer in writers:
            writer.close()
    assert statuses == [b"200", b"404"]
