"""``GET /v1/watch`` on a real socket over a real store: what a watcher is told, and what it is refused."""

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import pytest_asyncio
import requests

from dkv.api.admission.limits import Limits
from dkv.api.forwarding.peer_calls import Egress
from dkv.api.handling import OnFollower
from dkv.api.response import EVENTS
from dkv.api.routes import watches as watches_module
from dkv.api.unsent import LARGE_BYTES
from dkv.client.watches.watching import StreamReader
from dkv.errors import LeaderHint
from dkv.kv import history as history_module
from dkv.kv.history import Place
from dkv.watch import contact as contact_module
from dkv.watch import pings as pings_module
from dkv.watch import watchers as watchers_module
from dkv.watch.feed import Feed
from tests.dkv.api.conftest import StartEdge
from tests.dkv.api.watching import Listener, Watched, listening
from tests.dkv.conftest import Inside
from tests.waiting import until


@pytest_asyncio.fixture
async def watched(inside: Inside) -> Watched:
    return Watched(inside)


@pytest.mark.asyncio
@pytest.mark.parametrize("before", ["", "/hashkv"])
async def test_a_watch_reports_new_writes_and_can_resume_from_an_event_token(
    start_edge: StartEdge, watched: Watched, before: str
) -> None:
    await watched.set("a0")
    async with start_edge(watched, watched.operations) as edge:
        async with listening(edge, "?prefix=a", before) as listener:
            assert b"200 OK" in listener.head
            assert b"text/event-stream" in listener.head
            assert b"content-length" not in listener.head.lower()
            await watched.set("a1", "b", "a2")
            await watched.set("a3")
            assert await listener.hear(3) == ["a1", "a2", "a3"]
            assert edge.server._admission.in_flight == 0, "a watcher keeps no place among the requests"
            assert edge.server._lanes is not None
            assert edge.server._lanes.places.taken == 0, "nor among the connections"
        async with listening(edge, f"?prefix=a&from={listener.events[0].token}") as again:
            assert await again.hear(2) == ["a2", "a3"]
        async with listening(edge, "?from=old", Last_Event_ID=listener.events[1].token) as again:
            assert await again.hear(1) == ["a3"]
        await until(lambda: not len(edge.server._watches.streams))


@pytest.mark.asyncio
async def test_a_watch_with_an_unusable_resume_token_is_refused_or_redirected(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 1)
    monkeypatch.setattr(history_module, "CHANGES_MAX", 5)
    for number in range(10):
        await watched.set(f"k{number}")
    other = Feed(watched.inside.host, watched.inside.replica, watched.inside.store, "c2")  # type: ignore[arg-type]
    async with start_edge(watched, watched.operations) as edge:
        answer = await edge.ask("GET", "/v1/watch?from=nonsense!")
        assert (answer.status, answer.body["code"]) == (400, "BAD_REQUEST")
        answer = await edge.ask("GET", f"/v1/watch?from={other.token((Place(9),))}")
        assert (answer.status, "another cluster" in answer.body["error"]) == (400, True)
        answer = await edge.ask("GET", "/v1/watch?prefx=a")
        assert answer.status == 400
        future = watched.feed.token((Place(10_000),))
        answer = await edge.ask("GET", f"/v1/watch?from={future}", X_DKV_Timeout="50ms")
        assert (answer.status, answer.body["code"], answer.body["retryable"]) == (504, "TIMEOUT", True)
        assert "behind" in answer.body["error"]
        old = f"/v1/watch?prefix=k&from={watched.feed.token((Place(2),))}"
        answer = await edge.ask("GET", old)
        assert (answer.status, answer.body["code"], answer.body["retryable"]) == (410, "COMPACTED", False)
        async with listening(edge, f"?from={answer.body['oldest']}") as listener:
            assert len(await listener.hear(5)) == 5
        watched.operations.history_at = LeaderHint("n2", "127.0.0.1:2")
        answer = await edge.ask("GET", old)
        assert (answer.status, answer.body["node"]["id"]) == (307, "n2")
        assert "leader" not in answer.body
        assert answer.headers["Location"] == f"http://127.0.0.1:2{old}"


