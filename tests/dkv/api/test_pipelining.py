"""Requests that are sent ahead of their replies: served together, with the effect of one after the other."""

import asyncio
import json
import random
from contextlib import asynccontextmanager, closing

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.lane import hot, pipeline
from dkv.client.transport.http1 import ReplyStream
from dkv.errors import Outcome, Timeout
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.store.contract import elsewhere
from tests.dkv.api.raw_requests import request
from tests.dkv.api.scripted_groups import Groups
from tests.waiting import until

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("start_edge", [True], indirect=True, ids=["lane"])]


def put(key, value, *lines):
    return request("PUT", f"/v1/kv/{key}", json.dumps(str(value)).encode(), *lines)


def get(key, query="", *lines):
    return request("GET", f"/v1/kv/{key}{query}", b"", *lines)


@asynccontextmanager
async def sent(edge, *requests):
    """→ the replies, as they come."""
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    replies, stream = [], ReplyStream()

    async def read():
        while len(replies) < len(requests) and (data := await reader.read(1 << 16)):
            replies.extend(stream.feed(data, len(requests) - len(replies)))

    writer.write(b"".join(requests))
    reading = asyncio.create_task(read())
    with closing(writer):
        try:
            yield replies
        finally:
            reading.cancel()


def told(replies):
    return [(body := json.loads(reply.body)).get("code") or body["val"] for reply in replies]


async def moving(store, replies, count, rng=None, refused=lambda: None):
    """Commit and confirm until all are answered."""

    def step():
        for group in store.groups.values():
            for move in (group.commit, group.confirm):
                if rng is None or rng.random() < 0.5:
                    move(refused)
        return len(replies) == count

    await until(step)


async def test_pipelined_requests_run_together_only_if_they_are_for_the_same_raft_group(start_edge):
    store = Groups()
    first, second = store.groups.values()
    requests = [put("a", 1), get("a"), put("a", 2), get("a", "?level=none"), put("b", 3), get("b")]
    async with start_edge(store) as edge, sent(edge, *requests) as replies:
        await until(lambda: len(first.log) == 4)
        assert (first.round, second.log) == ([], [])
        await moving(store, replies, 6)
        assert told(replies) == ["1", "1", "2", "2", "3", "3"]
        assert replies[3].headers["x-dkv-effective-level"] == "none"


async def test_a_pipelined_set_waits_until_the_gets_before_it_have_finished(start_edge):
    store = Groups()
    group = store.groups["a"]
    async with start_edge(store) as edge, sent(edge, get("a"), get("a"), get("a"), put("a", 1)) as replies:
        await until(lambda: len(group.round) == 3)
        assert not group.log
        await moving(store, replies, 4)
        assert told(replies) == [*["KEY_NOT_FOUND"] * 3, "1"]


@pytest.mark.parametrize(
    ("refusals", "wanted"),
    [("-xx", ["1", "2", "3"]), ("x-x", ["SLOT_MOVED", "2", "3"]), ("xx-", ["SLOT_MOVED", "SLOT_MOVED", "3"])],
)
async def test_a_refused_pipelined_set_is_retried_unless_a_later_set_was_applied(start_edge, refusals, wanted):
    store, signs = Groups(), iter(refusals)
    async with start_edge(store) as edge, sent(edge, put("a", 1), put("a", 2), put("a", 3)) as replies:
        await until(lambda: len(store.groups["a"].log) == 3)
        store.groups["a"].commit(lambda: next(signs) == "x" and elsewhere())
        await until(lambda: len(replies) == 3)
        assert told(replies) == wanted
        assert [commands[0].value for commands in store.writes] == [each for each in wanted if each.isdigit()]


