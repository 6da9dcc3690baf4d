"""``incr`` and ``keep_ttl`` over HTTP."""

import pytest

from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.counters import LEAST, MOST

pytestmark = pytest.mark.asyncio

INCR = {"cmd": "incr", "key": "k"}
SUMS = [
    (None, {}, "1"),
    (None, {"by": 0}, "0"),
    ("9", {"by": -10}, "-1"),
    ("9", {"max": 10, "min": 10}, "10"),
    (str(LEAST), {"by": str(MOST)}, "-1"),
    (str(MOST - 1), {}, str(MOST)),
    (str(MOST), {}, "OUT_OF_RANGE"),
    (str(LEAST), {"by": -1}, "OUT_OF_RANGE"),
    ("10", {"max": 10}, "OUT_OF_RANGE"),
    (None, {"by": -1, "min": 0}, "OUT_OF_RANGE"),
    ("1", {"cas": 0}, "CAS_MISMATCH"),
    *((text, {}, "NOT_AN_INTEGER") for text in ("", "x", "1.0", " 1", "1\n", "+1", "01", "1_0", "٣", str(MOST + 1))),
    ("9" * 5000, {}, "NOT_AN_INTEGER"),
    *(("1", {"by": by}, "BAD_REQUEST") for by in (1.5, True, "x", MOST + 1)),
    ("1", {"min": 3, "max": 2}, "BAD_REQUEST"),
]


async def test_incr_stores_the_sum_and_a_refused_incr_changes_nothing(start_edge):
    async with start_edge() as edge:
        for before, fields, wanted in SUMS:
            await edge.ask("POST", "/", {"cmd": "delete" if before is None else "set", "key": "k", "val": before})
            row = edge.store.machine.get("k")
            answer = await edge.ask("POST", "/", INCR | fields)
            if answer.status == 200:
                assert answer.body["val"] == edge.store.machine.get("k").value == wanted, (before, fields)
            else:
                assert (answer.body["code"], answer.body["outcome"]) == (wanted, "not_applied"), (before, fields)
                assert edge.store.machine.get("k") == row


async def test_incr_and_keep_ttl_preserve_the_expiry_time_until_the_key_expires(start_edge):
    async def expiry_after(*request):
        assert (await edge.ask(*request)).status == 200
        return edge.store.machine.get("k").expires_ms

    async with start_edge() as edge:
        assert await expiry_after("POST", "/", INCR | {"ttl": 1}) == 1001
        assert await expiry_after("POST", "/", INCR | {"ttl": 9}) == 1001
        assert await expiry_after("POST", "/", {"cmd": "set", "key": "k", "val": "5", "keep_ttl": True}) == 1001
        assert await expiry_after("PUT", "/v1/kv/k?keep_ttl", "6") == 1001
        assert await expiry_after("PUT", "/v1/kv/k", {"val": "7", "keep_ttl": True}) == 1001
        assert (await edge.ask("PUT", "/v1/kv/k?keep_ttl&ttl=1", "8")).status == 400
        edge.store.index += 1
        edge.store.machine.apply(edge.store.index, encode_batch(Batch(1001, [Command(Op.CLOCK, "")])))
        assert await expiry_after("POST", "/", INCR | {"ttl": 2}) == 3001
        assert edge.store.machine.get("k").value == "1"
        assert await expiry_after("PUT", "/v1/kv/k", "1") == await expiry_after("POST", "/", INCR | {"ttl": 2}) == 0


async def test_a_retried_incr_batch_with_the_same_idempotency_key_returns_the_same_sums(start_edge):
    batch = [INCR, {"cmd": "get", "key": "k"}, INCR | {"by": 5}]
    async with start_edge() as edge:
        for _ in range(2):
            answer = await edge.ask("POST", "/", batch, Idempotency_Key="once")
            assert [each["val"] for each in answer.body] == ["1", "1", "6"]
        other = await edge.ask("POST", "/", INCR | {"by": 2, "id": "once/0"})
        assert (other.body["code"], edge.store.machine.get("k").value) == ("ID_REUSED", "6")
