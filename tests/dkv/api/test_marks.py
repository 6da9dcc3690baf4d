"""``X-DKV-Mark`` on every route that takes an idempotency id."""

import pytest

from dkv.api.write_ids import MARK_AHEAD_MS_MAX
from dkv.errors import LeaderHint, NotLeader
from dkv.kv import idempotency
from tests.dkv.api.followers import marking

pytestmark = pytest.mark.asyncio
SET = {"cmd": "set", "key": "k", "val": "late"}


@pytest.fixture(autouse=True)
def _table_of_one_id(monkeypatch):
    monkeypatch.setattr(idempotency, "IDS_MAX", 1)


async def overflow(edge):
    """→ a mark of which an id has been forgotten."""
    mark = (await edge.ask("GET", "/livez")).headers["X-DKV-Mark"]
    for id in ("first", "second"):
        assert (await edge.ask("PUT", "/v1/kv/k", "kept", Idempotency_Key=id, X_DKV_Mark=mark)).status == 200
    return mark


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/", SET),
        ("POST", "/", [SET]),
        ("POST", "/?atomic=false", [{"cmd": "get", "key": "k"}, SET]),
        ("PUT", "/v1/kv/k", "late"),
        ("PATCH", "/v1/kv/k?ttl=5", None),
        ("DELETE", "/v1/kv/k", None),
        ("DELETE", "/v1/kv?prefix=k", None),
        ("POST", "/v1/txn", {"then": [SET]}),
        ("PUT", "/v1/locks/l?id=me&ttl=5", None),
        ("DELETE", "/v1/locks/l?id=me", None),
        ("POST", "/v1/unlock/l", None),
    ],
)
async def test_a_write_with_an_expired_mark_header_is_refused_and_succeeds_with_a_new_mark(
    start_edge, method, target, body
):
    async with start_edge(await marking()) as edge:
        mark = await overflow(edge)
        before = edge.store.machine.digest()
        refused = await edge.ask(method, target, body, Idempotency_Key="late", X_DKV_Mark=mark)
        told = [refused.body[name] for name in ("code", "outcome", "retryable", "reach_s", "mark")]
        assert (refused.status, told) == (
            410,
            ["MARK_EXPIRED", "unknown", False, 0, int(refused.headers["X-DKV-Mark"])],
        )
        assert edge.store.machine.digest() == before
        again = await edge.ask(method, target, body, Idempotency_Key="late", X_DKV_Mark=str(refused.body["mark"]))
        assert again.status == 200


async def test_a_follower_forwards_the_x_dkv_mark_header_to_the_leader(start_edge):
    async with start_edge(await marking()) as leader:
        mark, store = await overflow(leader), await marking()
        store.name, store.fail = "n2", NotLeader("Elsewhere.", leader=LeaderHint("n1", leader.rest))
        async with start_edge(store) as follower:
            refused = await follower.ask("POST", "/?forward=1", SET, Idempotency_Key="late", X_DKV_Mark=mark)
    assert refused.body["code"] == "MARK_EXPIRED"
    assert int(refused.headers["X-DKV-Mark"]) > int(mark)


@pytest.mark.parametrize(
    ("level", "mark", "id", "code", "outcome"),
    [
        (6, "0", "a", "MARK_EXPIRED", "unknown"),
        (6, str(MARK_AHEAD_MS_MAX + 1000), "a", "MARK_EXPIRED", "unknown"),
        (6, "-1", "a", "BAD_REQUEST", "not_applied"),
        (6, "1" * 19, "a", "BAD_REQUEST", "not_applied"),
        (6, "0", None, None, None),
        (5, "0", "a", None, None),
        (5, "100", "a", "NO_LEADER", "not_applied"),
    ],
)
async def test_a_write_with_a_malformed_or_future_mark_header_is_refused(start_edge, level, mark, id, code, outcome):
    async with start_edge(await marking(level)) as edge:
        reply = await edge.ask("POST", "/", {**SET, "id": id}, X_DKV_Mark=mark)
        assert (reply.body.get("code"), reply.body.get("outcome")) == (code, outcome)
        assert (edge.store.machine.get("k") is None) == (code is not None)


@pytest.mark.parametrize(("level", "is_packed"), [(5, False), (6, True)])
async def test_the_idempotency_ids_of_a_batch_are_stored_compactly_once_all_nodes_support_that(
    start_edge, monkeypatch, level, is_packed
):
    monkeypatch.setattr(idempotency, "IDS_MAX", 100)
    async with start_edge(await marking(level)) as edge:
        batch = [{**SET, "key": f"k{place}"} for place in range(8)]
        first = await edge.ask("POST", "/", batch, Idempotency_Key="load")
        assert (first.headers["X-DKV-Mark"] != "0") == edge.store.machine.ids.has_marks_or_runs == is_packed
        assert (await edge.ask("POST", "/", {**batch[5], "id": "load/5"})).body == first.body[5]
        assert (await edge.ask("POST", "/", {**batch[4], "id": "load/5"})).body["code"] == "ID_REUSED"
