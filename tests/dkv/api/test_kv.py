"""Keys and values over HTTP: what goes in, what comes out, with which status."""

import re
from typing import Any

import pytest
from yarl import URL

from dkv.kv.commands import Command, Op
from dkv.kv.settings import VALUE_BYTES_MAX_KEY
from dkv.protocol.levels import Level
from tests.dkv.api.followers import follow

pytestmark = pytest.mark.asyncio


async def test_set_get_and_delete_commands_round_trip_through_post(start_edge: Any) -> None:
    async with start_edge() as edge:
        put = await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "1"})
        got = await edge.ask("POST", "/", {"cmd": "get", "key": "a"})
        gone = await edge.ask("POST", "/", {"cmd": "del", "key": "a", "val": ""})
        again = await edge.ask("POST", "/", {"cmd": "delete", "key": "a"})
        missing = await edge.ask("POST", "/", {"cmd": "get", "key": "a"})
    assert (put.status, put.body) == (200, {"val": "1", "revision": 11, "found": False})
    assert (got.status, got.body) == (200, {"val": "1", "revision": 11, "found": True})
    assert (gone.status, gone.body) == (200, {"val": None, "revision": 12, "found": True})
    assert (again.status, again.body) == (200, {"val": None, "revision": 0, "found": False})
    assert (missing.status, missing.body["code"]) == (404, "KEY_NOT_FOUND")
    assert missing.body["outcome"] == "not_applied"


async def test_put_get_head_and_delete_on_the_rest_path_round_trip_a_value(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("PUT", "/v1/kv/a", {"val": "1"})).body["revision"] == 11
        assert (await edge.ask("PUT", "/v1/kv/a", "2")).body == {"val": "2", "revision": 12, "found": True}
        raw_put = await edge.ask("PUT", "/v1/kv/a?raw", b"drei\n")
        raw = await edge.ask("GET", "/v1/kv/a?raw")
        head = await edge.ask("HEAD", "/v1/kv/a?raw")
        assert raw_put.body["val"] == "drei\n"
        assert (raw.status, raw.body) == (200, b"drei\n")
        assert raw.headers["Content-Type"] == "text/plain; charset=utf-8"
        assert raw.headers["X-DKV-Revision"] == "13"
        assert (head.status, head.body, head.headers["Content-Length"]) == (200, b"", "5")
        assert (await edge.ask("DELETE", "/v1/kv/a")).body == {"val": None, "revision": 14, "found": True}
        assert (await edge.ask("GET", "/v1/kv/a")).status == 404


@pytest.mark.parametrize(
    ("path", "key"),
    [("a/b", "a/b"), ("a%2Fb", "a/b"), ("%C3%A4", "ä"), ("a+b%20c", "a+b c"), ("a//b/", "a//b/"), ("%25", "%")],
)
async def test_a_key_in_a_path_is_percent_decoded(start_edge: Any, path: str, key: str) -> None:
    async with start_edge() as edge:
        url = URL(f"http://{edge.rest}/v1/kv/{path}", encoded=True)
        async with edge.session.put(url, json="x") as response:
            assert response.status == 200
        assert edge.store.writes == [(Command(Op.SET, key, "x"),)]


async def test_a_write_with_cas_is_applied_only_if_the_revision_matches(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("PUT", "/v1/kv/a?cas=0", "1")).status == 200
        taken = await edge.ask("PUT", "/v1/kv/a?cas=0", "2")
        assert (taken.status, taken.body["code"], taken.body["revision"]) == (409, "CAS_MISMATCH", 11)
        assert (await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "2", "cas": 11})).status == 200
        assert (await edge.ask("DELETE", "/v1/kv/a?cas=11")).status == 409
        assert (await edge.ask("DELETE", "/v1/kv/a?cas=14")).status == 409
        assert (await edge.ask("DELETE", "/v1/kv/a?cas=13")).body["found"] is True
        differ = await edge.ask("PUT", "/v1/kv/a?cas=1", {"val": "1", "cas": 2})
        assert (differ.status, differ.body["code"]) == (400, "BAD_REQUEST")


async def test_an_idempotency_key_deduplicates_a_retry_and_is_refused_for_another_write(start_edge: Any) -> None:
    async with start_edge() as edge:
        first = await edge.ask("PUT", "/v1/kv/a", "1", Idempotency_Key="x")
        again = await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "1", "id": "x"})
        reused = await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "2"}, Idempotency_Key="x")
        both = await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "2", "id": "y"}, Idempotency_Key="x")
    assert first.body == again.body
    assert (reused.status, reused.body["code"]) == (422, "ID_REUSED")
    assert (both.status, both.body["code"]) == (400, "BAD_REQUEST")


