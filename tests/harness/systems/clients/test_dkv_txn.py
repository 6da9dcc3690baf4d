"""Registers of three keys each, over a client that answers as it is told."""

from unittest.mock import AsyncMock

import pytest
from dkv_harness.interfaces import Mismatch, Version
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.systems.clients.dkv_txn import TxnClient

from dkv.client import Answer, Item, Row, TxnResult
from dkv.client.requests.txn import Txn
from dkv.errors import AnswerLost

pytestmark = pytest.mark.asyncio


class FakeClient:
    """Three keys, and the transactions that were sent."""

    def __init__(self, *values, succeeds=True):
        self.values, self.succeeds, self.sent = values, succeeds, []

    async def batch(self, commands):
        return [Answer(value, 7 if value else 0) for value in self.values]

    async def scan(self, prefix, **page):
        for part, value in zip("abc", self.values, strict=True):
            if value:
                yield Item(f"{prefix}{part}", value, 7)

    def txn(self):
        async def send(txn):
            self.sent.append(txn)
            return TxnResult(self.succeeds, [Answer("v", 9)] * 3)

        return Txn(send)


@pytest.mark.parametrize(("is_varied", "transactions"), [(False, 0), (True, 2)])
async def test_a_plain_register_is_read_in_transactions_only_on_request(is_varied, transactions):
    made = DkvClient(["127.0.0.1:1"], 1.0, str)
    made._client = FakeClient()
    made._client.get_row = AsyncMock(return_value=Row("v", 9))
    if is_varied:
        made.vary_reads()
    assert [await made.read("k") for _ in range(6)] == [Version("v", 9)] * 6
    assert len(made._client.sent) == transactions


def client(*values, **more):
    made = TxnClient(["127.0.0.1:1"], 1.0, str)
    made._client = FakeClient(*values, **more)
    return made


@pytest.mark.parametrize(
    ("values", "seen"),
    [
        (("v", "v", "v"), Version("v", 7)),
        ((None, None, None), Version(None, 0)),
        (("v", "v", "w"), Version("v|v|w", 0)),
        (("v", None, None), Version("v|nothing|nothing", 0)),
    ],
)
async def test_reading_a_register_with_three_inconsistent_keys_returns_a_never_written_value(values, seen):
    reader = client(*values)
    assert [await reader.read("k") for _ in range(2)] == [seen, seen]  # by a page and by a batch


async def test_write_cas_and_delete_are_transactions_on_all_three_keys_of_a_register():
    writer = client("v", "v", "v")
    assert await writer.write("k", "v") == Version("v", 9)
    assert await writer.cas("k", Version("u", 5), "v") == Version("v", 9)
    assert await writer.delete("k")
    write, cas, delete = writer._client.sent
    assert [each["key"] for each in write.on_success] == ["k/a", "k/b", "k/c"]
    assert cas.compares == ({"key": "k/a", "op": "=", "revision": 5},)
    assert [each["cmd"] for each in delete.on_success] == ["delete"] * 3


async def test_a_failed_comparison_makes_cas_raise_mismatch_and_delete_return_false():
    writer = client("v", "v", "v", succeeds=False)
    with pytest.raises(Mismatch):
        await writer.cas("k", Version(None, 0), "v")
    assert not await writer.delete("k")


async def test_a_read_in_a_batch_is_recorded_without_a_value_if_the_answer_was_lost():
    sender = client()
    answers = [Answer("old", 1), AnswerLost("gone"), Answer(None, 1, is_lost=True), Answer("new", 2), Answer(None, 2)]
    sender._client.batch = AsyncMock(return_value=answers)
    results = await sender.batch([["r", "a"], ["r", "b"], ["r", "c"], ["w", "a", "new"], ["d", "b"]])
    assert results == [["r", "a", "old"], ["r", "b"], ["r", "c"], ["w", "a", "new"], ["d", "b", True]]
