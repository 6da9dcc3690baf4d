"""What a rough caller sends is HTTP, and what it makes of the answers follows the manual."""

import json
import random
from collections import defaultdict
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock
from urllib.parse import parse_qsl, urlsplit

import httptools
import pytest
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.clients import rough_caller
from dkv_harness.systems.clients.dkv_rough import RoughClient
from dkv_harness.systems.clients.rough_http import Ending, draw_script

from dkv.client.requests.protocol import Request

WRITE = Request("PUT", "/v1/kv/k?raw", b"the value")
ROUNDS = 40
"""Enough operations for a seeded client to take each of its routes."""


def scripts():
    return [draw_script(random.Random(seed), WRITE, {}, 0.8) for seed in range(1000)]


def whole_bodies(script):
    bodies = [bytearray()]
    hooks = SimpleNamespace(on_body=lambda data: bodies[-1].extend(data))
    hooks.on_message_complete = lambda: bodies.append(bytearray())
    httptools.HttpRequestParser(hooks).feed_data(b"".join(data for data, _ in script.pieces))
    return bodies[:-1]


def test_a_generated_request_is_marked_complete_only_if_an_http_parser_reads_it_fully():
    for script in scripts():
        assert whole_bodies(script)[script.place : script.place + 1] == [WRITE.body] * script.is_whole


def test_generated_requests_are_reproducible_and_cover_every_kind_of_misbehaviour():
    drawn = scripts()
    assert drawn == scripts()
    kinds = {(each.ending, each.is_whole, each.stalls) for each in drawn if each.ending is not Ending.WAIT}
    assert len(kinds) == 3 * 2 * 2
    for header in (b"Expect: 100-continue", b"Transfer-Encoding: chunked"):
        assert any(header in each.pieces[0][0] for each in drawn)


DONE = {"revision": 1}
SILENCE = {"code": "NO_REPLY", "outcome": "unknown"}
REDIRECT, REFUSAL, MISMATCH = (
    {"code": code, "outcome": "not_applied", "error": "."} for code in ("NOT_LEADER", "NO_LEADER", "CAS_MISMATCH")
)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("has_id", "answers", "error"),
    [
        (True, [SILENCE, REFUSAL, DONE], None),
        (True, [SILENCE, MISMATCH], None),
        (True, [REDIRECT, REFUSAL], NotApplied),
        (True, [SILENCE, *[REFUSAL] * (rough_caller.ATTEMPTS_MAX - 1)], Unknown),
        (False, [REDIRECT, DONE], None),
        (False, [SILENCE], Unknown),
    ],
)
async def test_a_write_with_an_unknown_outcome_is_retried_only_if_it_has_a_request_id(
    has_id, answers, error, monkeypatch
):
    monkeypatch.setattr(rough_caller, "WITHOUT_ID_SHARE", 0 if has_id else 1)
    monkeypatch.setattr(rough_caller, "TRUSTING_SHARE", 0)
    caller = rough_caller.RoughCaller(random.Random(1), ["n1"], str, ANONYMOUS)
    caller._begin, caller._attempt = Mock(), AsyncMock(side_effect=answers)
    with pytest.raises(error) if error else nullcontext():
        assert (await caller.ask(WRITE, 600)).body == answers[-1]
    ids = [call.args[1].headers.get("Idempotency-Key") for call in caller._attempt.call_args_list]
    assert ids == [ids[0]] * len(answers)
    assert bool(ids[0]) == has_id


def meaning(request):
    """The route of a request, and the command that a node reads in it."""
    url = urlsplit(request.path)
    if (request.method, url.path) == ("POST", "/"):
        return "command", json.loads(request.body)
    query = dict(parse_qsl(url.query, keep_blank_values=True))
    command = {"cmd": {"PUT": "set", "DELETE": "delete"}[request.method], "key": url.path.removeprefix("/v1/kv/")}
    if request.body:
        command["val"] = request.body.decode() if "raw" in query else json.loads(request.body)
    if "cas" in query:
        return "parameter", command | {"cas": int(query["cas"])}
    if "If-Match" in request.headers:
        return "If-Match", command | {"cas": int(request.headers["If-Match"].strip('"'))}
    if request.headers.get("If-None-Match") == "*":
        return "If-None-Match", command | {"cas": 0}
    return "path", command


@asynccontextmanager
async def answered_with(answer):
    """A rough client whose every attempt gets ``answer``, and the commands that it has sent, by route."""
    sent = defaultdict(list)

    async def attempt(address, request, timeout_s, rough_share):
        route, command = meaning(request)
        sent[route].append(command)
        return answer

    client = RoughClient(["127.0.0.1:1"], 600, lambda _: "n1", ANONYMOUS)
    client.rng.seed(1)
    client._caller._begin, client._caller._attempt = Mock(), attempt
    try:
        yield client, sent
    finally:
        await client.close()


def assert_all_mean(sent, routes, command):
    assert sent.keys() == routes
    assert [each for commands in sent.values() for each in commands] == [command] * ROUNDS


@pytest.mark.asyncio
async def test_a_rough_write_sets_the_same_value_on_every_route_and_returns_its_revision():
    async with answered_with({"revision": 8}) as (client, sent):
        for _ in range(ROUNDS):
            assert await client.write("k", 'a "b"') == Version('a "b"', 8)
    assert_all_mean(sent, {"path", "command"}, {"cmd": "set", "key": "k", "val": 'a "b"'})


@pytest.mark.asyncio
@pytest.mark.parametrize(("seen", "header"), [(Version("old", 7), "If-Match"), (Version(None, 0), "If-None-Match")])
async def test_a_rough_cas_states_the_expected_revision_on_every_route(seen, header):
    async with answered_with({"revision": 8}) as (client, sent):
        for _ in range(ROUNDS):
            assert await client.cas("k", seen, "new") == Version("new", 8)
    assert_all_mean(sent, {header, "parameter", "command"}, {"cmd": "set", "key": "k", "val": "new", "cas": seen.token})


@pytest.mark.asyncio
@pytest.mark.parametrize("code", ["CAS_MISMATCH", "PRECONDITION_FAILED"])
async def test_a_rough_cas_that_meets_another_revision_is_a_mismatch_with_its_code_and_node(code):
    async with answered_with(MISMATCH | {"code": code}) as (client, _):
        with pytest.raises(Mismatch) as raised:
            await client.cas("k", Version("old", 7), "new")
    assert (raised.value.code, raised.value.node) == (code, "n1")


@pytest.mark.asyncio
@pytest.mark.parametrize("found", [True, False])
async def test_a_rough_delete_tells_on_every_route_whether_the_key_existed(found):
    async with answered_with({"revision": 8, "found": found}) as (client, sent):
        for _ in range(ROUNDS):
            assert await client.delete("k") is found
    assert_all_mean(sent, {"path", "command"}, {"cmd": "delete", "key": "k"})
