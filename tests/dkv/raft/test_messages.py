"""The codec by property: what goes in comes out, and whatever else comes in is ``BadMessage`` or a valid message."""

import pickle
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.raft.contracts import Entry
from dkv.raft.messages import (
    NAMES,
    RECEIPT,
    AppendEntries,
    BadMessage,
    Message,
    Number,
    ReadProbeReply,
    Receipt,
    Receiving,
    SnapshotChunk,
    SnapshotPull,
    Vote,
    WireMessage,
    decode,
    encode,
    name_of,
)

NUMBERS = st.integers(0, 2**63 - 1)
ENTRIES = st.lists(st.builds(Entry, st.binary(max_size=20), NUMBERS, NUMBERS), max_size=4)
BY_TYPE = {Number: NUMBERS, bool: st.booleans(), bytes: st.binary(max_size=50), list[Entry]: ENTRIES}
KINDS = WireMessage.__args__


def messages_of(kind):
    if kind is ReadProbeReply:  # Its other rounds are decoded as other types.
        return st.builds(kind, NUMBERS, st.integers(1, RECEIPT - 1))
    types = {field.name: field.type for field in msgspec.structs.fields(kind)}
    return st.builds(kind, **{name: BY_TYPE[type_] for name, type_ in types.items()})


MESSAGES = st.one_of([messages_of(kind) for kind in KINDS])


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
@given(data=st.data())
def test_every_message_type_survives_encoding_and_decoding(kind, data):
    message = data.draw(messages_of(kind))
    again = decode(encode(message))
    assert again == message
    assert type(again) is kind


@given(MESSAGES)
def test_the_type_name_can_be_read_from_an_encoded_message(message):
    assert name_of(encode(message)) == type(message).__name__ in NAMES.values()


@pytest.mark.parametrize("data", [b"", b"\x93", b"\x93\xff\x00"])
def test_the_type_name_is_empty_for_bytes_that_are_not_a_message(data):
    assert name_of(data) == ""


def test_every_message_type_has_a_unique_tag():
    assert len({kind.__struct_config__.tag for kind in KINDS}) == len(KINDS)


@given(MESSAGES)
def test_a_truncated_message_or_one_with_trailing_bytes_is_refused(message):
    data = encode(message)
    for length in range(len(data)):
        with pytest.raises(BadMessage):
            decode(data[:length])
    with pytest.raises(BadMessage):
        decode(data + b"\xc0")


@given(MESSAGES)
def test_a_message_with_a_flipped_bit_decodes_validly_or_raises_bad_message(message):
    data = encode(message)
    for position in range(8 * len(data)):
        damaged = bytearray(data)
        damaged[position // 8] ^= 1 << position % 8
        assert is_message_or_bad(bytes(damaged))


@given(st.binary(max_size=200))
def test_random_bytes_decode_to_a_valid_message_or_raise_bad_message(data):
    assert is_message_or_bad(data)


def is_message_or_bad(data):
    try:
        return isinstance(decode(data), Message)
    except BadMessage:
        return True


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(pickle.dumps(Vote(1)), id="a pickle"),
        pytest.param(msgspec.msgpack.encode({"kind": 4, "term": 1}), id="a map"),
        pytest.param(msgspec.msgpack.encode([99, 1]), id="no kind of ours"),
        pytest.param(msgspec.msgpack.encode([4]), id="a field too few"),
        pytest.param(msgspec.msgpack.encode([4, 1.5]), id="a float"),
        pytest.param(msgspec.msgpack.encode([4, "1"]), id="a number as text"),
        pytest.param(msgspec.msgpack.encode([4, None]), id="no term"),
        pytest.param(msgspec.msgpack.encode([1, 1, 0, 0, 0, [[b"x", 1]]]), id="an entry of two"),
        pytest.param(msgspec.msgpack.encode([1, 1, 0, 0, 0, [[b"x", 1, 1, 1]]]), id="an entry of four"),
        pytest.param(msgspec.msgpack.encode([1, 1, 0, 0, 0, [["x", 1, 1]]]), id="a command as text"),
        pytest.param(b"\x93\x04\x01" + b"\x91" * 200_000 + b"\xc0", id="an abyss behind the fields"),
        pytest.param(b"\x92\x04" + b"\x91" * 200_000, id="an abyss in a field"),
    ],
)
def test_decoding_malformed_data_raises_bad_message(data):
    with pytest.raises(BadMessage):
        decode(data)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\xdd\xff\xff\xff\xff", id="four thousand million fields"),
        pytest.param(b"\x96\x01\x01\x01\x01\x01\xdd\xff\xff\xff\xff", id="as many entries"),
        pytest.param(b"\x96\x0f\x01\x01\x01\x01\xc6\xff\xff\xff\xff", id="as many bytes of a chunk"),
    ],
)
def test_a_message_declaring_a_huge_length_is_refused_without_allocating_it(data):
    tracemalloc.start()
    try:
        with pytest.raises(BadMessage):
            decode(data)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(Vote(2**64 - 1), id="a term that the disk cannot hold"),
        pytest.param(Vote(-1), id="a negative term"),
        pytest.param(AppendEntries(1, -5, 0, 0, []), id="a negative index"),
        pytest.param(SnapshotPull(1, 20, -1), id="a negative offset"),
    ],
)
def test_a_message_with_an_out_of_range_number_is_refused(message):
    """A term or an offset beyond all bounds would end the process that goes by it."""
    with pytest.raises(BadMessage):
        decode(encode(message))


def test_all_byte_values_in_a_snapshot_chunk_survive_encoding_and_decoding():
    data = bytes(range(256))
    assert decode(encode(SnapshotChunk(1, 2, 3, 4, data))).data == data


@pytest.mark.parametrize(
    ("round_", "meaning"),
    [(0, Receiving(3)), (1, ReadProbeReply(3, 1)), (RECEIPT + 7, Receipt(3, RECEIPT + 7))],
)
def test_reserved_round_numbers_in_a_read_probe_reply_decode_as_other_message_types(round_, meaning):
    data = encode(ReadProbeReply(3, round_))
    assert decode(data) == meaning
    assert encode(meaning) == data