async def test_a_ttl_is_converted_to_milliseconds_and_never_rounded_to_zero(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "1", "ttl": 1.5})
        await edge.ask("PUT", "/v1/kv/a?ttl=250ms", "1")
        await edge.ask("PUT", "/v1/kv/a", {"val": "1", "ttl": 0.0001})
        assert [command.ttl_ms for (command,) in edge.store.writes] == [1500, 250, 1]


@pytest.mark.parametrize("level", list(Level))
async def test_the_requested_read_consistency_level_is_used_and_echoed_in_a_response_header(
    start_edge: Any, level: Level
) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        by_query = await edge.ask("GET", f"/v1/kv/a?level={level}", X_DKV_Min_Index="11")
        by_body = await edge.ask("POST", "/", {"cmd": "get", "key": "a", "level": level.value})
        by_default = await edge.ask("POST", f"/?level={level}", {"cmd": "get", "key": "a"})
        assert {answer.headers["X-DKV-Effective-Level"] for answer in (by_query, by_body, by_default)} == {level}
        assert [read["level"] for read in edge.store.reads] == [level] * 3
        assert [read["min_index"] for read in edge.store.reads] == [11, 0, 0]


async def test_reads_are_linearizable_by_default(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("GET", "/v1/kv/a")
        await edge.ask("GET", "/v1/kv/a?level=none&freshness=500ms")
        refused = await edge.ask("GET", "/v1/kv/a?freshness=500ms")
        assert [read["level"] for read in edge.store.reads] == [Level.LINEARIZABLE, Level.NONE]
        assert [read["freshness_s"] for read in edge.store.reads] == [None, 0.5]
        assert refused.status == 400


async def test_replies_carry_node_index_and_request_id_headers(start_edge: Any) -> None:
    async with start_edge() as edge:
        answer = await edge.ask("PUT", "/v1/kv/a", "1", X_Request_Id="mine-1")
        other = await edge.ask("GET", "/v1/kv/missing", X_Request_Id="bad id " + "x" * 200)
    assert answer.headers["X-DKV-Node"] == "n1"
    assert answer.headers["X-DKV-Leader"] == "n1"
    assert answer.headers["X-DKV-Term"] == "7"
    assert answer.headers["X-DKV-Index"] == "11"
    assert answer.headers["X-Request-Id"] == "mine-1"
    assert "X-DKV-Effective-Level" not in answer.headers
    assert other.headers["X-Request-Id"] == other.body["request_id"] != ""
    assert "bad id" not in other.body["request_id"]


async def test_a_batch_of_gets_is_served_by_a_single_store_read(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        batch = [{"cmd": "get", "key": "a", "level": "none"}, {"cmd": "get", "key": "b", "level": "weak"}]
        answer = await edge.ask("POST", "/", batch)
        assert answer.status == 200
        assert answer.body == [
            {"val": "1", "revision": 11, "found": True},
            {"val": None, "revision": 0, "found": False},
        ]
        assert [(read["keys"], read["level"]) for read in edge.store.reads] == [(["a", "b"], Level.WEAK)]


async def test_a_batch_with_a_mutation_goes_through_the_log_in_order(start_edge: Any) -> None:
    async with start_edge() as edge:
        batch = [
            {"cmd": "set", "key": "a", "val": "1"},
            {"cmd": "get", "key": "a"},
            {"cmd": "del", "key": "a"},
            {"cmd": "get", "key": "a"},
        ]
        answer = await edge.ask("POST", "/", batch, Idempotency_Key="k")
        assert answer.status == 200
        assert [reply["val"] for reply in answer.body] == ["1", "1", None, None]
        assert [reply["found"] for reply in answer.body] == [False, True, True, False]
        (commands,) = edge.store.writes
        assert [(command.op, command.id) for command in commands] == [
            (Op.SET, "k/0"),
            (Op.GET, ""),
            (Op.DELETE, "k/2"),
            (Op.GET, ""),
        ]


@pytest.mark.parametrize(
    ("batch", "outcome", "codes"),
    [
        ([{"cmd": "set", "key": "a", "val": "1", "cas": 9}], "not_applied", ["CAS_MISMATCH"]),
        (
            [{"cmd": "get", "key": "a"}, {"cmd": "set", "key": "a", "val": "1", "cas": 9}],
            "not_applied",
            [None, "CAS_MISMATCH"],
        ),
        (
            [{"cmd": "set", "key": "b", "val": "1"}, {"cmd": "set", "key": "a", "val": "1", "cas": 9}],
            "unknown",
            [None, "CAS_MISMATCH"],
        ),
    ],
)
async def test_a_partly_failed_batch_gets_409_with_a_reply_for_each_command(
    start_edge: Any, batch: list[Any], outcome: str, codes: list[str | None]
) -> None:
    async with start_edge() as edge:
        answer = await edge.ask("POST", "/", batch)
    assert (answer.status, answer.body["code"], answer.body["outcome"]) == (409, "CAS_MISMATCH", outcome)
    assert [reply.get("code") for reply in answer.body["replies"]] == codes
    assert answer.body["failed"] == len(batch) - 1


async def test_a_batch_whose_reply_exceeds_the_size_limit_gets_413(
    start_edge: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv.api.replies.REPLY_VALUE_BYTES_MAX", 10)
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "123456")
        reads = await edge.ask("POST", "/", [{"cmd": "get", "key": "a"}] * 2)
        mixed = await edge.ask("POST", "/", [{"cmd": "get", "key": "a"}, {"cmd": "set", "key": "b", "val": "123456"}])
    assert (reads.status, reads.body["outcome"]) == (413, "not_applied")
    assert (mixed.status, mixed.body["outcome"]) == (413, "unknown")


TTL = "more than 0 and at most 3153600000 seconds"

BAD_COMMANDS: list[tuple[bytes, str]] = [
    (b"", "it is empty"),
    (b"\r\n", "it is empty"),
    (b"{", "truncated"),
    (b"3", "object"),
    (b"null", "object"),
    (b'"set"', "object"),
    (b"[]", "0 commands"),
    (b"[1]", "$[0]"),
    (b"\xff\xfe", "UTF-16"),
    ('{"cmd": "get", "key": "a"}'.encode("utf-16-le"), "UTF-16"),
    ('{"cmd": "get", "key": "a"}'.encode("utf-16-be"), "UTF-16"),
    (b'\xef\xbb\xbf{"cmd": "get", "key": "a"}', "byte order mark"),
    (b"{'cmd': 'get', 'key': 'a'}", "double quotes"),
    (b"[{'cmd': 'get', 'key': 'a'}]", "double quotes"),
    (b"{cmd: get, key: a}", "shell"),
    (b'{\\"cmd\\": \\"get\\"}', "shell"),
    (b"cmd=get&key=a", "form"),
    (b'--x\r\nContent-Disposition: form-data; name="cmd"\r\n\r\nget', "form"),
    (b'{"cmd": "get", "key": "\xff"}', "UTF-8"),
    (b'{"cmd": "get", "key": "\\ud800"}', "not a command"),
    (b'{"cmd": "get"}', "key"),
    (b'{"key": "a"}', "cmd"),
    (b'{"cmd": "put", "key": "a", "val": "1"}', "Unknown cmd 'put'"),
    (b'{"cmd": 1, "key": "a"}', "$.cmd"),
    (b'{"cmd": "set", "key": 1, "val": "1"}', "$.key"),
    (b'{"cmd": "set", "key": "a", "val": 1}', "val must be text in double quotes"),
    (b'{"cmd": "set", "key": "a"}', "val"),
    (b'{"cmd": "set", "key": "a", "val": null}', "val"),
    (b'{"cmd": "set", "key": "a", "val": "1", "val": "2"}', "'val' is given twice"),
    (b'{"cmd": "set", "key": "a", "val": "1", "vall": "2"}', "vall"),
    (b'{"cmd": "get", "key": ""}', "empty"),
    (b'{"cmd": "set", "key": "", "val": "1"}', "empty"),
    (b'{"cmd": "get", "key": "\\u0000member/x"}', "NUL"),
    (b'{"cmd": "delete", "key": "\\u0000"}', "NUL"),
    (b'{"cmd": "get", "key": "a", "level": "strongest"}', "Unknown level"),
    (b'{"cmd": "set", "key": "a", "val": "1", "level": "strongest"}', "Unknown level"),
    (b'{"cmd": "get", "key": "a", "level": 1}', "$.level"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": -1}', "cas"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": 9223372036854775808}', "cas"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": "1"}', "cas must be a revision, a whole number from 0 to"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": 1' + b"0" * 400 + b"}", "a whole number from 0 to"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": 1.5}', "a whole number from 0 to"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": true}', "a whole number from 0 to"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": 1e400}', "a whole number from 0 to"),
    (b'{"cmd": "set", "key": "a", "val": "1", "cas": NaN}', "a whole number from 0 to"),
    (b'{"cmd": "get", "key": "a", "cas": 1}', "cas"),
    *(
        (b'{"cmd": "set", "key": "a", "val": "1", "ttl": %b}' % number, TTL)
        for number in (b"0", b"-0.0", b"-1", b'"5"', b"true", b"1e18", b"1e400", b"NaN", b"-Infinity", b"9" * 400)
    ),
    (b'[{"cmd": "get", "key": "a"}, {"cmd": "set", "key": "a", "val": "1", "ttl": 1e400}]', "$[1].ttl"),
    (b'{"cmd": "delete", "key": "a", "ttl": 1}', "ttl"),
    (b'{"cmd": "set", "key": "a", "val": "1", "id": "' + b"x" * 200 + b'"}', "id"),
    (b'{"cmd": "get", "key": "a"} {"cmd": "get", "key": "a"}', "trailing"),
    (b'[{"cmd": "get", "key": "a"}, {"cmd": "set", "key": "b"}]', "val"),
    (b"[" * 100_000, "not a command"),
    (b"[" + b'{"cmd": "get", "key": "a"},' * 1024 + b'{"cmd": "get", "key": "a"}]', "1025 commands"),
]


