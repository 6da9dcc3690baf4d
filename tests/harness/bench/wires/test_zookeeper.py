"""Bytes of ZooKeeper's protocol."""

import struct

import pytest
from dkv_harness.bench.wires.zookeeper import ZooKeeperDialect, creations
from dkv_harness.systems import zookeeper_wire as wire
from hypothesis import given
from hypothesis import strategies as st

DIALECT = ZooKeeperDialect()


def framed(packet: bytes) -> bytes:
    return struct.pack(">i", len(packet)) + packet


def reply(error: int, transaction: int = 7, body: bytes = b"") -> bytes:
    return framed(struct.pack(">iqi", wire.XID, transaction, error) + body)


def test_connect_and_get_requests_have_the_bytes_of_the_zookeeper_protocol() -> None:
    assert wire.connect(30_000).hex() == (
        "0000002d" + "00000000" + "0000000000000000" + "00007530" + "0000000000000000" + "00000010" + "00" * 16 + "00"
    )
    get = bytes.fromhex("0000000f" + "00000001" + "00000004" + "00000002") + b"/k" + b"\0"
    assert DIALECT.get("k", "none").body == get
    assert DIALECT.get("k", "linearizable").body[-len(get) :] == get


@pytest.mark.parametrize(
    ("body", "count"),
    [
        (DIALECT.get("k1", "none").body, 1),
        (DIALECT.get("k1", "linearizable").body, 2),
        (DIALECT.set("k1", "v").body, 1),
        (DIALECT.batch([("k1", "v"), ("k2", "w")]).body, 1),
        (creations([("k1", "v"), ("k2", "w")]).body, 1),
    ],
)
def test_the_number_of_expected_replies_is_derived_from_the_request_body(body: bytes, count: int) -> None:
    assert wire.packets(body) == count


def test_setting_a_key_that_was_not_preloaded_sends_a_create_request() -> None:
    kinds = [struct.unpack_from(">i", DIALECT.set(key, "v").body, 8)[0] for key in ("k0000001", "new1")]
    assert kinds == [5, 1]


@given(st.lists(st.tuples(st.integers(-120, 0), st.binary(max_size=40)), max_size=20), st.lists(st.integers(1, 50)))
def test_replies_are_parsed_however_the_bytes_are_split(told: list[tuple[int, bytes]], cuts: list[int]) -> None:
    data = framed(b"\0" * 36) + b"".join(reply(error, number, body) for number, (error, body) in enumerate(told))
    replies, found, place = wire.Replies(), list[tuple[int, int]](), 0
    for cut in [*cuts, len(data)]:
        found += replies.feed(data[place : place + cut])
        place += cut
    assert found == [(0, 0), *((error, number) for number, (error, _) in enumerate(told))]


END = struct.pack(">i?i", -1, True, -1)


def results(*told: tuple[int, int, bytes]) -> bytes:
    """Of a multi: type, error, and what the operation's own reply would have."""
    return b"".join(struct.pack(">i?i", kind, False, error) + body for kind, error, body in told) + END


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (results((5, 0, b"\0" * 68), (5, 0, b"\0" * 68)), wire.OK),
        (results((1, 0, struct.pack(">i", 3) + b"/k1")), wire.OK),
        (results(), wire.OK),
        (results((-1, -101, struct.pack(">i", -101)), (-1, -2, struct.pack(">i", -2))), wire.ROLLED_BACK),
        (results((-1, 0, struct.pack(">i", 0)), (-1, -110, struct.pack(">i", -110))), wire.ROLLED_BACK),
    ],
    ids=["set", "created", "nothing asked", "the first failed", "the second is there already"],
)
def test_an_error_inside_a_multi_reply_fails_the_whole_request(body: bytes, error: int) -> None:
    """Its own error is 0 then: the server answered."""
    number = struct.unpack_from(">i", creations([("k1", "v")]).body, 4)[0]
    data = framed(b"\0" * 36) + framed(struct.pack(">iqi", number, 7, 0) + body)
    assert list(wire.Replies().feed(data)) == [(0, 0), (error, 7)]


def test_a_reply_in_another_protocol_raises_value_error() -> None:
    with pytest.raises(ValueError, match="not a ZooKeeper server"):
        list(wire.Replies().feed(b"HTTP/1.1 400 Bad Request\r\n\r\n"))


@pytest.mark.parametrize(
    ("told", "found"),
    [
        ("Zookeeper version: 3.8.0\nZxid: 0x300000012\nMode: leader\nNode count: 5\n", (True, 3)),
        ("Zxid: 0x100000000\nMode: follower\n", (False, 1)),
        ("This ZooKeeper instance is not currently serving requests\n", None),
        ("", None),
    ],
)
def test_the_server_role_is_parsed_from_zookeepers_status_text(told: str, found: tuple[bool, int] | None) -> None:
    assert wire.mode(told) == found
