"""A transaction that only reads needs no log entry, and gets the same reply as from the log."""

from itertools import product

import pytest

from dkv.api.routes import txn
from dkv.store.contract import elsewhere
from tests.dkv.api.real_store import at_latest_level
from tests.dkv.api.scripted_groups import Groups

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("start_edge", [True], indirect=True, ids=["lane"])]


def gets(*keys):
    return [{"cmd": "get", "key": key} for key in keys]


COMPARISONS = [
    {"key": "a", "val": "2"},
    {"key": "a", "val": "1"},
    {"key": "a", "created": 0, "op": ">"},
    {"key": "a", "revision": 1, "op": "<"},
    {"key": "missing", "exists": True},
]


async def test_a_read_only_transaction_is_answered_correctly_without_a_log_entry(start_edge, inside):
    async with start_edge(await at_latest_level(inside)) as edge:
        for value in "12":
            await edge.ask("PUT", "/v1/kv/a", value)
        await edge.ask("PUT", "/v1/kv/bytes?raw", b"\xff", Content_Type="application/octet-stream")
        cases = product(COMPARISONS, [None, [], gets("bytes")], ["", "?replies=false"])
        for number, (comparison, otherwise, query) in enumerate(cases):
            compares = [{"key": "bytes", "exists": True}, comparison]
            body = {"compare": compares, "then": gets("a", "missing", "bytes", "a"), "else": otherwise}
            committed = inside.store.committed_count
            read = await edge.ask("POST", f"/v1/txn{query}", body, X_Request_Id="same")
            assert inside.store.committed_count == committed
            logged = await edge.ask("POST", f"/v1/txn{query}", {**body, "id": f"id-{number}"}, X_Request_Id="same")
            assert inside.store.committed_count == committed + 1
            assert (read.status, read.body) == (logged.status, logged.body)


async def test_a_leader_confirms_its_leadership_before_it_answers_a_read_only_transaction(start_edge, inside):
    async with start_edge(await at_latest_level(inside)) as edge:
        rounds = inside.replica.rounds
        assert (await edge.ask("POST", "/v1/txn", {"then": gets("a")})).status == 200
        assert inside.replica.rounds == rounds + 1


async def test_a_retry_with_an_id_gets_the_original_response(start_edge, inside):
    async with start_edge(await at_latest_level(inside)) as edge:
        body = {"compare": [{"key": "a", "exists": False}], "then": gets("a")}
        first = await edge.ask("POST", "/v1/txn", body, Idempotency_Key="one")
        await edge.ask("PUT", "/v1/kv/a", "1")
        assert (await edge.ask("POST", "/v1/txn", body, Idempotency_Key="one")).body == first.body
        assert first.body["succeeded"]
        assert (await edge.ask("POST", "/v1/txn", body)).body["code"] == "TXN_FAILED"


@pytest.mark.parametrize(
    "body",
    [
        {"then": gets("a"), "else": [{"cmd": "delete", "key": "a"}]},
        {"compare": [{"key": "large", "exists": True}], "then": gets("a")},
    ],
    ids=["a write in the branch that does not run", "large values"],
)
async def test_a_transaction_goes_through_the_log_if_either_branch_writes_or_the_values_are_large(
    start_edge, inside, monkeypatch, body
):
    monkeypatch.setattr(txn, "READ_BYTES_MAX", 1000)
    async with start_edge(await at_latest_level(inside)) as edge:
        await edge.ask("PUT", "/v1/kv/large", "x" * 1000)
        committed = inside.store.committed_count
        assert (await edge.ask("POST", "/v1/txn", body)).status == 200
        assert inside.store.committed_count == committed + 1


@pytest.mark.parametrize("key", ["a", "elsewhere"], ids=["its slot moves", "it has no replica here"])
async def test_a_read_only_transaction_goes_through_the_log_if_this_node_cannot_read_the_keys(
    start_edge, monkeypatch, key
):
    def refuse(keys, level, ticket, deadline):
        ticket.fail(elsewhere())

    store = Groups()
    monkeypatch.setattr(txn.features, "level_in", lambda system: txn.features.TRANSACTIONS)
    monkeypatch.setattr(store.groups["a"], "begin_read", refuse)
    async with start_edge(store) as edge:
        assert (await edge.ask("POST", "/v1/txn", {"then": gets(key)})).status == 200
    assert len(store.writes) == 1
