"""HTTP's own conditions: a key's revision is its entity tag, and no condition on a write is ever ignored."""

from typing import Any

import pytest

from dkv.api import conditions
from dkv.api.conditions import NEVER
from dkv.api.handling import OnFollower
from dkv.errors import BadRequest
from tests.dkv.api.followers import follow

DATE = "Mon, 23 Nov 2026 12:00:00 GMT"


@pytest.mark.parametrize(
    ("if_match", "if_none_match", "cas"),
    [
        ('"5"', None, 5),
        ('"5","5" , "other"', None, 5),
        (None, "*", 0),
        ('W/"5"', None, NEVER),
        ('"0"', None, NEVER),
        ('"05"', None, NEVER),
        ('"a,b"', None, NEVER),
        ('"9999999999999999"', None, NEVER),
        ('"5", "6"', None, None),
        ("5", None, None),
        ("", None, None),
        ('"5', None, None),
        ('"5" "6"', None, None),
        ("*, *", None, None),
        (None, '"5"', None),
        ('"5"', "*", None),
    ],
)
def test_etag_conditions_on_a_write_are_converted_to_an_expected_revision_or_refused(
    if_match: str | None, if_none_match: str | None, cas: int | None
) -> None:
    """``cas`` None: refused."""
    for deletes in (True, False):
        if cas is None:
            with pytest.raises(BadRequest, match="If-"):
                conditions.of_write(if_match, if_none_match, deletes=deletes)
        else:
            assert conditions.of_write(if_match, if_none_match, deletes=deletes) == cas


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"If_None_Match": '"11"'}, 304),
        ({"If_None_Match": 'W/"11"'}, 304),
        ({"If_None_Match": '"3", "11"'}, 304),
        ({"If_None_Match": "*"}, 304),
        ({"If_None_Match": '"12"'}, 200),
        ({"If_None_Match": "11"}, 400),
        ({"If_Match": '"11"'}, 200),
        ({"If_Match": "*"}, 200),
        ({"If_Match": 'W/"11"'}, 412),
        ({"If_Match": '"12", "13"'}, 412),
        ({"If_Match": '"12"', "If_None_Match": '"11"'}, 412),
        ({"If_Match": '"11"', "If_None_Match": '"11"'}, 304),
        ({"If_Modified_Since": DATE, "If_Unmodified_Since": DATE, "Range": "bytes=0-0", "If_Range": '"11"'}, 200),
    ],
)
@pytest.mark.asyncio
async def test_the_status_of_a_conditional_get_depends_on_whether_the_etag_matches(
    start_edge: Any, headers: dict[str, str], status: int
) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        for method, target in (("GET", "/v1/kv/a"), ("GET", "/v1/kv/a?raw"), ("HEAD", "/v1/kv/a")):
            answer = await edge.ask(method, target, **headers)
            assert answer.status == status
            assert answer.headers["Cache-Control"] == "no-store"
            if status in (200, 304):
                assert answer.headers["ETag"] == '"11"'
            if status == 304:
                assert answer.body == b""
                assert "Content-Length" not in answer.headers
            elif status == 412 and method == "GET":
                assert (answer.body["code"], answer.body["revision"]) == ("PRECONDITION_FAILED", 11)
        assert (await edge.ask("GET", "/v1/kv/none", **headers)).status == (400 if status == 400 else 404)


@pytest.mark.parametrize(
    ("method", "key", "header", "text", "status"),
    [
        ("PUT", "a", "If_Match", '"11"', 200),
        ("PUT", "a", "If_Match", '"10"', 412),
        ("PUT", "a", "If_Match", 'W/"11"', 412),
        ("PUT", "a", "If_Match", '"who-knows"', 412),
        ("PUT", "a", "If_Match", "*", 400),
        ("PUT", "a", "If_Match", '"10", "11"', 400),
        ("PUT", "a", "If_Match", "11", 400),
        ("PUT", "a", "If_None_Match", "*", 412),
        ("PUT", "a", "If_None_Match", '"10"', 400),
        ("PUT", "a", "If_Unmodified_Since", DATE, 400),
        ("PUT", "new", "If_None_Match", "*", 200),
        ("PUT", "new", "If_Match", '"11"', 412),
        ("DELETE", "a", "If_Match", '"11"', 200),
        ("DELETE", "a", "If_Match", '"10"', 412),
        ("DELETE", "a", "If_Match", "*", 200),
        ("DELETE", "a", "If_None_Match", "*", 412),
        ("DELETE", "a", "If_Unmodified_Since", DATE, 400),
        ("DELETE", "new", "If_Match", "*", 412),
        ("DELETE", "new", "If_Match", '"11"', 412),
    ],
)
@pytest.mark.asyncio
async def test_a_conditional_write_is_applied_only_if_its_etag_condition_holds(
    start_edge: Any, method: str, key: str, header: str, text: str, status: int
) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "old")
        body = "new" if method == "PUT" else None
        answer = await edge.ask(method, f"/v1/kv/{key}", body, **{header: text})
        kept = await edge.ask("GET", "/v1/kv/a?raw")
    assert answer.status == status
    if status != 200:
        assert (kept.status, kept.body) == (200, b"old")
        assert answer.body["outcome"] == "not_applied"
        assert answer.body["code"] == ("PRECONDITION_FAILED" if status == 412 else "BAD_REQUEST")
    if status == 412:
        assert answer.body["revision"] == (11 if key == "a" else 0)


