"""How replies, and their absence, become one word."""

import pytest
from dkv_harness.generators.responses import Response, usual_reply
from dkv_harness.load.clients.replies import document, failure, found_nothing
from hypothesis import example, given
from hypothesis import strategies as st

from dkv.client.transport.http1 import ReplyReader


@pytest.mark.parametrize(
    ("status", "body", "mutates", "code"),
    [
        (200, b'{"val": "x"}', False, None),
        (204, b"", True, None),
        (404, b'{"code": "KEY_NOT_FOUND"}', False, None),
        (404, b'{"code": "ROUTE_NOT_FOUND"}', False, "ROUTE_NOT_FOUND"),
        (404, b"<html>", False, "HTTP_404"),
        (307, b'{"code": "NOT_LEADER"}', True, "NOT_LEADER"),
        (503, b'{"code": "NO_LEADER"}', True, "NO_LEADER"),
        (504, b'{"code": "TIMEOUT"}', True, "TIMEOUT"),
        (502, b"", True, "HTTP_502"),
        (502, None, True, "HTTP_502"),
        (500, b"[1]", True, "HTTP_500"),
    ],
)
def test_each_reply_is_mapped_to_its_failure_code(
    status: int, body: bytes | None, mutates: bool, code: str | None
) -> None:
    assert failure(status, body, None, mutates=mutates) == code


@pytest.mark.parametrize(
    ("error", "mutates", "code"),
    [
        (ConnectionRefusedError(111, "Connection refused"), True, "UNREACHABLE"),
        (OSError(113, "No route: host unreachable"), True, "UNREACHABLE"),
        (TimeoutError("timed out"), True, "TIMEOUT"),
        (TimeoutError("timed out"), False, "TIMEOUT"),
        (ConnectionResetError(104, "Connection reset by peer"), True, "UNKNOWN_OUTCOME"),
        (ConnectionResetError(104, "Connection reset by peer"), False, "UNREACHABLE"),
        (None, True, "UNKNOWN_OUTCOME"),
    ],
)
def test_each_error_without_a_reply_is_mapped_to_its_failure_code(
    error: BaseException | None, mutates: bool, code: str
) -> None:
    assert failure(0, None, error, mutates=mutates) == code


@pytest.mark.parametrize("body", [None, b"", b"\xff", b"3", b'"x"', b"{"])
def test_a_body_that_is_not_a_json_object_is_read_as_an_empty_document(body: bytes | None) -> None:
    assert document(body) == {}


@given(
    status=st.sampled_from([200, 307, 404, 503]),
    body=st.binary(max_size=20) | st.just(b"\r\n\r\nX-DKV-Shards: 9\r\n"),
    header=st.sampled_from([b"", b"X-DKV-Shards: 12\r\n", b"Connection: close\r\n"]),
    more=st.integers(-30, 3),
)
@example(status=200, body=b"{}", header=b"X-DKV-Shards: 12\r\n", more=0)
def test_the_fast_path_for_common_replies_agrees_with_the_full_http_parser(
    status: int, body: bytes, header: bytes, more: int
) -> None:
    whole = b"HTTP/1.1 %d X\r\nContent-Type: a/b\r\nContent-Length: %d\r\n%b\r\n%b" % (status, len(body), header, body)
    quick, parsed = usual_reply((whole + b"HTT")[: len(whole) + more]), ReplyReader().feed(whole)
    assert (quick is not None) == (more == 0 and b"close" not in header)
    if quick is not None:
        assert (quick.status_code, quick.content, quick.headers) == (parsed.status, parsed.body, parsed.headers)
        assert quick.shards == parsed.headers.get("x-dkv-shards", "") == quick.headers.get("X-DKV-Shards", "")


@pytest.mark.parametrize(
    ("status", "body", "is_empty"),
    [
        (404, b"{}", True),
        (200, b'{"items":[],"next":null}', True),
        (200, b'{"items":[{}]}', False),
        (200, b"{}", False),
    ],
)
def test_replies_to_reads_that_found_no_key_are_recognised(status: int, body: bytes, is_empty: bool) -> None:
    assert found_nothing(Response(status, body, {})) is is_empty


@pytest.mark.parametrize("header", [b"", b"X-DKV-Read-Here: 1\r\n"])
def test_the_read_redirection_header_is_ignored_if_it_appears_in_the_reply_body(header: bytes) -> None:
    body = b"\r\nX-DKV-Read-Here: 1"
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n" % len(body)
    assert usual_reply(head + header + b"\r\n" + body).invites is bool(header)


@pytest.mark.parametrize(
    ("status", "is_ok"), [(0, False), (200, True), (307, True), (399, True), (400, False), (503, False)]
)
def test_a_response_is_ok_only_if_a_reply_came_with_a_status_below_400(status: int, is_ok: bool) -> None:
    assert Response(status, b"", {}).ok is is_ok


def test_the_text_of_a_response_is_its_body_as_utf_8_with_invalid_bytes_replaced() -> None:
    assert Response(200, "grün".encode() + b"\xff", {}).text == "grün\N{REPLACEMENT CHARACTER}"


def test_a_header_of_a_response_is_found_in_any_letter_case() -> None:
    raw = b"HTTP/1.1 200 OK\r\nContent-Type: a/b\r\nContent-Length: 0\r\nX-DKV-Leader: n1\r\n\r\n"
    for response in (usual_reply(raw), Response.of(200, b"", {"x-dkv-leader": "n1"})):
        assert "X-DKV-Leader" in response.headers
        assert "x-dkv-leader" in response.headers
        assert "X-DKV-Shards" not in response.headers
