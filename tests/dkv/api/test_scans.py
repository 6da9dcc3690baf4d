"""Scans over HTTP: pages, their tokens, what is refused and how."""

import asyncio
from typing import Any

import pytest

from dkv.client import AsyncClient, Client
from dkv.errors import LeaderHint, NotLeader
from dkv.kv.state_machine import KeyValue
from dkv.protocol.levels import Level
from dkv.store.scans import HOLDS_MAX
from tests.dkv.api.conftest import FakeStore

pytestmark = pytest.mark.asyncio


async def fill(edge: Any, *keys: str) -> None:
    commands = [{"cmd": "set", "key": key, "val": f"value of {key}"} for key in keys]
    assert (await edge.ask("POST", "/", commands)).status == 200


async def pages(edge: Any, target: str) -> list[Any]:
    """All pages, each asked for with the token of the one before."""
    found = [(await edge.ask("GET", target)).body]
    while found[-1]["next"] is not None:
        found.append((await edge.ask("GET", f"{target}&token={found[-1]['next']}")).body)
    return found


async def test_keys_come_in_order_with_values_and_revisions(start_edge: Any) -> None:
    async with start_edge() as edge:
        await fill(edge, "b", "app/2", "app/10", "é", "app/1")
        everything = await edge.ask("GET", "/v1/kv")
        some = await edge.ask("GET", "/v1/kv?prefix=app/")
        behind = await edge.ask("GET", "/v1/kv?prefix=app/&after=app/1")
        none = await edge.ask("GET", "/v1/kv?prefix=x")
    assert [item["key"] for item in everything.body["items"]] == ["app/1", "app/10", "app/2", "b", "é"]
    assert some.body["items"][0] == {"key": "app/1", "val": "value of app/1", "revision": 11}
    assert [item["key"] for item in some.body["items"]] == ["app/1", "app/10", "app/2"]
    assert [item["key"] for item in behind.body["items"]] == ["app/10", "app/2"]
    assert (none.status, none.body["items"], none.body["next"]) == (200, [], None)
    assert everything.headers["X-DKV-Effective-Level"] == "linearizable"
    assert everything.headers["X-DKV-Index"] == "11"