@pytest.mark.parametrize(("body", "words"), BAD_COMMANDS, ids=range(len(BAD_COMMANDS)))
async def test_a_bad_command_is_400_and_says_why(start_edge: Any, body: bytes, words: str) -> None:
    async with start_edge() as edge:
        answer = await edge.ask("POST", "/", body)
        assert answer.status == 400, answer.body
        assert words in answer.body["error"]
        assert ".." not in answer.body["error"]
        assert (answer.body["code"], answer.body["outcome"]) == ("BAD_REQUEST", "not_applied")
        assert answer.body["retryable"] is False
        assert not edge.store.writes
        assert not edge.store.reads
        assert (await edge.ask("GET", "/livez")).status == 200


BAD_REQUESTS: list[tuple[str, str, Any, dict[str, str], str]] = [
    ("GET", "/v1/kv/", None, {}, "empty"),
    ("GET", "/v1/kv/%00member", None, {}, "NUL"),
    ("GET", "/v1/kv/%FF", None, {}, "UTF-8"),
    ("GET", "/v1/kv/a?level=fresh", None, {}, "Unknown level"),
    ("GET", "/v1/kv/a?levle=none", None, {}, "levle"),
    ("GET", "/v1/kv/a?level=none&level=weak", None, {}, "twice"),
    ("GET", "/v1/kv/a?cas=1", None, {}, "cas"),
    ("GET", "/v1/kv/a?raw=perhaps", None, {}, "raw"),
    ("GET", "/v1/kv/a?level=none&freshness=soon", None, {}, "freshness"),
    ("GET", "/v1/kv/a?x=%FF", None, {}, "UTF-8"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "0"}, "X-DKV-Timeout"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "61"}, "X-DKV-Timeout"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "-1s"}, "X-DKV-Timeout"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "nan"}, "X-DKV-Timeout"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Min_Index": "-1"}, "X-DKV-Min-Index"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Min_Index": "9" * 19}, "X-DKV-Min-Index"),
    ("PUT", "/v1/kv/a", b"hello", {}, "?raw"),
    ("PUT", "/v1/kv/a", b"", {}, "?raw"),
    ("PUT", "/v1/kv/a", b"", {}, "it is empty"),
    ("PUT", "/v1/kv/a", b"val=x", {}, "form"),
    ("PUT", "/v1/kv/a", {"val": 1}, {}, "val must be text in double quotes"),
    ("PUT", "/v1/kv/%zz", "1", {}, "%25"),
    ("PUT", "/v1/kv/100%", "1", {}, "%25"),
    ("GET", "/v1/kv/a%2", None, {}, "%25"),
    ("PUT", "/v1/kv/a?b", "1", {}, "%3F"),
    ("GET", "/?key=a", None, {}, "/v1/kv/KEY"),
    ("POST", "/?key=a", {"cmd": "get", "key": "a"}, {}, "/v1/kv/KEY"),
    ("PUT", "/v1/kv/a", {"value": "1"}, {}, "val"),
    ("PUT", "/v1/kv/a", 5, {}, "not a valid value"),
    ("PUT", "/v1/kv/a?encoding=base64", '"/w="', {}, "base64"),
    ("PUT", "/v1/kv/a?encoding=hex", '"ff"', {}, "the only one is base64"),
    ("PUT", "/v1/kv/a?encoding=base64&raw", b"x", {}, "raw stores the body unchanged"),
    ("GET", "/v1/kv/a?encoding=base64&raw", None, {}, "raw returns the bare value"),
    ("PUT", "/v1/kv/a?cas=x", "1", {}, "cas"),
    ("PUT", "/v1/kv/a?cas=%D9%A1", "1", {}, "cas"),
    ("PUT", "/v1/kv/a?cas=9007199254740993", "1", {}, "from 0 to 9007199254740992"),
    *(
        ("PUT", f"/v1/kv/a?ttl={text}", "1", {}, TTL)
        for text in ("0", "nan", "inf", "-1", "1e400", "1e3", "true", "", "0x5", "999999999999", "99999999h", "9" * 400)
    ),
    ("PUT", "/v1/kv/a", {"val": "1", "ttl": "5"}, {}, TTL),
    ("GET", "/v1/kv/a?level=none&freshness=nan", None, {}, "from 0 to"),
    ("GET", "/v1/kv/a?level=none&freshness=999999999999h", None, {}, "from 0 to"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "inf"}, "from 0.01 to 60 seconds"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Timeout": "1e400"}, "from 0.01 to 60 seconds"),
    ("GET", "/v1/kv/a", None, {"X_DKV_Min_Index": "nan"}, "from 0 to 9007199254740992"),
    ("PUT", "/v1/kv/a?ttl=1&raw", b"1", {"Content_Encoding": "gzip"}, "compressed"),
    ("PUT", "/v1/kv/a?raw", b"1", {"Content_Range": "bytes 0-0/2"}, "Content-Range"),
    ("PUT", "/v1/kv/a?raw", b"a\0", {"Content_Type": "text/plain; charset=UTF-16LE"}, "charset"),
    ("PUT", "/v1/kv/a?raw", b"\xc3\xa4", {"Content_Type": "text/plain; charset=latin1"}, "charset"),
    ("PUT", "/v1/kv/a?raw", b"--x", {"Content_Type": "multipart/form-data; boundary=x"}, "form"),
    ("PUT", "/v1/kv/a?level=none", "1", {}, "level"),
    ("DELETE", "/v1/kv/a?ttl=1", None, {}, "ttl"),
    ("POST", "/?raw", {"cmd": "get", "key": "a"}, {}, "raw"),
    ("POST", "/?level=best", {"cmd": "get", "key": "a"}, {}, "Unknown level"),
]