@pytest.mark.asyncio
async def test_the_etag_returned_by_a_write_works_as_if_match_of_the_next_write(start_edge: Any) -> None:
    async with start_edge() as edge:
        tag = (await edge.ask("PUT", "/v1/kv/a", "1", If_None_Match="*")).headers["ETag"]
        for _ in range(2):  # a repetition with the same id is answered as the first time, whatever the key is by now
            again = await edge.ask("PUT", "/v1/kv/a", "2", If_Match=tag, Idempotency_Key="k")
            assert (again.status, again.headers["ETag"]) == (200, '"12"')
        assert (await edge.ask("PUT", "/v1/kv/a", "3", If_Match=tag, Idempotency_Key="l")).status == 412
        assert (await edge.ask("GET", "/v1/kv/a")).body["val"] == "2"


@pytest.mark.asyncio
async def test_a_cas_value_that_contradicts_a_conditional_header_gets_400(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        assert (await edge.ask("PUT", "/v1/kv/a?cas=11", "2", If_Match='"10"')).status == 400
        assert (await edge.ask("PUT", "/v1/kv/a", {"val": "2", "cas": 11}, If_None_Match="*")).status == 400
        assert (await edge.ask("PUT", "/v1/kv/a?cas=11", "2", If_Match='"11"')).status == 200


@pytest.mark.parametrize("name", ["If_Match", "If_None_Match", "If_Unmodified_Since"])
@pytest.mark.asyncio
async def test_conditional_headers_get_400_on_write_routes_that_have_no_etag(start_edge: Any, name: str) -> None:
    async with start_edge() as edge:
        for method, target, body in (
            ("POST", "/", {"cmd": "set", "key": "a", "val": "1"}),
            ("POST", "/leader", {"target": "n2"}),
            ("POST", "/leave", None),
            ("DELETE", "/nodes/n3", None),
        ):
            answer = await edge.ask(method, target, body, **{name: '"5"'})
            assert (answer.status, answer.body["outcome"]) == (400, "not_applied")
            assert name.replace("_", "-") in answer.body["error"]
        assert not edge.store.writes
        assert not edge.operations.calls


@pytest.mark.asyncio
async def test_a_follower_forwards_conditional_headers_to_the_leader(start_edge: Any) -> None:
    """By header, and as ``cas``, since the leader may run a version that knows no such header."""
    async with start_edge() as leader, start_edge(on_follower=OnFollower.FORWARD) as follower:
        await leader.ask("PUT", "/v1/kv/a", "1")
        follow(follower, leader.rest)
        told = await follower.ask("PUT", "/v1/kv/a?forward=0", "2", If_Match='"10"')
        assert told.headers["Location"] == f"http://{leader.rest}/v1/kv/a?forward=0&cas=10"
        assert (await follower.ask("PUT", "/v1/kv/a", "2", If_Match='"10"')).status == 412
        assert (await follower.ask("DELETE", "/v1/kv/a", None, If_None_Match="*")).status == 412
        written = await follower.ask("PUT", "/v1/kv/a", "2", If_Match='"11"')
        assert (written.status, written.headers["ETag"]) == (200, f'"{leader.store.index}"')
        known = await follower.ask("GET", "/v1/kv/a?level=weak", If_None_Match=written.headers["ETag"])
        assert (known.status, known.body, known.headers["Cache-Control"]) == (304, b"", "no-store")
