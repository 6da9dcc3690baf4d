"""memberlist's messages and their encoding: a type byte followed by a msgpack struct.

Fields have memberlist's names, with three exceptions: ``sequence`` is SeqNo, ``Address`` combines address and port, and
``Versions`` is Vsn. ``incarnation`` is a counter that a member raises to override older messages about itself.

The decoder rejects anything that a correctly working member would not send. Examples are a name that is not text, and a
Vsn that is too short, which crashes old Serf agents. So every decoded message is safe to store, compare, log and
forward.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import BadPacket
from dkv.gossip.wire.msgpack import Fields, boolean, fields_of, integer, raw, raw_or_nil, text
from dkv.gossip.wire.particulars import (
    OUR_VERSIONS,
    U16_MAX,
    U32_MAX,
    Address,
    Versions,
    pack_host,
    pack_versions,
    read_address,
    read_meta,
    read_name,
    read_name_or_nothing,
    read_versions,
)


class MessageType(IntEnum):
    """The first byte of a message, or of a wrapper around messages (compound, compression, and so on)."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CRC = 12
    ERROR = 13
    LABEL = 244


class Ping(msgspec.Struct, frozen=True, kw_only=True):
    """A liveness probe for the member named ``node``.

    The receiver sends an ack to ``source``. It ignores the ping if ``node`` is neither empty nor the receiver's own
    name.
    """

    sequence: int
    node: str = ""
    source: Address | None = None
    source_node: str = ""


class IndirectPing(msgspec.Struct, frozen=True, kw_only=True):
    """A request to ping ``target`` on behalf of the sender.

    If ``nack`` is set and the target does not answer in time, the receiver replies with a ``Nack``.
    """

    sequence: int
    node: str
    target: Address
    nack: bool
    source: Address | None = None
    source_node: str = ""