@pytest.mark.parametrize("seed", range(6))
async def test_pipelined_requests_take_effect_in_order_despite_random_refusals(start_edge, seed):
    rng, store = random.Random(seed), Groups()
    keys = rng.choices(("a1", "a2", "b", "c"), (10, 10, 3, 1), k=150)
    steps = [(key, str(number) if rng.random() < 0.5 else None) for number, key in enumerate(keys)]
    queries = ("", "", "", "?level=none", "?level=strong", "?meta")
    requests = [get(key, rng.choice(queries)) if value is None else put(key, value) for key, value in steps]
    errors = (None, elsewhere(), Timeout("Late.", outcome=Outcome.NOT_APPLIED))
    async with start_edge(store) as edge, sent(edge, *requests) as replies:
        await moving(store, replies, len(steps), rng, lambda: rng.choices(errors, (12, 2, 1))[0])
        assert edge.server._admission.in_flight == 0
    state, acknowledged = {}, []
    for (key, value), answer in zip(steps, told(replies), strict=True):
        if answer in ("SLOT_MOVED", "TIMEOUT"):
            continue
        assert answer == (value or state.get(key, "KEY_NOT_FOUND"))
        if value is not None:
            state[key] = value
            acknowledged.append(value)
    assert [commands[0].value for commands in store.writes if commands[0].op is Op.SET] == acknowledged
    assert len(acknowledged) > 40


async def test_pipelined_requests_in_flight_are_limited_per_connection_and_in_total(start_edge):
    store, many = Groups(), [put("a", number) for number in range(1100)]
    log = store.groups["a"].log
    async with start_edge(store, limits=Limits(in_flight_max=3, pipelined_max=1030)) as edge:
        async with sent(edge, *many) as first:
            await until(lambda: len(log) == pipeline.REQUESTS_MAX)
            async with sent(edge, *many[:50]) as second:
                await until(lambda: len(log) == 1032)
                assert (await edge.ask("PUT", "/v1/kv/c", "alone")).status == 200
                assert len(log) == 1032
                await moving(store, first, 1100)
                await moving(store, second, 50)
        assert {reply.status for reply in first + second} == {200}


async def test_pipelined_gets_of_large_values_use_bounded_memory_if_the_client_never_reads(start_edge):
    store = Groups()
    group = store.groups["a"]
    async with start_edge(store) as edge:
        _, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.transport.pause_reading()
        writer.write(get("a") * 500)
        await until(lambda: len(group.round) == 500)
        store.machine.apply(2, encode_batch(Batch(1, [Command(Op.SET, "a", "x" * 200_000)])))  # After their admission.
        group.confirm()
        (lane,) = edge.server._lanes.open
        assert hot.UNSENT_BYTES_MAX < lane.unsent_bytes() < hot.UNSENT_BYTES_MAX + 300_000
        assert edge.server._admission.in_flight == 0
        writer.transport.abort()


async def test_a_pipelined_get_of_a_large_value_does_not_go_into_the_log(start_edge):
    store = Groups()
    async with start_edge(store) as edge:
        for value, requests in (("x" * 3000, [put("a", "x" * 3000), get("a")]), ("1", [put("a2", 1), get("a")])):
            async with sent(edge, *requests) as replies:
                await moving(store, replies, 2)
                assert told(replies) == [value, "x" * 3000]
    assert [commands[0].op for commands in store.writes] == [Op.SET, Op.SET]


async def test_a_draining_node_answers_started_pipelined_requests_before_closing(start_edge):
    store = Groups()
    async with start_edge(store) as edge, sent(edge, put("a", 1), put("a", 2), put("b", 3)) as replies:
        await until(lambda: len(store.groups["a"].log) == 2)
        edge.server.drain()
        await moving(store, replies, 2)
        assert [reply.headers.get("connection") for reply in replies] == [None, "close"]
        assert len(store.writes) == 2


async def test_a_pipelined_connection_bound_to_one_raft_group_refuses_keys_of_other_groups(start_edge):
    store, shared = Groups(), "Keep-Alive: pipeline, group=1"
    requests = [put("a", 1, shared), put("b", 2, shared), put("c", 3, shared), put("c", 4, "Keep-Alive: pipeline")]
    async with start_edge(store) as edge:
        async with sent(edge, *requests, put("c", 5, "Keep-Alive: timeout=5")) as replies:
            await moving(store, replies, 5)
            assert told(replies) == ["1", "MISDIRECTED", "MISDIRECTED", "4", "5"]
            assert [reply.headers.get("keep-alive") for reply in replies] == [*["pipeline=1024"] * 4, None]
        async with sent(edge, put("a", 6, shared)) as replies:
            await moving(store, replies, 1, refused=elsewhere)
            assert told(replies) == ["MISDIRECTED"]