@pytest.mark.parametrize(("method", "target", "body", "headers", "words"), BAD_REQUESTS)
async def test_a_bad_request_is_400_and_says_why(
    start_edge: Any, method: str, target: str, body: Any, headers: dict[str, str], words: str
) -> None:
    async with start_edge() as edge:
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        data = {"data": body} if isinstance(body, bytes) else {} if body is None else {"json": body}
        url = URL(f"http://{edge.rest}{target}", encoded=True)
        async with edge.session.request(method, url, headers=named, **data) as response:
            answer = await response.json()
            assert response.status == 400, answer
        assert words in answer["error"]
        assert ".." not in answer["error"]
        assert answer["outcome"] == "not_applied"
        assert not edge.store.writes
        assert not edge.store.reads


async def test_a_declared_charset_is_ignored_for_ascii_text_and_for_json(start_edge: Any) -> None:
    """Many clients name one without a thought; JSON is UTF-8 whatever is said."""
    async with start_edge() as edge:
        for body, kind in (
            (b"plain", "text/plain; charset=ISO-8859-1"),
            ("ä".encode(), 'text/plain; charset="UTF-8"'),
            ("ä".encode(), "application/x-www-form-urlencoded"),
        ):
            answer = await edge.ask("PUT", "/v1/kv/a?raw", body, Content_Type=kind)
            assert (answer.status, answer.body.get("val")) == (200, body.decode())
        answer = await edge.ask("PUT", "/v1/kv/a", '"ä"'.encode(), Content_Type="application/json; charset=ISO-8859-1")
        assert (answer.status, answer.body.get("val")) == (200, "ä")


