"""Replies as nodes, proxies and strangers send them, however they are cut up."""

import pytest

from dkv.client.transport.http1 import HEAD_BYTES_MAX, ReplyReader, Target

OK = b"HTTP/1.1 200 OK\r\n"
PLAIN = OK + b"Content-Length: 2\r\n\r\nab"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n"


def read(reader, data, size):
    for piece in [*(data[at : at + size] for at in range(0, len(data), size)), b""]:
        if reply := reader.feed(piece):
            return reply
    raise AssertionError("the end of the connection gave neither a reply nor an error")


@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize(
    ("data", "keeps_alive"),
    [
        (PLAIN, True),
        (CHUNKED, True),
        (b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n" + PLAIN, True),
        (OK + b"Connection: close\r\nContent-Length: 2\r\n\r\nab", False),
        (PLAIN.replace(b"1.1", b"1.0"), False),
        (OK + b"\r\nab", False),
    ],
)
def test_a_complete_reply_is_parsed_however_it_is_split_into_reads(data, keeps_alive, size):
    reader = ReplyReader()
    reply = read(reader, data.replace(b"OK\r\n", b"OK\r\nX-DKV-Index:  17 \r\n"), size)
    assert (reply.status, reply.body, reader.keeps_alive) == (200, b"ab", keeps_alive)
    assert reply.headers["x-dkv-index"] == "17"
    assert "link" not in reply.headers


@pytest.mark.parametrize("data", [PLAIN, CHUNKED])
def test_a_reply_truncated_at_any_byte_raises_connection_error(data):
    for end in range(len(data)):
        with pytest.raises(ConnectionError, match="hung up"):
            read(ReplyReader(), data[:end], 1000)


@pytest.mark.parametrize("more", [b"x", PLAIN[:5], PLAIN.replace(b"ab", b"cd")])
def test_extra_bytes_after_a_reply_disable_keep_alive(more):
    reader = ReplyReader()
    assert reader.feed(PLAIN + more).body == b"ab"
    assert not reader.keeps_alive


def test_a_reply_with_an_oversized_head_or_body_raises_connection_error():
    assert read(ReplyReader(2), CHUNKED, 1).body == b"ab"
    for data in (PLAIN, CHUNKED, OK + b"X: " + b"x" * HEAD_BYTES_MAX):
        with pytest.raises(ConnectionError, match="more than 1 bytes"):
            read(ReplyReader(1), data, 65536)


@pytest.mark.parametrize(
    ("node", "is_tls", "header"),
    [
        ("dkv.example:80", False, "dkv.example"),
        ("dkv.example:443/dkv", True, "dkv.example"),
        ("[::1]:80", False, "[::1]"),
        ("bücher.example:80", False, "xn--bcher-kva.example"),
        ("dkv.example:443", False, "dkv.example:443"),
        ("dkv.example:80", True, "dkv.example:80"),
    ],
)
def test_the_host_header_omits_the_default_port_of_the_url_scheme(node, is_tls, header):
    assert Target(node, is_tls).header == header