class Ack(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a direct or indirect ping. ``payload`` is the member's network coordinate, if it has one."""

    sequence: int
    payload: bytes = b""


class Nack(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to an indirect ping whose target did not respond."""

    sequence: int


class Suspect(msgspec.Struct, frozen=True, kw_only=True):
    """A report by ``from_node`` that ``node`` does not answer probes."""

    incarnation: int
    node: str
    from_node: str


class Alive(msgspec.Struct, frozen=True, kw_only=True):
    """An announcement that ``node`` is alive. ``meta`` has its encoded tags; ``versions`` is None if not sent."""

    incarnation: int
    node: str
    address: Address
    meta: bytes = b""
    versions: Versions | None = OUR_VERSIONS


class Dead(msgspec.Struct, frozen=True, kw_only=True):
    """A report by ``from_node`` that ``node`` is dead. If the two are the same, the member has left on purpose."""

    incarnation: int
    node: str
    from_node: str


class User(msgspec.Struct, frozen=True, kw_only=True):
    """A message whose payload memberlist transports without interpreting it. The payload is a Serf message."""

    payload: bytes


class ErrorReply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a request over TCP that could not be read."""

    error: str


Message = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | User | ErrorReply
"""Every message except a push/pull (an exchange of whole states over TCP), which the module ``push_pull`` handles."""


def encode(message: Message) -> bytes:
    """Encode a message, including its type byte."""
    match message:
        case User():
            return bytes((MessageType.USER,)) + message.payload
        case Ping():
            kind = MessageType.PING
            values = _write_ping(message)
        case IndirectPing():
            kind = MessageType.INDIRECT_PING
            values = _write_indirect_ping(message)
        case Ack():
            kind = MessageType.ACK
            values = _write_ack(message)
        case Nack():
            kind = MessageType.NACK
            values = {"SeqNo": integer(message.sequence)}
        case Suspect():
            kind = MessageType.SUSPECT
            values = _write_accusation(message)
        case Alive():
            kind = MessageType.ALIVE
            values = _write_alive(message)
        case Dead():
            kind = MessageType.DEAD
            values = _write_accusation(message)
        case ErrorReply():
            kind = MessageType.ERROR
            values = {"Error": text(message.error)}
    return bytes((kind,)) + msgpack.fields(values)


def decode(data: bytes) -> Message:
    """Decode one message. Trailing bytes are ignored, as Serf's agents do. Raises ``BadPacket``."""
    if not data:
        raise BadPacket("an empty message")
    if data[0] == MessageType.USER:
        return User(payload=data[1:])
    if data[0] not in _READERS:
        raise BadPacket(f"unknown or unexpected message type {data[0]}")
    return read(data[0], fields_of(data, 1))


def read(kind: int, fields: Fields) -> Message:
    """Build a message of the type ``kind`` from its struct. Raises ``BadPacket``."""
    return _READERS[kind](fields)


# --- readers and writers of each message type -------------------------------------------------------------------------


def _read_ping(fields: Fields) -> Ping:
    return Ping(
        sequence=fields["SeqNo"].integer(U32_MAX),
        node=read_name_or_nothing(fields["Node"]),
        source=_read_source(fields),
        source_node=read_name_or_nothing(fields["SourceNode"]),
    )


def _read_indirect_ping(fields: Fields) -> IndirectPing:
    return IndirectPing(
        sequence=fields["SeqNo"].integer(U32_MAX),
        node=read_name_or_nothing(fields["Node"]),
        target=read_address(fields["Target"], fields["Port"]),
        nack=fields["Nack"].boolean(),
        source=_read_source(fields),
        source_node=read_name_or_nothing(fields["SourceNode"]),
    )


def _read_ack(fields: Fields) -> Ack:
    return Ack(sequence=fields["SeqNo"].integer(U32_MAX), payload=fields["Payload"].raw())


def _read_nack(fields: Fields) -> Nack:
    return Nack(sequence=fields["SeqNo"].integer(U32_MAX))


def _read_suspect(fields: Fields) -> Suspect:
    return Suspect(
        incarnation=fields["Incarnation"].integer(U32_MAX),
        node=read_name(fields["Node"]),
        from_node=read_name_or_nothing(fields["From"]),
    )


def _read_alive(fields: Fields) -> Alive:
    return Alive(
        incarnation=fields["Incarnation"].integer(U32_MAX),
        node=read_name(fields["Node"]),
        address=read_address(fields["Addr"], fields["Port"]),
        meta=read_meta(fields["Meta"]),
        versions=read_versions(fields["Vsn"]),
    )


def _read_dead(fields: Fields) -> Dead:
    return Dead(
        incarnation=fields["Incarnation"].integer(U32_MAX),
        node=read_name(fields["Node"]),
        from_node=read_name_or_nothing(fields["From"]),
    )


def _read_error(fields: Fields) -> ErrorReply:
    return ErrorReply(error=fields["Error"].shown_text())


def _read_source(fields: Fields) -> Address | None:
    """Read the reply address of a ping.

    Returns None if the host or the port is missing. The reply then goes to the address that the datagram came from.
    """
    if not fields["SourceAddr"].raw() or not fields["SourcePort"].integer(U16_MAX):
        return None
    return read_address(fields["SourceAddr"], fields["SourcePort"])


_READERS: Final[dict[int, Callable[[Fields], Message]]] = {
    MessageType.PING: _read_ping,
    MessageType.INDIRECT_PING: _read_indirect_ping,
    MessageType.ACK: _read_ack,
    MessageType.SUSPECT: _read_suspect,
    MessageType.ALIVE: _read_alive,
    MessageType.DEAD: _read_dead,
    MessageType.NACK: _read_nack,
    MessageType.ERROR: _read_error,
}


def _write_ping(message: Ping) -> dict[str, bytes]:
    return {"SeqNo": integer(message.sequence), "Node": text(message.node), **_source_fields(message)}


def _write_indirect_ping(message: IndirectPing) -> dict[str, bytes]:
    return {
        "SeqNo": integer(message.sequence),
        "Node": text(message.node),
        "Target": pack_host(message.target),
        "Port": integer(message.target.port),
        "Nack": boolean(message.nack),
        **_source_fields(message),
    }


def _write_ack(message: Ack) -> dict[str, bytes]:
    return {"SeqNo": integer(message.sequence), "Payload": raw_or_nil(message.payload)}


def _write_alive(message: Alive) -> dict[str, bytes]:
    return {
        "Incarnation": integer(message.incarnation),
        "Node": text(message.node),
        "Addr": pack_host(message.address),
        "Port": integer(message.address.port),
        "Meta": raw(message.meta),
        "Vsn": pack_versions(message.versions),
    }


def _write_accusation(message: Suspect | Dead) -> dict[str, bytes]:
    return {
        "Incarnation": integer(message.incarnation),
        "Node": text(message.node),
        "From": text(message.from_node),
    }


def _source_fields(message: Ping | IndirectPing) -> dict[str, bytes]:
    """Encode the fields that name a ping's sender. Unlike all other message fields, they are omitted when empty."""
    values: dict[str, bytes] = {}
    if message.source is not None:
        values["SourceAddr"] = pack_host(message.source)
        values["SourcePort"] = integer(message.source.port)
    if message.source_node:
        values["SourceNode"] = text(message.source_node)
    return values
