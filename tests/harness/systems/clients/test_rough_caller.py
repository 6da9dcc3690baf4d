"""What a rough caller sends is HTTP, and what it makes of the answers follows the manual."""

import random
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import httptools
import pytest
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.systems.clients import rough_caller
from dkv_harness.systems.clients.rough_http import Ending, draw_script

from dkv.client.requests.protocol import Request

WRITE = Request("PUT", "/v1/kv/k?raw", b"the value")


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