@pytest.mark.asyncio
async def test_a_watch_that_resumes_from_a_future_position_starts_once_the_node_catches_up(
    start_edge: StartEdge, watched: Watched
) -> None:
    async with start_edge(watched, watched.operations) as edge:
        index = watched.inside.replica.last_index
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        token = watched.feed.token((Place(index + 1),))
        writer.write(f"GET /v1/watch?from={token} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        await until(lambda: watched.inside.replica.waiting)
        await watched.set("a")
        listener = Listener(reader, writer)
        listener.head = await reader.readuntil(b"\r\n\r\n")
        assert b"200 OK" in listener.head
        await watched.set("b")
        assert await listener.hear(1) == ["b"]
        writer.close()


@pytest.mark.asyncio
async def test_a_head_request_to_watch_returns_headers_without_starting_a_stream(
    start_edge: StartEdge, watched: Watched
) -> None:
    async with start_edge(watched, watched.operations) as edge:
        answer = await edge.ask("HEAD", "/v1/watch")
        assert (answer.status, answer.headers["Content-Type"]) == (200, "text/event-stream; charset=utf-8")
        assert "Content-Length" not in answer.headers
        assert (await edge.ask("POST", "/v1/watch", {})).status == 405


@pytest.mark.asyncio
async def test_watches_beyond_the_watcher_limit_get_429_while_other_requests_are_served(
    start_edge: StartEdge, watched: Watched
) -> None:
    limits = Limits(watchers_max=2, connections_max=3, drain_timeout_s=0.2)
    async with (
        start_edge(watched, watched.operations, limits) as edge,
        listening(edge),
        listening(edge),
    ):
        answer = await edge.ask("GET", "/v1/watch")
        assert (answer.status, answer.body["code"]) == (429, "BUSY")
        assert (await edge.ask("GET", "/v1/kv/none")).status == 404


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_watcher_that_stops_reading_uses_little_memory_and_gets_410_on_resuming(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_module, "HISTORY_BYTES_MAX", 2_000_000)
    monkeypatch.setattr(watchers_module, "HALTED_CHECK_BEATS", 1)
    async with start_edge(watched, watched.operations) as edge:
        sock = socket.create_connection(("127.0.0.1", edge.port))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.sendall(b"GET /v1/watch HTTP/1.1\r\nHost: x\r\n\r\n")
        streams = edge.server._watches.streams
        await until(lambda: len(streams))
        (stream,) = streams._open
        async with listening(edge) as other:
            for number in range(100):
                await watched.set(f"k{number}", value="x" * 100_000)
                await other.hear(number + 1)
                assert stream._transport.get_write_buffer_size() < 300_000
        sock.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=sock)
        async with asyncio.timeout(20):
            everything = await reader.read(-1)
        writer.close()
        assert b"event: end" in everything
        assert b"COMPACTED" in everything
        assert everything.count(b"data: {") < 30
        reader_of_stream = StreamReader()
        *_, (last, _) = reader_of_stream.feed(everything.partition(b"\r\n\r\n")[2])
        answer = await edge.ask("GET", f"/v1/watch?from={last}")
        assert answer.status == 410


@pytest.mark.asyncio
async def test_a_draining_node_ends_all_watches_with_a_shutting_down_error(
    start_edge: StartEdge, watched: Watched
) -> None:
    async with start_edge(watched, watched.operations) as edge, listening(edge) as one, listening(edge) as two:
        edge.server.drain()
        for listener in (one, two):
            assert await listener.hear(1) == []
            assert b"SHUTTING_DOWN" in listener.all
            assert listener.token
        assert (await edge.ask("GET", "/v1/watch")).status == 503


