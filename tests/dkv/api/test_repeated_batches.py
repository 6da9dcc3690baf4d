"""A repeated batch gets its first answer, or an error in place of a value that is gone."""

import random

import pytest

from dkv.kv import features
from tests.dkv.api.followers import marking
from tests.dkv.api.raw_requests import command

pytestmark = pytest.mark.asyncio


async def test_a_retried_batch_gets_an_answer_lost_error_in_place_of_a_value_that_was_deleted(start_edge):
    batch = [command("get", "job"), command("delete", "job"), command("get", "job"), command("get", "other")]
    async with start_edge(await marking(features.LATEST)) as edge:
        await edge.ask("POST", "/", [command("set", "job", "invoice"), command("set", "other", "same")])
        first = await edge.ask("POST", "/", batch, Idempotency_Key="take")
        await edge.ask("PUT", "/v1/kv/job", "next")
        again = await edge.ask("POST", "/", batch, Idempotency_Key="take")
    assert [each["val"] for each in first.body] == ["invoice", None, None, "same"]
    assert (again.status, again.body["outcome"], again.body["retryable"]) == (410, "unknown", False)
    lost, *others = again.body["replies"]
    assert (lost["code"], lost["revision"], "val" in lost) == ("ANSWER_LOST", first.body[0]["revision"], False)
    assert others == first.body[1:]


async def test_a_new_batch_reads_current_values_even_if_it_reuses_one_idempotency_id(start_edge):
    shared = command("set", "once", "1", id="once")
    async with start_edge(await marking(features.LATEST)) as edge:
        for value in "ab":
            answer = await edge.ask("POST", "/", [shared, command("set", "k", value), command("get", "k")])
            assert answer.body[2]["val"] == value


async def test_each_reply_to_a_retried_batch_is_the_original_reply_or_an_answer_lost_error(start_edge):
    rng, asked, lost = random.Random(1), [], 0
    async with start_edge(await marking(features.LATEST)) as edge:
        for number in range(60):
            kinds = [*rng.choices(["get", "get", "set", "delete"], k=6), "set"]
            batch = [command(kind, rng.choice("ab"), f"{number}.{place}") for place, kind in enumerate(kinds)]
            asked.append((str(number), batch, (await edge.ask("POST", "/", batch, Idempotency_Key=str(number))).body))
            id, batch, first = rng.choice(asked[-2:])
            again = await edge.ask("POST", "/", batch, Idempotency_Key=id)
            for before, now in zip(first, again.body if again.status == 200 else again.body["replies"], strict=True):
                assert now == before or now.get("code") == "ANSWER_LOST"
                lost += now != before
    assert lost
