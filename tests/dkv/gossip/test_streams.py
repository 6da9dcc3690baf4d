"""TCP: one message however it is cut, refused as early as it can be, never more in memory than its limit."""

import struct
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.encryption import NONCE_BYTES, Keyring
from dkv.gossip.wire.limits import (
    COMPRESSED_BYTES_MAX,
    NODES_MAX,
    STREAM_BYTES_MAX,
    USER_STATE_BYTES_MAX,
    BadPacket,
    TooLarge,
)
from dkv.gossip.wire.messages import Ack, ErrorReply, MessageType, Ping, User
from dkv.gossip.wire.packets import PLAIN, Envelope
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import NodeState, PushPull, State
from dkv.gossip.wire.streams import NOT_DECRYPTABLE, NOT_ENCRYPTED, StreamMessage, StreamReader, encode_stream
from tests.dkv.gossip.peer_wire import decode_stream, lzw_compress, peer_stream
from tests.tiers import scaled

KEY, NONCE = b"k" * 16, bytes(NONCE_BYTES)
ENVELOPES = {
    "plain": PLAIN,
    "encrypted": Envelope(b"", Keyring(KEY)),
    "labelled": Envelope(b"dc1"),
    "both": Envelope(b"dc1", Keyring(KEY)),
}
NODES = tuple(
    NodeState(incarnation=number, node=f"n{number}", address=Address("10.0.0.1", 7946), state=State(number % 4))
    for number in range(30)
)
MESSAGES: dict[str, StreamMessage] = {
    "push/pull": PushPull(join=True, nodes=NODES, user_state=b"\x02\x80" * 90),
    "push/pull of nothing": PushPull(join=False, nodes=()),
    "ping": Ping(sequence=1, node="a"),
    "ack": Ack(sequence=1),
    "user": User(payload=b"\0" * 1000),
    "error": ErrorReply(error="no"),
}


