"""Wraps messages into UDP datagrams as memberlist does, and unwraps them.

    datagram = [label] [encryption] [checksum] [compression] [compound] message+

The *label* names the cluster, and a *compound* holds several messages (its *parts*). The label is outermost, and a
checksum may only stand directly inside the encryption. Compounds and compressions may contain each other, within a
budget of bytes, messages and depth for the whole datagram. A part that is not understood, such as one from a newer
version, is skipped and the others are kept, since an ack may be among them.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from dkv.gossip.wire.encryption import SEALED_OVERHEAD_BYTES, Keyring
from dkv.gossip.wire.limits import (
    DATAGRAM_BYTES_MAX,
    MESSAGES_MAX,
    PACKET_BYTES_MAX,
    PARTS_MAX,
    UNWRAPPED_BYTES_MAX,
    WRAPS_MAX,
    BadPacket,
    TooMuch,
    WrongLabel,
)
from dkv.gossip.wire.lzw import lzw_decompress
from dkv.gossip.wire.messages import Message, MessageType, decode
from dkv.gossip.wire.msgpack import Fields, fields_of
from dkv.gossip.wire.particulars import U16_MAX

PART_OVERHEAD_BYTES: Final = 2
"""The size of the length field that each message needs in a compound (multi-message) packet."""

_COMPOUND_HEADER_BYTES = 2
_CRC = struct.Struct(">BI")
_LABEL_BYTES_MAX = 255


class Envelope(msgspec.Struct, frozen=True):
    """The cluster label and the encryption keyring, which all members of a cluster share.

    If there is a keyring, only encrypted traffic is accepted. The label is a name sent with each packet, which keeps
    clusters apart that use the same ports. memberlist supports labels from version 0.3 on, but HashiCorp's Serf agents
    use none.
    """

    label: bytes = b""
    keyring: Keyring | None = None

    def __post_init__(self) -> None:
        assert len(self.label) <= _LABEL_BYTES_MAX, f"a label of {len(self.label)} bytes"

    def room_bytes(self) -> int:
        """Return how many bytes of messages fit into one packet. Each message also uses ``PART_OVERHEAD_BYTES`` of
        these.
        """
        label_bytes = 2 + len(self.label) if self.label else 0
        return PACKET_BYTES_MAX - _COMPOUND_HEADER_BYTES - label_bytes - (SEALED_OVERHEAD_BYTES if self.keyring else 0)


PLAIN: Final = Envelope()


class Packet(NamedTuple):
    """A decoded datagram. ``rejected`` holds an error message for each message in it that could not be decoded."""

    messages: tuple[Message, ...]
    rejected: tuple[str, ...] = ()


def encode_packet(
    parts: Sequence[bytes], envelope: Envelope = PLAIN, *, nonce: bytes = b"", checksum: bool = False
) -> bytes:
    """Wrap 1 to 127 encoded messages into a datagram.

    With a keyring, ``nonce`` must be 12 fresh random bytes. Set ``checksum`` only if the receiver's highest protocol
    version is 5 or more.
    """
    data = parts[0] if len(parts) == 1 else compound(parts)
    if checksum:
        data = _CRC.pack(MessageType.CRC, crc32(data)) + data
    if envelope.keyring is not None:
        data = envelope.keyring.seal(data, nonce=nonce, associated=envelope.label)
    return label_header(envelope.label) + data


def decode_packet(data: bytes, envelope: Envelope = PLAIN) -> Packet:
    """Decode a datagram's messages, in order. Raises ``BadPacket`` if none can be understood."""
    if len(data) > DATAGRAM_BYTES_MAX:
        raise TooMuch(f"datagram too large: {len(data)} bytes")
    data = strip_label(data, envelope.label)
    if envelope.keyring is not None:
        data = envelope.keyring.open(data, associated=envelope.label)
    unwrapping = _Unwrapping()
    unwrapping.take(_checked(data), 0)
    if not unwrapping.messages:
        raise BadPacket(unwrapping.rejected[0] if unwrapping.rejected else "empty compound message")
    return Packet(tuple(unwrapping.messages), tuple(unwrapping.rejected))