async def test_scan_items_include_the_ttl_and_a_keys_only_scan_omits_the_values(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a?ttl=2.5s", "x")
        keys = await edge.ask("GET", "/v1/kv?keys")
        whole = await edge.ask("GET", "/v1/kv?keys=0")
    assert keys.body["items"] == [{"key": "a", "revision": 11, "ttl": 2.5}]
    assert whole.body["items"] == [{"key": "a", "val": "x", "revision": 11, "ttl": 2.5}]


async def test_a_scan_returns_binary_values_as_base64_labelled_as_bytes(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a?raw", b"\xff\x00")
        found = await edge.ask("GET", "/v1/kv")
    assert found.body["items"] == [{"key": "a", "val": "/wA=", "revision": 11, "encoding": "base64", "type": "bytes"}]


async def test_a_page_token_alone_is_enough_to_resume_a_prefix_scan(start_edge: Any) -> None:
    async with start_edge() as edge:
        await fill(edge, *(f"k{number}" for number in range(7)), "l")
        found = await pages(edge, "/v1/kv?prefix=k&limit=3")
        alone = await edge.ask("GET", f"/v1/kv?token={found[1]['next']}")
    assert [[item["key"] for item in page["items"]] for page in found] == [
        ["k0", "k1", "k2"],
        ["k3", "k4", "k5"],
        ["k6"],
    ]
    assert alone.body["items"] == found[2]["items"]
    assert len({page["token"] for page in found}) == 1, "a watch must begin where the first page was read"


async def test_all_pages_of_a_snapshot_scan_show_the_same_state_until_the_snapshot_is_dropped(start_edge: Any) -> None:
    async with start_edge() as edge:
        await fill(edge, "a", "b", "c", "d")
        first = (await edge.ask("GET", "/v1/kv?limit=2&snapshot")).body
        plain = (await edge.ask("GET", "/v1/kv?limit=2")).body
        await fill(edge, "b1", "c")
        await edge.ask("DELETE", "/v1/kv/d")
        held = (await edge.ask("GET", f"/v1/kv?snapshot&token={first['next']}")).body
        newest = (await edge.ask("GET", f"/v1/kv?token={plain['next']}")).body
        edge.store.machine = KeyValue()
        gone = await edge.ask("GET", f"/v1/kv?token={first['next']}")
    assert [(item["key"], item["revision"]) for item in held["items"]] == [("c", 11), ("d", 11)]
    assert held["next"] is None
    assert [(item["key"], item["revision"]) for item in newest["items"]] == [("b1", 12), ("c", 12)]
    assert (gone.status, gone.body["code"], gone.body["outcome"]) == (410, "COMPACTED", "not_applied")
    assert "begin the scan again" in gone.body["error"]


@pytest.mark.parametrize(
    ("query", "says"),
    [
        ("limit=1000000", "limit is 1000000; it must be 1 to 1000. To get more keys"),
        ("limit=0", "1 to 1000"),
        ("limit=x", "limit is 'x'"),
        ("token=abc", "'abc' is not a page token"),
        ("token=abc&after=b", "token and after"),
        ("level=weakest", "Unknown level"),
        ("freshness=1s", "freshness requires level=none"),
        ("key=a", "Unknown query parameter 'key'"),
        ("prefix=%FF", "not UTF-8"),
    ],
)
async def test_an_invalid_scan_query_gets_400_with_a_reason(start_edge: Any, query: str, says: str) -> None:
    async with start_edge() as edge:
        answer = await edge.ask("GET", f"/v1/kv?{query}")
    assert (answer.status, answer.body["code"]) == (400, "BAD_REQUEST")
    assert says in answer.body["error"]


async def test_a_scan_refuses_a_watch_token_or_a_token_from_a_different_scan(start_edge: Any) -> None:
    async with start_edge() as edge:
        await fill(edge, "a", "b", "c")
        page = (await edge.ask("GET", "/v1/kv?limit=1")).body
        refused = [
            await edge.ask("GET", f"/v1/kv?token={page['token']}"),
            await edge.ask("GET", f"/v1/kv?prefix=b&token={page['next']}"),
            await edge.ask("GET", f"/v1/kv?snapshot&token={page['next']}"),
        ]
    for answer, says in zip(refused, ("starting a watch", "is from a scan of ''", "restart the scan"), strict=True):
        assert (answer.status, says in answer.body["error"]) == (400, True), answer.body


async def test_a_scan_passes_level_freshness_and_min_index_to_the_store(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("GET", "/v1/kv?level=none&freshness=500ms", X_DKV_Min_Index="7")).status == 200
        assert edge.store.reads == [{"level": Level.NONE, "min_index": 7, "freshness_s": 0.5}]


async def test_a_follower_redirects_a_weak_scan_to_the_leader(start_edge: Any) -> None:
    async with start_edge() as edge:
        edge.store.leader = LeaderHint("n2", "127.0.0.1:2")
        edge.store.fail = NotLeader("not me", leader=edge.store.leader)
        answer = await edge.ask("GET", "/v1/kv?prefix=a&level=weak")
    assert (answer.status, answer.headers["Location"]) == (307, "http://127.0.0.1:2/v1/kv?prefix=a&level=weak")


async def test_a_snapshot_page_request_is_forwarded_to_the_node_that_holds_the_snapshot(start_edge: Any) -> None:
    async with start_edge() as holder, start_edge(FakeStore(name="n2")) as other:
        await fill(holder, "a", "b")
        target = f"/v1/kv?token={(await holder.ask('GET', '/v1/kv?limit=1&snapshot')).body['next']}"
        assert (await other.ask("GET", target)).status == 410, "n1 is no member"
        other.store.members["n1"] = LeaderHint("n1", other.rest)
        assert (await other.ask("GET", target)).status == 410, "one hop at most"
        other.store.members["n1"] = LeaderHint("n1", holder.rest)
        assert (await other.ask("GET", f"{target}&forward=0")).status == 410
        assert [item["key"] for item in (await other.ask("GET", target)).body["items"]] == ["b"]


async def test_snapshot_scans_that_end_early_release_their_snapshots(start_edge: Any) -> None:
    def peek(rest: str) -> None:
        with Client(rest) as client:
            kept = client.keys(snapshot=True, page_size=1)
            assert next(kept) == "a"
            for _ in range(2 * HOLDS_MAX):
                assert next(client.keys(snapshot=True, page_size=1)) == "a"
                with Client(rest) as brief:
                    unfinished = brief.scan(snapshot=True, page_size=1)
                    assert next(unfinished).key == "a"
            assert list(kept) == ["b", "c", "d"]

    async with start_edge() as edge, AsyncClient(edge.rest) as client:
        await fill(edge, *"abcd")
        await asyncio.to_thread(peek, edge.rest)
        for _ in range(2 * HOLDS_MAX):
            assert await anext(client.keys(snapshot=True, page_size=1)) == "a"
            async with AsyncClient(edge.rest) as brief:
                unfinished = brief.scan(snapshot=True, page_size=1)
                assert (await anext(unfinished)).key == "a"
            assert (await edge.ask("GET", "/v1/kv?limit=1&snapshot&last")).body["next"] is None
