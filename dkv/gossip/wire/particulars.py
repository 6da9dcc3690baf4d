"""Encodes and decodes the fields that describe a member: name, address, protocol versions, and metadata with tags."""

from collections.abc import Mapping
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import (
    META_ACCEPTED_BYTES_MAX,
    META_BYTES_MAX,
    NAME_BYTES_MAX,
    TAGS_MAX,
    BadPacket,
    TooLarge,
)
from dkv.gossip.wire.msgpack import Value, mapping, shown, text, value_at

U8_MAX, U16_MAX, U32_MAX, U64_MAX = (2**bits - 1 for bits in (8, 16, 32, 64))
I64_MAX = 2**63 - 1


class Address(NamedTuple):
    """A member's IP address and port, for both UDP and TCP. It can be passed to ``sendto``."""

    host: str
    port: int


class Versions(NamedTuple):
    """The lowest, highest and current protocol versions of a member, for each of two protocols.

    The ``protocol`` fields are for memberlist. The ``delegate`` fields are for Serf, which memberlist calls its
    delegate.
    """

    protocol_min: int
    protocol_max: int
    protocol: int
    delegate_min: int
    delegate_max: int
    delegate: int


OUR_VERSIONS: Final = Versions(1, 5, 2, 2, 5, 5)
"""The protocol versions that dkv announces, which are the same as those of HashiCorp's Serf agents.

With any other values, the exchanges of state (push/pulls) would eventually fail in the whole cluster.
"""


def read_name(value: Value) -> str:
    """Read a member's name, which must not be empty. The result is safe to log and print."""
    name = read_name_or_nothing(value)
    if not name:
        raise BadPacket("a member's name is empty")
    return name


def read_name_or_nothing(value: Value) -> str:
    """Read a member's name, which may be empty."""
    name = value.text(NAME_BYTES_MAX)
    if not name.isprintable():
        raise BadPacket("a member's name has unprintable characters")
    return name


def read_address(host: Value, port: Value) -> Address:
    """Read an IPv4 or IPv6 address and a port. Serf agents interpret port 0 as "the same port as the receiver's"."""
    data = host.raw()
    if len(data) == 4:
        return Address(".".join(map(str, data)), port.integer(U16_MAX))
    if len(data) == 16:
        return Address(str(IPv6Address(data)), port.integer(U16_MAX))
    raise BadPacket(f"invalid IP address length: {len(data)} bytes")


def pack_host(address: Address) -> bytes:
    """Encode an address's host as 4 or 16 bytes."""
    return msgpack.raw(ip_address(address.host).packed)


def read_meta(value: Value) -> bytes:
    """Read a member's metadata: its tags, still encoded."""
    meta = value.raw()
    if len(meta) > META_ACCEPTED_BYTES_MAX:
        raise BadPacket(f"a member's metadata has {len(meta)} bytes, the limit is {META_ACCEPTED_BYTES_MAX}")
    return meta


def read_versions(value: Value) -> Versions | None:
    """Read a member's versions, sent as six bytes or a list of six numbers. Returns None if the value is empty.

    Other lengths are refused, because they crash old Serf agents.
    """
    data = bytes(octet.integer(U8_MAX) for octet in value.array(6)) if value.is_array() else value.raw()
    if data and len(data) != 6:
        raise BadPacket(f"the protocol version field has {len(data)} bytes instead of 6")
    return Versions(*data) if data else None


def pack_versions(versions: Versions | None) -> bytes:
    """Encode the versions as six bytes, or nil."""
    return msgpack.raw_or_nil(bytes(versions) if versions else None)


# The first byte of a member's metadata (the Meta field of alive messages) if a msgpack map of tags follows.


_MAGIC = 0xFF


def encode_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as a member's metadata. Raises ``TooLarge``."""
    meta = bytes((_MAGIC,)) + mapping((text(name), text(value)) for name, value in tags.items())
    if len(meta) > META_BYTES_MAX:
        raise TooLarge(f"the tags take {len(meta)} bytes encoded, the limit is {META_BYTES_MAX}")
    return meta


def decode_tags(meta: bytes) -> dict[str, str]:
    """Decode a member's metadata into tags. Raises ``BadPacket``.

    Metadata without the magic byte come from Serf's protocol 2, and are just the value of the tag ``role``. Invalid or
    unprintable text is replaced, which is safe because decoded tags are shown and compared, but never sent on.
    """
    if not meta or meta[0] != _MAGIC:
        return {"role": shown(meta)}
    return {name.shown_text(): value.shown_text() for name, value in value_at(meta, 1, "tags").mapping(TAGS_MAX)}