async def test_a_delete_honours_a_cas_value_in_its_body(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        assert (await edge.ask("DELETE", "/v1/kv/a", {"cas": 10})).status == 409
        assert (await edge.ask("DELETE", "/v1/kv/a", {"cas": "11"})).status == 400
        assert (await edge.ask("DELETE", "/v1/kv/a?cas=10", {"cas": 11})).status == 400
        assert (await edge.ask("DELETE", "/v1/kv/a", {"cas": 11, "other": 1})).body["found"] is True
        assert (await edge.ask("DELETE", "/v1/kv/a", b"whatever")).status == 200


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv?prefix=a"])
async def test_a_delete_refuses_an_unreadable_condition_and_ignores_other_bodies(start_edge: Any, target: str) -> None:
    conditions = [b"{cas: 1}", b"{'cas': 1}", b"x=y&cas=1", rb'"{\"cas\":1}"', b"%7B%22cas%22%3A1%7D"]
    conditions += [b"%7Bcas%3A+1%7D", b"%7B%27cas%27%3A1%7D"]
    meaningless = [b"null", b"cascade=1", b"{id: 1}", b'{"note":"cas"}', b'{"x":1,"x":2}', b'{"id":7}', b"[" * 9000]
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        for body in (*conditions, '{"cas":1}'.encode("utf-16")):
            assert (await edge.ask("DELETE", target, body)).status == 400, body
        assert (await edge.ask("DELETE", target, {"cas": 1})).status == (400 if "prefix" in target else 409)
        assert (await edge.ask("GET", "/v1/kv/a")).status == 200
        for body in meaningless:
            await edge.ask("PUT", "/v1/kv/a", "1")
            assert (await edge.ask("DELETE", target, body)).status == 200, body
            assert (await edge.ask("GET", "/v1/kv/a")).status == 404, body


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv?prefix=a"])
async def test_a_retried_delete_with_an_id_in_its_body_spares_a_newer_value(start_edge: Any, target: str) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "old")
        first = await edge.ask("DELETE", target, {"id": "once"})
        await edge.ask("PUT", "/v1/kv/a", "new")
        assert (await edge.ask("DELETE", target, {"id": "once"})).body == first.body
        assert (await edge.ask("DELETE", target, {"id": "once"}, Idempotency_Key="other")).status == 400
        assert (await edge.ask("GET", "/v1/kv/a")).body["val"] == "new"