@pytest.mark.asyncio
async def test_a_node_that_stops_without_draining_still_notifies_all_watchers_of_the_shutdown(
    start_edge: StartEdge, watched: Watched
) -> None:
    async with start_edge(watched, watched.operations) as edge, AsyncExitStack() as stack:
        listeners = [await stack.enter_async_context(listening(edge)) for _ in range(watchers_module.SLICE_WRITES + 1)]
        await edge.server.stop()
        for listener in listeners:
            await listener.hear(1)
            assert listener.all.endswith(b'"code":"SHUTTING_DOWN","retryable":true}\n\n')


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_node_whose_reads_hang_ends_its_watches_and_accepts_no_new_ones(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its replica names a leader all the while, as one does that hears heartbeats and cannot answer them."""
    monkeypatch.setattr(contact_module, "PROBE_BEATS", 1)
    monkeypatch.setattr(contact_module, "CUT_OFF_BEATS", 3)
    replica = watched.inside.replica
    async with start_edge(watched, watched.operations) as edge, listening(edge) as listener:
        await until(lambda: replica.rounds > 2 * contact_module.CUT_OFF_BEATS)
        await watched.set("a")
        assert await listener.hear(1) == ["a"], "a quiet cluster ends no watch"
        replica.hold = True
        await listener.hear(2)
        assert listener.all.endswith(b'"code":"NO_LEADER","retryable":true}\n\n')
        again = f"?from={listener.token}"
        assert (await edge.ask("GET", f"/v1/watch{again}", X_DKV_Timeout="50ms")).status == 504
        replica.hold = False
        await watched.set("b")
        async with listening(edge, again) as back:
            assert await back.hear(1) == ["b"]
            assert b"X-DKV-Heartbeat: 3\r\n" in back.head


@pytest.mark.asyncio
async def test_a_browser_eventsource_gets_temporary_errors_as_events_instead_of_http_statuses(
    start_edge: StartEdge, watched: Watched
) -> None:
    async def put_off(query: str = "", **headers: str) -> str:
        answer = await edge.ask("GET", f"/v1/watch{query}", Accept=EVENTS, **headers)
        assert (answer.status, answer.headers["Content-Type"]) == (200, EVENTS)
        found = re.fullmatch(rb"retry: \d+\nevent: end\ndata: (.*)\n\n", answer.body)
        assert found, "it has no id, so the browser keeps its own"
        return str(json.loads(found[1])["code"])

    async with start_edge(watched, watched.operations) as edge:
        assert await put_off(f"?from={watched.feed.token((Place(10_000),))}", X_DKV_Timeout="50ms") == "TIMEOUT"
        other = Feed(watched.inside.host, watched.inside.replica, watched.inside.store, "c2")  # type: ignore[arg-type]
        answer = await edge.ask("GET", "/v1/watch", Accept=EVENTS, Last_Event_ID=other.token((Place(1),)))
        assert (answer.status, "from another cluster" in answer.body["error"]) == (400, True)
        watched.store.close("This node is damaged.")
        assert await put_off() == "NOT_READY"
        assert (await edge.ask("GET", "/v1/watch")).status == 503
        assert (await edge.ask("GET", "/v1/kv/a", Accept=EVENTS)).status == 503
        edge.server.drain()
        assert await put_off() == "SHUTTING_DOWN"


PAGE = "https://app.example"


@asynccontextmanager
async def other_node(watched: Watched, said: bytes) -> AsyncIterator[list[bytes]]:
    """Another node, which answers with ``said`` and hangs up. It yields the heads of the requests that it gets."""
    heads: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(said)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        watched.operations.history_at = LeaderHint("n2", f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        yield heads


async def forget(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Ten changes, of which the node keeps the last five. Returns each as another node would tell it."""
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 1)
    monkeypatch.setattr(history_module, "CHANGES_MAX", 5)
    blocks = []
    for number in range(10):
        await watched.set(f"k{number}")
        revision = watched.inside.replica.applied_index
        data = json.dumps({"kind": "set", "key": f"k{number}", "revision": revision, "val": "v"})
        blocks.append(f"id: {watched.feed.token((Place(revision),))}\ndata: {data}\n\n".encode())
    return blocks


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("headers", "on_follower"),
    [({"Origin": PAGE}, OnFollower.REDIRECT), ({"Accept": EVENTS}, OnFollower.REDIRECT), ({}, OnFollower.FORWARD)],
    ids=["page", "event source", "forward"],
)
async def test_a_node_fetches_old_changes_from_a_peer_for_a_watcher_that_cannot_follow_redirects(
    start_edge: StartEdge,
    watched: Watched,
    monkeypatch: pytest.MonkeyPatch,
    headers: dict[str, str],
    on_follower: OnFollower,
) -> None:
    blocks, first = await forget(watched, monkeypatch), watched.feed.token((Place(1),))
    async with (
        other_node(watched, b"HTTP/1.1 200 OK\r\n\r\n" + b"".join(blocks[:7]) + blocks[7][:20]) as heads,
        start_edge(watched, watched.operations, on_follower=on_follower, cors_origins=[PAGE]) as edge,
        listening(edge, "?prefix=k", Last_Event_ID=first, Authorization="Bearer t", **headers) as listener,
    ):
        assert b"200 OK" in listener.head
        assert (f"Access-Control-Allow-Origin: {PAGE}".encode() in listener.head) == ("Origin" in headers)
        await listener.hear(10)
        await watched.set("k10")
        assert await listener.hear(11) == [f"k{number}" for number in range(11)]
        assert heads[0].startswith(f"GET /v1/watch?prefix=k&from={first} ".encode())
        assert b"Authorization: Bearer t\r\n" in heads[0]
        onward = await edge.ask("GET", f"/v1/watch?from={first}", X_DKV_Forwarded_By="n3")
        assert onward.status == 307, "a relay is not relayed"