@pytest.mark.parametrize("message", MESSAGES.values(), ids=MESSAGES)
@pytest.mark.parametrize("envelope", ENVELOPES.values(), ids=ENVELOPES)
@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("dialling", [False, True])
def test_stream_messages_round_trip_and_truncated_ones_are_refused(
    message: StreamMessage, envelope: Envelope, compressed: bool, dialling: bool
) -> None:
    data = peer_stream(message, envelope, dialling=dialling, nonce=NONCE, compressed=compressed)
    assert decode_stream(data + b"more", envelope, dialling=not dialling) == message
    for size in range(0, len(data), 1 + len(data) // 50):
        with pytest.raises(BadPacket, match="truncated"):
            decode_stream(data[:size], envelope, dialling=not dialling)


@settings(derandomize=True, max_examples=scaled(100))
@given(st.sampled_from(sorted(MESSAGES)), st.sampled_from(sorted(ENVELOPES)), st.booleans(), st.data())
def test_a_tcp_message_is_returned_exactly_when_the_last_byte_arrives(
    name: str, envelope_name: str, compressed: bool, data: st.DataObject
) -> None:
    message, envelope = MESSAGES[name], ENVELOPES[envelope_name]
    stream = peer_stream(message, envelope, dialling=True, nonce=NONCE, compressed=compressed)
    reader = StreamReader(envelope, dialling=False)
    done = 0
    while done < len(stream):
        size = data.draw(st.integers(1, len(stream) - done))
        got = reader.feed(stream[done : done + size])
        done += size
        assert got == (message if done == len(stream) else None)


def test_only_the_side_that_opens_a_connection_sends_the_cluster_label() -> None:
    envelope = ENVELOPES["labelled"]
    assert encode_stream(Ack(sequence=1), envelope, dialling=True).startswith(b"\xf4\x03dc1")
    answer = encode_stream(Ack(sequence=1), envelope, dialling=False)
    assert answer == encode_stream(Ack(sequence=1), dialling=False)
    with pytest.raises(BadPacket, match="label"):
        decode_stream(answer, envelope, dialling=False)


STRANGERS = {
    "plain, we are encrypted": ("plain", "encrypted", NOT_ENCRYPTED),
    "encrypted, we are plain": ("encrypted", "plain", NOT_DECRYPTABLE),
    "a label, we have none": ("labelled", "plain", "label"),
    "no label, we have one": ("plain", "labelled", "label"),
    "our key without the label": ("encrypted", "both", "label"),
}


@pytest.mark.parametrize(("sender", "receiver", "reason"), STRANGERS.values(), ids=STRANGERS)
def test_a_stream_with_a_mismatched_label_or_encryption_is_refused_with_a_reason(
    sender: str, receiver: str, reason: str
) -> None:
    data = encode_stream(MESSAGES["push/pull"], ENVELOPES[sender], dialling=True, nonce=NONCE)
    with pytest.raises(BadPacket, match=reason):
        decode_stream(data, ENVELOPES[receiver], dialling=False)


def test_a_stream_does_not_decrypt_with_a_different_key_or_label() -> None:
    data = encode_stream(MESSAGES["ping"], ENVELOPES["both"], dialling=True, nonce=NONCE)
    for envelope in (Envelope(b"dc1", Keyring(b"o" * 16)), Envelope(b"dc2", Keyring(KEY))):
        with pytest.raises(BadPacket):
            decode_stream(data, envelope, dialling=False)
    with pytest.raises(BadPacket, match="cannot decrypt"):
        decode_stream(data.replace(b"dc1", b"dc2"), Envelope(b"dc2", Keyring(KEY)), dialling=False)


def test_a_stream_encrypted_with_the_previous_key_still_decrypts() -> None:
    data = encode_stream(MESSAGES["ping"], ENVELOPES["encrypted"], dialling=True, nonce=NONCE)
    assert decode_stream(data, Envelope(b"", Keyring(b"o" * 32, KEY)), dialling=False) == MESSAGES["ping"]


def test_the_length_of_a_frame_is_authenticated() -> None:
    data = encode_stream(MESSAGES["ping"], ENVELOPES["encrypted"], dialling=True, nonce=NONCE) + b"x"
    (length,) = struct.unpack_from(">I", data, 1)
    with pytest.raises(BadPacket, match="cannot decrypt"):
        decode_stream(data[:1] + struct.pack(">I", length + 1) + data[5:], ENVELOPES["encrypted"], dialling=False)


def header(nodes: int, user_state_bytes: int) -> bytes:
    sizes = {"Nodes": msgpack.integer(nodes), "UserStateLen": msgpack.integer(user_state_bytes)}
    return b"\x06" + msgpack.fields(sizes)


LIES = {
    "too many members": header(2**31, 0),
    "too large a state": header(0, 2**31),
    "a negative state": b"\x06\x81\xacUserStateLen\xff",
    "too large a message": b"\x08\x81\xaaUserMsgLen\xce\x7f\xff\xff\xff",
    "no msgpack": b"\x06\xc1",
    "a type that is not for TCP": b"\x04\x80",
    "an unknown type": b"\x63",
}


@pytest.mark.parametrize("data", LIES.values(), ids=LIES)
def test_an_invalid_stream_header_is_refused_before_more_data_arrives(data: bytes) -> None:
    with pytest.raises(BadPacket):
        StreamReader(dialling=False).feed(data)


def test_an_oversized_encrypted_frame_is_refused_as_soon_as_the_length_field_arrives() -> None:
    with pytest.raises(BadPacket, match="encrypted message too large"):
        StreamReader(ENVELOPES["encrypted"], dialling=False).feed(b"\x0a\x7f\xff\xff\xff")


def test_nested_compression_in_a_stream_is_refused() -> None:
    inner = peer_stream(MESSAGES["ping"], dialling=False, compressed=True)
    values = {"Algo": msgpack.integer(0), "Buf": msgpack.raw(lzw_compress(inner))}
    with pytest.raises(BadPacket, match="type 9"):
        decode_stream(b"\x09" + msgpack.fields(values), dialling=False)


ENDLESS = {
    "a text that never ends": lambda: b"\x06\x81\xa1x\xdb\xff\xff\xff\xff" + b"\0" * 2 * STREAM_BYTES_MAX,
    "a compressed text that never ends": lambda: (
        b"\x09\x81\xa3Buf\xdb\xff\xff\xff\xff" + b"\0" * 2 * COMPRESSED_BYTES_MAX
    ),
    "a struct of unknown fields": lambda: b"\x06\x81\xa1x\xdd\x00\x30\x00\x00" + b"\xc0" * 0x30_0000,
    "more compressed than is read": lambda: (
        b"\x09" + msgpack.fields({"Buf": msgpack.raw(b"\0" * 2 * COMPRESSED_BYTES_MAX)})
    ),
    "a bomb": lambda: b"\x09" + msgpack.fields({"Buf": msgpack.raw(lzw_compress(bytes(2 * STREAM_BYTES_MAX)))}),
}
"""Functions, because making the data takes a second, and every worker collects every test."""


def feed_all(reader: StreamReader, data: bytes) -> None:
    for begin in range(0, len(data), 256 * 1024):
        assert reader.feed(data[begin : begin + 256 * 1024]) is None


@pytest.mark.slow
@pytest.mark.parametrize("make", ENDLESS.values(), ids=ENDLESS)
def test_an_endless_stream_message_is_refused_with_bounded_memory(make) -> None:
    data = make()
    reader = StreamReader(dialling=False)
    tracemalloc.start()
    try:
        with pytest.raises(BadPacket):
            feed_all(reader, data)
        assert tracemalloc.get_traced_memory()[1] < 8 * STREAM_BYTES_MAX
    finally:
        tracemalloc.stop()


def test_invalid_members_in_a_state_exchange_are_skipped_and_counted() -> None:
    good, nameless, cut_versions, unknown_state = NODES[0], b"\x80", {"Vsn": msgpack.raw(b"\1\5")}, {"State": b"\x09"}
    whole = {"Name": msgpack.text("x"), "Addr": msgpack.raw(b"\x7f\0\0\1"), "Port": msgpack.integer(1)}
    entries = [nameless, msgpack.fields({**whole, **cut_versions}), msgpack.fields({**whole, **unknown_state})]
    one = encode_stream(PushPull(join=False, nodes=(good,)), dialling=False)
    data = header(4, 2) + b"".join(entries) + one[one.index(b"\x87") :] + b"ab"
    exchange = decode_stream(data, dialling=True)
    assert exchange == PushPull(join=False, nodes=(good,), user_state=b"ab", left_out=3)


def test_feeding_a_reader_after_its_message_is_complete_fails_an_assertion() -> None:
    reader = StreamReader(dialling=True)
    assert reader.feed(encode_stream(Ack(sequence=1), dialling=False)) == Ack(sequence=1)
    with pytest.raises(AssertionError):
        reader.feed(b"more")


def test_encoding_an_oversized_stream_message_raises_too_large() -> None:
    with pytest.raises(TooLarge, match="the limit is"):
        encode_stream(User(payload=bytes(STREAM_BYTES_MAX)), dialling=True)
    with pytest.raises(TooLarge, match="user state"):
        encode_stream(PushPull(join=False, nodes=(), user_state=bytes(USER_STATE_BYTES_MAX + 1)), dialling=True)
    with pytest.raises(TooLarge, match="members"):
        encode_stream(PushPull(join=False, nodes=NODES[:1] * (NODES_MAX + 1)), dialling=True)


def test_stream_messages_start_with_the_expected_type_bytes() -> None:
    assert {data[0] for data in (encode_stream(each, dialling=False) for each in MESSAGES.values())} == {
        MessageType.PUSH_PULL,
        MessageType.PING,
        MessageType.ACK,
        MessageType.USER,
        MessageType.ERROR,
    }