async def test_responses_carry_cache_control_no_store(start_edge: Any) -> None:
    async with start_edge() as leader, start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        targets = [
            "/v1/kv/a",
            "/v1/kv/a?raw",
            "/v1/kv/none",
            "/v1/kv/a?level=odd",
            "/nowhere",
            "/",
            "/livez",
            "/readyz",
        ]
        targets += ["/status", "/nodes", "/leader", "/hashkv", "/metrics", "/join"]
        for target in targets:
            assert (await edge.ask("GET", target)).headers["Cache-Control"] == "no-store", target
        follow(edge, leader.rest)
        for target, status in (("/v1/kv/a", 307), ("/v1/kv/a?forward", 404)):
            answer = await edge.ask("GET", target)
            assert (answer.status, answer.headers["Cache-Control"]) == (status, "no-store")


@pytest.mark.parametrize(("letter", "count"), [("a", 4096), ("é", 2048), ("€", 1365), ("😀", 1024)])
async def test_a_key_of_4096_bytes_fits_into_a_url(start_edge: Any, letter: str, count: int) -> None:
    async with start_edge() as edge:
        for length, status in ((count, 200), (count + 1, 413), (20 * count, 413)):
            url = URL.build(scheme="http", host="127.0.0.1", port=edge.port, path="/v1/kv/" + letter * length)
            async with edge.session.put(url, json="1") as response:
                answer = await response.json()
                assert response.status == status
            if status == 200:
                async with edge.session.get(url) as response:
                    assert (await response.json())["val"] == "1"
            else:
                assert answer["code"] == "TOO_LARGE"
                assert "key" in answer["error"].lower()
        assert [command.key for (command,) in edge.store.writes] == [letter * count]