@pytest.mark.asyncio
@pytest.mark.parametrize("status", [200, 503])
async def test_a_relayed_watch_ends_with_a_not_ready_error_if_the_source_node_fails(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    blocks = await forget(watched, monkeypatch)
    async with (
        other_node(watched, b"HTTP/1.1 %d X\r\n\r\n%sevent: end\ndata: {}\n\n" % (status, blocks[0])),
        start_edge(watched, watched.operations) as edge,
        listening(edge, f"?from={watched.feed.token((Place(1),))}", Accept=EVENTS) as listener,
    ):
        assert await listener.hear(2) == (["k0"] if status == 200 else [])
        assert listener.all.count(b"event: end") == 1
        assert listener.all.endswith(b'"code":"NOT_READY","retryable":true}\n\n')


@pytest.mark.asyncio
async def test_a_watch_with_a_token_is_not_relayed_from_a_node_that_is_not_verified(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def verify(rest: str, deadline: float) -> str:
        return "the handshake failed"

    await forget(watched, monkeypatch)
    target = f"/v1/watch?forward=1&from={watched.feed.token((Place(1),))}"
    async with other_node(watched, b""), start_edge(watched, watched.operations, egress=Egress(verify=verify)) as edge:
        answer = await edge.ask("GET", target, Authorization="Bearer any")
    assert answer.status == 503
    assert "the handshake failed" in answer.body["error"]


@pytest.mark.asyncio
async def test_a_relayed_watch_says_that_it_marks_the_ends_of_batches(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = await forget(watched, monkeypatch)
    head = b"HTTP/1.1 200 OK\r\n\r\n"
    async with (
        other_node(watched, head + blocks[0]),
        start_edge(watched, watched.operations) as edge,
        listening(edge, f"?from={watched.feed.token((Place(1),))}", Accept=EVENTS) as listener,
    ):
        assert b"X-DKV-More: 1\r\n" in listener.head
        assert await listener.hear(1) == ["k0"]


@pytest.mark.asyncio
async def test_common_http_libraries_receive_each_watch_event_immediately_and_complete(
    start_edge, watched, monkeypatch
) -> None:
    monkeypatch.setattr(watches_module, "BEAT_S", 3600.0)  # No heartbeat pushes an event through a buffer.
    text = "grün\x85\u2028\u2029绿"
    async with start_edge(watched) as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(b"GET /v1/watch HTTP/1.0\r\n\r\n")
        assert b"chunked" not in await reader.readuntil(b"\r\n\r\nretry:")
        writer.close()
        with requests.Session() as session:
            session.trust_env = False
            with await asyncio.to_thread(session.get, f"http://{edge.rest}/v1/watch", stream=True, timeout=20) as reply:
                await watched.set("k", value=text)
                events = (line[5:] for line in reply.iter_lines(decode_unicode=True) if line.startswith("data:"))
                assert json.loads(await asyncio.to_thread(next, events))["val"] == text


@pytest.mark.asyncio
@pytest.mark.parametrize("before", ["", "/hashkv"], ids=["lane", "aiohttp"])
async def test_only_a_limited_number_of_watchers_get_pings_and_only_on_request(
    start_edge: StartEdge, watched: Watched, before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pings_module, "PINGED_MAX", 1)
    async with start_edge(watched, watched.operations) as edge, listening(edge, "", before) as plain:
        async with listening(edge, "", before, X_DKV_Ping="1") as pinged, listening(edge, X_DKV_Ping="1") as surplus:
            assert [b"X-DKV-Ping: 0.5\r\n" in each.head for each in (plain, pinged, surplus)] == [False, True, False]
            await pinged.hear_block(b":")
            await watched.set("a")
            for each in (plain, surplus):
                await each.hear(1)
                assert b":" not in each.all.split(b"\n\n")
        await until(lambda: edge.server._watches.streams.pings.has_room)


@pytest.mark.asyncio
async def test_watch_pings_report_a_missing_leader_until_the_node_has_a_leader_again(
    start_edge: StartEdge, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contact_module, "PROBE_BEATS", 3)
    monkeypatch.setattr(contact_module, "CUT_OFF_BEATS", 1000)
    async with start_edge(watched, watched.operations) as edge, listening(edge, X_DKV_Ping="1") as listener:
        watched.inside.replica.hold = True
        await listener.hear_block(b": no leader")
        watched.inside.replica.hold = False
        await watched.set("a")
        await listener.hear_block(b":")


@pytest.mark.asyncio
async def test_all_events_of_a_batch_except_the_last_have_the_more_flag(
    start_edge: StartEdge, watched: Watched
) -> None:
    async with start_edge(watched, watched.operations) as edge, listening(edge, "?prefix=a") as listener:
        assert b"X-DKV-More: 1\r\n" in listener.head
        await watched.set("a1", "a2", "b")
        await watched.set("a3", "a4", value="v" * LARGE_BYTES)
        await listener.hear(4)
        assert [event.more for event in listener.events] == [True, False, True, False]
        assert listener.all.count(b'"more"') == 2