def compound(parts: Sequence[bytes]) -> bytes:
    """Combine encoded messages into one compound message.

    No message may be empty, because that crashes old Serf agents. There may be at most ``PARTS_MAX`` messages, because
    old agents misread larger compounds.
    """
    assert 1 <= len(parts) <= PARTS_MAX, f"a compound of {len(parts)} parts"
    assert all(0 < len(part) <= U16_MAX for part in parts), "an empty part in a compound, or one larger than a packet"
    head = bytes((MessageType.COMPOUND, len(parts)))
    return b"".join((head, struct.pack(f">{len(parts)}H", *map(len, parts)), *parts))


def decompress(fields: Fields, bytes_max: int) -> bytes:
    """Return the content of a compressed message, given its struct. Raises ``BadPacket``."""
    if fields["Algo"].integer(0xFF) != 0:
        raise BadPacket("an unknown compression")
    return lzw_decompress(fields["Buf"].raw(), bytes_max)


def label_header(label: bytes) -> bytes:
    """Encode the header that carries the cluster's label at the start of a packet or TCP request.

    Returns empty bytes if the cluster has no label.
    """
    return bytes((MessageType.LABEL, len(label))) + label if label else b""


def strip_label(data: bytes, label: bytes) -> bytes:
    """Check that the data has exactly this label, and strip its header. Raises ``BadPacket``."""
    if data[:1] == bytes((MessageType.LABEL,)):
        size = data[1] if len(data) > 1 else 0
        if not size or data[2 : 2 + size] != label:
            raise WrongLabel("the message has the gossip label of another cluster")
        return data[2 + size :]
    if label:
        raise WrongLabel("the message has no gossip label, but this node requires one")
    return data


def _checked(data: bytes) -> bytes:
    """Verify and strip the checksum, if there is one."""
    if data[:1] != bytes((MessageType.CRC,)) or len(data) < _CRC.size:
        return data
    _, checksum = _CRC.unpack_from(data)
    if crc32(data[_CRC.size :]) != checksum:
        raise BadPacket("a wrong checksum")
    return data[_CRC.size :]


class _Unwrapping:
    """Unpacks the messages of one datagram, and enforces the limits on total size, message count and nesting depth."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.rejected: list[str] = []
        self._bytes_left = UNWRAPPED_BYTES_MAX

    def take(self, data: bytes, depth: int) -> None:
        """Unpack a message or wrapper. An invalid one is added to ``rejected``, and does not affect the others."""
        if len(self.messages) + len(self.rejected) >= MESSAGES_MAX:
            raise TooMuch(f"more than {MESSAGES_MAX} messages in a datagram")
        try:
            self._open(data, depth)
        except BadPacket as bad:
            self.rejected.append(str(bad))

    def _open(self, data: bytes, depth: int) -> None:
        kind = data[0] if data else None
        if kind not in (MessageType.COMPOUND, MessageType.COMPRESS):
            self.messages.append(decode(data))
            return
        if depth == WRAPS_MAX:
            raise BadPacket(f"compound or compressed messages are nested more than {WRAPS_MAX} deep")
        if kind == MessageType.COMPOUND:
            for part in _parts(data):
                self.take(part, depth + 1)
        else:
            inner = decompress(fields_of(data, 1), self._bytes_left)
            self._bytes_left -= len(inner)
            self.take(inner, depth + 1)


def _parts(data: bytes) -> list[bytes]:
    """Split a compound (multi-message) packet into its messages. Truncated messages are left out."""
    count = data[1] if len(data) > 1 else 0
    begin = 2 + 2 * count
    if len(data) < begin:
        raise BadPacket("truncated header of a compound message")
    parts = []
    for (size,) in struct.iter_unpack(">H", data[2:begin]):
        if begin + size > len(data):
            break
        parts.append(data[begin : begin + size])
        begin += size
    return parts