@pytest.mark.parametrize("limit", [2**20, 1_500_000])
@pytest.mark.slow
async def test_a_too_large_error_states_the_currently_configured_limit(start_edge: Any, limit: int) -> None:
    def put(size: int) -> dict[str, str]:
        return {"cmd": "set", "key": f"k{size}", "val": "v" * size}

    async with start_edge() as edge:
        await edge.store.write([Command(Op.SET, VALUE_BYTES_MAX_KEY, str(limit))], deadline=0)
        for method, target, body in (
            ("POST", "/", put(limit + 1)),
            ("POST", "/", put(3_000_000)),
            ("POST", "/", put(13_000_000)),
            ("PUT", "/v1/kv/a", "v" * 3_000_000),
            ("POST", "/", [put(1), put(3_000_000)]),
            ("POST", "/", [put(1_600_000), put(1_600_001)]),
            ("POST", "/v1/txn", {"then": [put(3_000_000)]}),
        ):
            answer = await edge.ask(method, target, body)
            assert (answer.status, answer.body["code"]) == (413, "TOO_LARGE")
            assert re.findall(r"limit is (\d+)", answer.body["error"])[-1] == str(limit)
        assert (await edge.ask("POST", "/", put(limit))).status == 200


async def test_oversized_keys_values_and_batches_get_413(start_edge: Any) -> None:
    async with start_edge() as edge:
        largest = await edge.ask("PUT", "/v1/kv/" + "k" * 4096, {"val": "v" * 2**20})
        escaped = await edge.ask("PUT", "/v1/kv/a", b'"' + b"\\u0001" * 2**20 + b'"')
        assert (largest.status, escaped.status) == (200, 200)
        for target, body in (
            ("/v1/kv/" + "k" * 4097, "v"),
            ("/v1/kv/a", "v" * (2**20 + 1)),
            ("/v1/kv/a", "ä" * (2**19 + 1)),
        ):
            answer = await edge.ask("PUT", target, body)
            assert (answer.status, answer.body["code"]) == (413, "TOO_LARGE")
            assert answer.body["outcome"] == "not_applied"
        batch = [{"cmd": "set", "key": f"k{place}", "val": "v" * 2**19} for place in range(5)]
        answer = await edge.ask("POST", "/", batch)
        assert (answer.status, answer.body["code"]) == (413, "TOO_LARGE")
        assert len(edge.store.writes) == 2


async def test_renewing_a_key_changes_its_ttl_but_not_its_value_or_revision(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a?ttl=10", "1")  # at revision 11; the clock stands still
        renewed = await edge.ask("PATCH", "/v1/kv/a?ttl=1m&cas=11")
        told = await edge.ask("GET", "/v1/kv/a?meta")
        by_command = await edge.ask("POST", "/", {"cmd": "renew", "key": "a", "ttl": 30})
        assert (renewed.status, renewed.body) == (200, {"val": None, "revision": 11, "found": True})
        assert by_command.body == renewed.body
        assert (told.body["val"], told.body["revision"], told.body["ttl"]) == ("1", 11, 60)
        assert (await edge.ask("GET", "/v1/kv/a?meta")).body["ttl"] == 30


async def test_a_renewal_of_a_missing_key_or_with_invalid_arguments_is_refused(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/a", "1")
        answers = {
            (answer.status, answer.body["code"])
            for answer in [
                await edge.ask("PATCH", "/v1/kv/b?ttl=1"),
                await edge.ask("POST", "/", {"cmd": "renew", "key": "b", "ttl": 1}),
            ]
        }
        assert answers == {(404, "KEY_NOT_FOUND")}
        assert (await edge.ask("PATCH", "/v1/kv/a?ttl=1&cas=5")).body["code"] == "CAS_MISMATCH"
        assert (await edge.ask("PATCH", "/v1/kv/a?ttl=1", If_Match='"5"')).status == 412
        assert (await edge.ask("PATCH", "/v1/kv/a?ttl=1", If_Match='"11"')).status == 200
        for target, body in [("/v1/kv/a", None), ("/v1/kv/a?ttl=0", None), ("/v1/kv/a?ttl=1", "x")]:
            assert (await edge.ask("PATCH", target, body)).status == 400
        batch = [{"cmd": "renew", "key": "b", "ttl": 1}, {"cmd": "renew", "key": "a", "ttl": 1}]
        answer = await edge.ask("POST", "/", batch)
        assert [each["found"] for each in answer.body] == [False, True]
