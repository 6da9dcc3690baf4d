"""Scans of both clients: what they ask for, page after page, and what becomes of trouble between two pages."""

from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from dkv.client import AsyncScan, BadArgument, Compacted, InternalError, Item, Retry

Connect = Callable[..., Any]


def collect(face: Any, method: str, *arguments: Any, **more: Any) -> list[Any]:
    """All that a scan gives, whichever client's it is."""
    scan = getattr(face.client, method)(*arguments, **more)
    assert scan.token is None

    async def gather() -> list[Any]:
        return [found async for found in scan]

    found = face._runner.run(gather()) if isinstance(scan, AsyncScan) else list(scan)
    assert scan.token == "watch-1"
    return found


def page(node: Any, *keys: str, next: str | None = None, **more: Any) -> Any:
    items = [{"key": key, "val": f"value of {key}", "revision": 7, **more} for key in keys]
    return type(node.script[0])(200, {"items": items, "next": next, "token": "watch-1"})


def queries(node: Any) -> list[dict[str, str]]:
    assert all(seen.method == "GET" and urlsplit(seen.path).path == "/v1/kv" for seen in node.seen)
    return [dict(parse_qsl(urlsplit(seen.path).query)) for seen in node.seen]


def test_a_scan_requests_each_page_with_the_token_of_the_previous_page(node: Any, connect: Connect) -> None:
    node.script = [page(node, "é/a", "é/b", next="t1"), page(node, next="t2"), page(node, "é/c", ttl=1.5)]
    found = collect(connect(node.address), "scan", "é/", page_size=2)
    assert found == [
        Item("é/a", "value of é/a", 7),
        Item("é/b", "value of é/b", 7),
        Item("é/c", "value of é/c", 7, ttl=1.5),
    ]
    assert queries(node) == [
        {"prefix": "é/", "limit": "2", "level": "linearizable"},
        {"token": "t1", "limit": "2", "level": "linearizable"},
        {"token": "t2", "limit": "2", "level": "linearizable"},
    ]


def test_the_keys_method_requests_a_scan_without_values(node: Any, connect: Connect) -> None:
    node.script = [page(node, "a", "b", val=None)]
    assert collect(connect(node.address, level="none"), "keys", after="A&b") == ["a", "b"]
    assert queries(node) == [{"limit": "1000", "after": "A&b", "keys": "1", "level": "none"}]


def test_a_scan_page_refused_as_busy_is_retried(node: Any, other_node: Any, connect: Connect) -> None:
    answer = type(node.script[0])
    busy = answer(429, {"error": "Full.", "code": "BUSY", "outcome": "not_applied", "retryable": True})
    for each in (node, other_node):
        each.script = [busy, page(each, "a")]
    assert len(collect(connect(node.address, other_node.address, timeout=20), "scan")) == 1


def test_all_pages_of_a_snapshot_scan_come_from_the_same_node(node: Any, other_node: Any, connect: Connect) -> None:
    for each in (node, other_node):
        each.script = [page(each, "a", next="t1"), page(each, "b", next="t2"), page(each, "c")]
    client = connect(node.address, other_node.address)
    for _ in range(5):
        assert len(collect(client, "scan", snapshot=True)) == 3
        for each in (node, other_node):
            each.script = [page(each, "a", next="t1"), page(each, "b", next="t2"), page(each, "c")]
    assert {len(each.seen) % 3 for each in (node, other_node)} == {0}
    assert {query["snapshot"] for each in (node, other_node) for query in queries(each)} == {"1"}


def test_a_snapshot_scan_raises_a_compacted_error_if_the_node_has_dropped_the_snapshot(
    node: Any, connect: Connect
) -> None:
    gone = {"error": "Begin again.", "code": "COMPACTED", "outcome": "not_applied", "retryable": False}
    node.script = [page(node, "a", next="t1"), type(node.script[0])(410, gone)]
    with pytest.raises(Compacted, match="Begin again"):
        collect(connect(node.address), "scan", snapshot=True)
    assert len(node.seen) == 2


@pytest.mark.parametrize(
    "body", [{"items": [{"key": "a", "revision": 1}], "next": None, "token": ""}, {"items": 5}, []]
)
def test_a_malformed_scan_page_raises_internal_error(node: Any, connect: Connect, body: Any) -> None:
    node.script = [type(node.script[0])(200, body)]
    with pytest.raises(InternalError, match="garbage"):
        collect(connect(node.address, timeout=60, retry=Retry(1)), "scan")


@pytest.mark.parametrize(
    "arguments", [{"page_size": 0}, {"page_size": 1001}, {"prefix": b"a"}, {"prefix": "\ud800"}, {"after": 5}]
)
def test_invalid_scan_arguments_are_refused_before_anything_is_sent(
    node: Any, connect: Connect, arguments: Any
) -> None:
    with pytest.raises(BadArgument):
        collect(connect(node.address), "scan", **arguments)
    assert node.seen == []
