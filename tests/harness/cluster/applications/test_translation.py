"""Replies name only the application's addresses, and everything else passes byte for byte."""

import json

import pytest
from dkv_harness.cluster.applications import framing
from dkv_harness.cluster.applications.framing import NotHttp
from dkv_harness.cluster.applications.translation import Translator, Untranslatable

NODE = "127.0.0.1:30001"
OWN = "127.0.0.1:7"
GET = b"GET /nodes HTTP/1.1\r\n\r\n"
LOOKALIKE = f'{{"rest":"{NODE}"}}\r\nLocation: http://{NODE}/\r\n\r\nHTTP/1.1 200 OK\r\n\r\n'


def translate(address):
    if address != NODE:
        raise Untranslatable(address)
    return OWN


def reply(body, status=200, kind="application/json", more=""):
    data = body.encode() if isinstance(body, str) else json.dumps(body, separators=(",", ":")).encode()
    return f"HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\nContent-Length: {len(data)}\r\n{more}\r\n".encode() + data


def redirect(address):
    location = f"Location: https://{address}/v1/kv/{NODE}\r\n"
    return reply({"leader": {"id": "n1", "rest": address}}, 307, more=location)


def members(address):
    return reply({"nodes": [{"rest": address, "tags": {"rest": address, "raft": NODE}}, {"rest": None}]})


def chunked(text):
    return b"%x;x=y\r\n%b\r\n0\r\nTrailer: 1\r\n\r\n" % (len(text), text.encode())


def parts_of(requests, replies, size=1 << 20):
    translator = Translator(translate)
    for start in range(0, len(requests), size):
        translator.note_sent(requests[start : start + size])
    pieces = [replies[start : start + size] for start in range(0, len(replies), size)]
    return [part for piece in pieces for part in translator.translated(piece)]


def translated(requests, replies, size=1 << 20):
    return b"".join(part.data for part in parts_of(requests, replies, size))


UNCHANGED = {
    "a value": (GET, reply({"val": LOOKALIKE})),
    "a key called rest": (GET, reply({"items": [{"key": "rest", "val": NODE}], "keys": ["rest", NODE]})),
    "a name that ends like the field": (GET, reply({'x"rest': NODE})),
    "a raw value": (GET, reply(LOOKALIKE, kind="text/plain")),
    "a backup": (GET, reply(LOOKALIKE, kind="application/octet-stream")),
    "a watch": (GET, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunked(LOOKALIKE)),
    "examples": (b"GET /openapi.json HTTP/1.1\r\n\r\n", members(NODE)),
    "an empty body": (GET, reply("")),
    "HEAD": (b"HEAD /nodes HTTP/1.1\r\n\r\n", members(NODE).partition(b"{")[0]),
    "not modified": (GET, b"HTTP/1.1 304 X\r\nContent-Length: 9\r\n\r\n"),
    "100 Continue": (GET, b"HTTP/1.1 100 Continue\r\n\r\n" + reply({})),
    "a request in a body": (b"PUT /k HTTP/1.1\r\nContent-Length: 19\r\n\r\nHEAD / HTTP/1.1\r\n\r\n", reply({})),
    "a request in a chunk": (
        b"PUT /k HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n" + chunked("\r\n\r\nHEAD / HTTP/1.1\r\n\r\n"),
        reply({}),
    ),
    "an offer to upgrade": (b"POST / HTTP/1.1\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\n{}", reply({})),
    "a malformed request": (b"PUT /k HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", reply({}, 400)),
}


@pytest.mark.parametrize("size", [1, 7, 10_000])
@pytest.mark.parametrize("name", UNCHANGED)
def test_translation_changes_only_addresses_however_the_stream_is_split(name, size):
    request, unchanged = UNCHANGED[name]
    replies = redirect(NODE) + unchanged + members(NODE)
    assert translated(GET + request + GET, replies, size) == redirect(OWN) + unchanged + members(OWN)


def test_a_body_without_a_length_passes_unchanged_until_the_stream_ends():
    stream = b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\n" + members(NODE)
    assert translated(GET, stream, 5) == stream


@pytest.mark.parametrize("replies", [redirect("127.0.0.1:9"), members("127.0.0.1:9")])
def test_translating_a_reply_with_an_unknown_address_raises_an_error(replies):
    with pytest.raises(Untranslatable, match=r"127\.0\.0\.1:9"):
        translated(GET, replies)


@pytest.mark.parametrize(
    "replies",
    [b"SSH-2.0\r\n\r\n", b"x" * 101, b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n{}"],
    ids=["no status", "an endless head", "JSON without a length"],
)
def test_translating_a_reply_that_is_not_valid_http_raises_an_error(replies, monkeypatch):
    monkeypatch.setattr(framing, "HEAD_BYTES_MAX", 100)
    with pytest.raises(NotHttp):
        translated(GET, replies)


@pytest.mark.parametrize(
    ("target", "replies", "are_preliminary"),
    [
        ("/", reply({}), [False]),
        ("/", reply({}, 503), [False]),
        ("/", redirect(NODE), [True]),
        ("/?ping", reply({}), [True]),
        ("/livez", reply({}), [True]),
        ("/v1/kv/livez", reply({}), [False]),
        ("/", b"HTTP/1.1 100 Continue\r\n\r\n" + reply({}), [True, False]),
    ],
)
def test_redirects_health_checks_and_100_continue_replies_are_marked_as_preliminary(target, replies, are_preliminary):
    parts = parts_of(f"POST {target} HTTP/1.1\r\n\r\n".encode(), replies)
    assert [part.is_preliminary for part in parts] == are_preliminary
