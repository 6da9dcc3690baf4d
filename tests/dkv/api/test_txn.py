"""``POST /v1/txn``: what goes in, what comes out, with which status."""

import pytest

from dkv.kv.batches import BATCH_COMMANDS_MAX
from dkv.kv.transactions import TXN_OPERATIONS_MAX

pytestmark = pytest.mark.asyncio


def put(key, val="x", **more):
    return {"cmd": "set", "key": key, "val": val, **more}


def get(key):
    return {"cmd": "get", "key": key}


async def test_a_txn_runs_one_branch_and_returns_a_reply_for_each_of_its_commands(start_edge):
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")  # at revision 11
        txn = {"compare": [{"key": "a", "revision": 11}], "then": [put("a", "2"), get("b")], "else": [get("a")]}
        first = await edge.ask("POST", "/v1/txn", txn)
        second = await edge.ask("POST", "/v1/txn", txn)
    then = [{"val": "2", "revision": 12, "found": True}, {"val": None, "revision": 0, "found": False}]
    assert (first.status, first.body) == (200, {"succeeded": True, "replies": then})
    otherwise = [{"val": "2", "revision": 12, "found": True}]
    assert (second.status, second.body) == (200, {"succeeded": False, "replies": otherwise})


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        ({"key": "a", "val": "b"}, True),
        ({"key": "a", "val": "b", "op": "!="}, False),
        ({"key": "a", "val": "a", "op": ">"}, True),
        ({"key": "a", "val": "Yg==", "encoding": "base64"}, True),
        ({"key": "a", "revision": 12}, True),
        ({"key": "a", "revision": 12, "op": "<"}, False),
        ({"key": "a", "exists": True}, True),
        ({"key": "a", "exists": True, "op": "!="}, False),
        ({"key": "z", "exists": False}, True),
        ({"key": "z", "revision": 0}, True),
        ({"key": "z", "val": ""}, False),
        ({"key": "z", "val": "b", "op": "!="}, True),
        ({"key": "z", "val": "b", "op": "<"}, False),
    ],
)
async def test_a_transaction_fails_with_txn_failed_if_a_comparison_does_not_hold(start_edge, compare, holds):
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "a")
        await edge.ask("PUT", "/v1/kv/a", "b")
        answer = await edge.ask("POST", "/v1/txn", {"compare": [compare], "then": [put("c")]})
        assert answer.status == (200 if holds else 409)
        if not holds:
            told = answer.body
            assert (told["code"], told["outcome"], told["failed"]) == ("TXN_FAILED", "not_applied", 0)
            assert told["revision"] == (12 if compare["key"] == "a" else 0)
            assert (await edge.ask("GET", "/v1/kv/c")).status == 404


async def test_a_retried_transaction_is_applied_only_once(start_edge):
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        await edge.ask("PUT", "/v1/kv/b", "2")
        txn = {"then": [get("a"), get("b"), put("c", "3")], "id": "x"}
        first = await edge.ask("POST", "/v1/txn", txn)
        await edge.ask("PUT", "/v1/kv/a", "new")
        await edge.ask("DELETE", "/v1/kv/c")
        again = await edge.ask("POST", "/v1/txn", txn)
        other = await edge.ask("POST", "/v1/txn", {"then": [put("c")], "id": "x"})
        assert (await edge.ask("GET", "/v1/kv/c")).status == 404
    assert [each["val"] for each in first.body["replies"]] == ["1", "2", "3"]
    lost = {"val": None, "revision": 11, "found": True, "lost": True}
    assert again.body == {"succeeded": True, "replies": [lost, *first.body["replies"][1:]]}
    assert (other.status, other.body["code"]) == (422, "ID_REUSED")


async def test_a_txn_returns_binary_values_as_base64_labelled_as_bytes(start_edge):
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a?raw", b"\xff")
        answer = await edge.ask("POST", "/v1/txn", {"then": [get("a"), put("b", "AA==", encoding="base64")]})
    told = [
        {"encoding": "base64", "type": "bytes", "val": "/w=="},
        {"encoding": "base64", "type": "bytes", "val": "AA=="},
    ]
    assert [{name: each[name] for name in ("encoding", "type", "val")} for each in answer.body["replies"]] == told


@pytest.mark.parametrize(
    ("body", "status", "says"),
    [
        (b"", 400, "it is empty"),
        ({}, 400, "does nothing"),
        ({"compare": [{"key": "a", "revision": 1}]}, 400, "does nothing"),
        ({"then": [{"cmd": "sett", "key": "a"}]}, 400, "sett"),
        ({"then": [put("a"), {"cmd": "delete", "key": "a"}]}, 400, "written twice in then"),
        ({"then": [put("a", cas=1)]}, 400, "compare"),
        ({"then": [put("a", id="i")]}, 400, "the whole transaction"),
        ({"then": [put("a")], "compare": [{"key": "a"}]}, 400, "nothing to compare"),
        ({"then": [put("a")], "compare": [{"key": "a", "val": "", "revision": 1}]}, 400, "val and revision"),
        ({"then": [put("a")], "compare": [{"key": "a", "val": "", "op": "~"}]}, 400, "Unknown op"),
        ({"then": [put("a")], "compare": [{"key": "a", "exists": True, "op": "<"}]}, 400, "cannot be compared"),
        ({"then": [put("a")], "compare": [{"key": "a", "revision": -1}]}, 400, "from 0"),
        ({"then": [put("a")], "compare": [{"key": "", "revision": 1}]}, 400, "empty"),
        ({"then": [put(f"k{n}") for n in range(TXN_OPERATIONS_MAX + 1)]}, 413, "the limit is 128"),
        ({"then": [put("a", "v" * 600_000), put("b", "v" * 600_000), put("c", "v" * 900_000)]}, 413, "limit"),
        ({"then": [put("a")], "levle": "none"}, 400, "levle"),
    ],
)
async def test_an_invalid_txn_is_refused_with_a_reason_and_writes_nothing(start_edge, body, status, says):
    async with start_edge() as edge:
        answer = await edge.ask("POST", "/v1/txn", body)
        assert (answer.status, answer.body["outcome"]) == (status, "not_applied")
        assert says in answer.body["error"]
        assert not edge.store.writes


async def test_a_transaction_without_replies_accepts_as_many_commands_as_a_batch(start_edge):
    path, sets = "/v1/txn?replies=false", [put(f"k{n}") for n in range(BATCH_COMMANDS_MAX + 1)]
    compares = [{"key": "a", "revision": 0}] * (TXN_OPERATIONS_MAX + 1)
    async with start_edge() as edge:
        first = await edge.ask("POST", path, {"then": sets[1:], "id": "x"})
        await edge.ask("PUT", "/v1/kv/k1", "later")
        again = await edge.ask("POST", path, {"then": sets[1:], "id": "x"})
        assert first.body == again.body == {"succeeded": True, "replies": []}
        assert [(await edge.ask("GET", f"/v1/kv/{key}")).body["val"] for key in ("k1", "k1024")] == ["later", "x"]
        assert (await edge.ask("POST", path, {"then": sets})).status == 413
        assert (await edge.ask("POST", path, {"then": sets[:1], "compare": compares})).status == 413
        assert (
            await edge.ask("POST", path, {"then": sets[:1], "compare": [{"key": "k1", "revision": 0}]})
        ).status == 409
