"""Serf's messages and their encoding: a type byte and a msgpack struct, inside a memberlist ``User`` message.

To forward a message, a member must send the bytes that it received, and must not encode the decoded message again.

A field named ``ltime`` is a Lamport time. Membership changes, user events and queries each have their own Lamport
clock.
"""

from collections.abc import Callable
from enum import IntEnum, IntFlag
from typing import Final

import msgspec

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import FILTERS_MAX, NAME_BYTES_MAX, BadPacket
from dkv.gossip.wire.msgpack import Fields, boolean, fields_of, integer, raw, raw_or_nil, text, value_at
from dkv.gossip.wire.particulars import (
    I64_MAX,
    U8_MAX,
    U32_MAX,
    U64_MAX,
    Address,
    pack_host,
    read_address,
    read_name,
    read_name_or_nothing,
)

_NODE = 0
"""The first byte of a query's encoded filter that selects members by name."""
_TAG = 1
"""The first byte of a query's encoded filter that selects members by tag."""


class NodeFilter(msgspec.Struct, frozen=True):
    """A query filter that selects members by name."""

    names: tuple[str, ...]


class TagFilter(msgspec.Struct, frozen=True):
    """A query filter that selects members whose ``tag`` contains a match of a Go regular expression.

    A missing tag counts as empty. Do not evaluate the expression with Python's ``re``, whose time is unbounded.
    """

    tag: str
    expression: str


class UnknownFilter(msgspec.Struct, frozen=True):
    """A query filter of a type that only a later version of Serf knows. It is kept as bytes, and matches no member."""

    data: bytes


Filter = NodeFilter | TagFilter | UnknownFilter


def encode_filter(each: Filter) -> bytes:
    """Encode a filter, including its type byte."""
    match each:
        case NodeFilter():
            return bytes((_NODE,)) + msgpack.array([text(name) for name in each.names])
        case TagFilter():
            return bytes((_TAG,)) + msgpack.fields({"Tag": text(each.tag), "Expr": text(each.expression)})
        case UnknownFilter():
            return each.data


def decode_filter(data: bytes) -> Filter:
    """Decode a filter. Raises ``BadPacket`` if its type is known and its content is invalid."""
    if not data:
        raise BadPacket("an empty filter")
    if data[0] == _NODE:
        names = value_at(data, 1, "a filter's names").array(FILTERS_MAX)
        return NodeFilter(tuple(name.text(NAME_BYTES_MAX) for name in names))
    if data[0] == _TAG:
        fields = fields_of(data, 1)
        return TagFilter(fields["Tag"].text(), fields["Expr"].text())
    return UnknownFilter(data)


class SerfType(IntEnum):
    """The first byte of every Serf message."""

    LEAVE = 0
    JOIN = 1
    PUSH_PULL = 2
    USER_EVENT = 3
    QUERY = 4
    QUERY_RESPONSE = 5
    CONFLICT_RESPONSE = 6
    KEY_REQUEST = 7
    KEY_RESPONSE = 8
    RELAY = 9


class QueryFlag(IntFlag):
    """The flags of a query."""

    ACK = 1
    """Receivers acknowledge the query at once."""
    NO_BROADCAST = 2
    """The members that receive the query do not broadcast it further."""


RESPONSE_ACK: Final = 1
"""The flag that marks a query response as a mere acknowledgement."""


class JoinIntent(msgspec.Struct, frozen=True, kw_only=True):
    """An announcement that ``node`` is a member from ``ltime`` on."""

    ltime: int
    node: str


class LeaveIntent(msgspec.Struct, frozen=True, kw_only=True):
    """An announcement that ``node`` is leaving the cluster, made by that member itself or by an operator.

    With ``prune``, receivers also remove the member from their member lists.
    """

    ltime: int
    node: str
    prune: bool = False


class UserEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event that an operator broadcasts to all members.

    If ``coalesce`` is set, a receiver needs only the newest event with this name, and may skip older ones.
    """

    ltime: int
    name: str
    payload: bytes = b""
    coalesce: bool = False


class Query(msgspec.Struct, frozen=True, kw_only=True):
    """A question to the members that pass all ``filters``. They answer to ``address`` within the timeout.

    Each answer is also relayed through ``relay_factor`` other members.
    """

    ltime: int
    id: int
    address: Address
    source_node: str
    name: str
    payload: bytes = b""
    filters: tuple[Filter, ...] = ()
    flags: int = 0
    relay_factor: int = 0
    timeout_ns: int


class QueryResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An answer to a query, or an ack if ``RESPONSE_ACK`` is set. An ack's ``payload`` is None."""

    ltime: int
    id: int
    from_node: str
    flags: int = 0
    payload: bytes | None = None


class Relay(msgspec.Struct, frozen=True, kw_only=True):
    """A request to forward an encoded Serf ``message`` to ``node`` at ``address``."""

    address: Address
    node: str
    message: bytes
    zone: str = ""


SerfMessage = JoinIntent | LeaveIntent | UserEvent | Query | QueryResponse | Relay


def encode(message: SerfMessage) -> bytes:
    """Encode a message as the payload of a ``messages.User``."""
    rest = b""
    match message:
        case JoinIntent():
            kind = SerfType.JOIN
            values = {"LTime": integer(message.ltime), "Node": text(message.node)}
        case LeaveIntent():
            kind = SerfType.LEAVE
            values = _write_leave(message)
        case UserEvent():
            kind = SerfType.USER_EVENT
            values = _write_event(message)
        case Query():
            kind = SerfType.QUERY
            values = _write_query(message)
        case QueryResponse():
            kind = SerfType.QUERY_RESPONSE
            values = _write_response(message)
        case Relay():
            kind = SerfType.RELAY
            values = _write_relay(message)
            rest = message.message
    return bytes((kind,)) + msgpack.fields(values) + rest


def decode(payload: bytes) -> SerfMessage:
    """Decode the payload of a ``messages.User``. Raises ``BadPacket``."""
    if not payload:
        raise BadPacket("the Serf message is empty")
    kind = payload[0]
    if kind != SerfType.RELAY and kind not in _READERS:
        raise BadPacket(f"unknown or unexpected Serf message type {kind}")
    fields = fields_of(payload, 1)
    return _read_relay(fields, payload[fields.end :]) if kind == SerfType.RELAY else _READERS[kind](fields)


# --- readers and writers of each message type -------------------------------------------------------------------------


def _read_join(fields: Fields) -> JoinIntent:
    return JoinIntent(ltime=fields["LTime"].integer(U64_MAX), node=read_name(fields["Node"]))


def _read_leave(fields: Fields) -> LeaveIntent:
    return LeaveIntent(
        ltime=fields["LTime"].integer(U64_MAX),
        node=read_name(fields["Node"]),
        prune=fields["Prune"].boolean(),
    )


def _write_leave(message: LeaveIntent) -> dict[str, bytes]:
    return {"LTime": integer(message.ltime), "Node": text(message.node), "Prune": boolean(message.prune)}


def _read_event(fields: Fields) -> UserEvent:
    return UserEvent(
        ltime=fields["LTime"].integer(U64_MAX),
        name=fields["Name"].text(),
        payload=fields["Payload"].raw(),
        coalesce=fields["CC"].boolean(),
    )


def _write_event(message: UserEvent) -> dict[str, bytes]:
    return {
        "LTime": integer(message.ltime),
        "Name": text(message.name),
        "Payload": raw(message.payload),
        "CC": boolean(message.coalesce),
    }


def _read_query(fields: Fields) -> Query:
    return Query(
        ltime=fields["LTime"].integer(U64_MAX),
        id=fields["ID"].integer(U32_MAX),
        address=read_address(fields["Addr"], fields["Port"]),
        source_node=read_name_or_nothing(fields["SourceNode"]),
        name=fields["Name"].text(),
        payload=fields["Payload"].raw(),
        filters=tuple(decode_filter(value.raw()) for value in fields["Filters"].array(FILTERS_MAX)),
        flags=fields["Flags"].integer(U32_MAX),
        relay_factor=fields["RelayFactor"].integer(U8_MAX),
        timeout_ns=fields["Timeout"].integer(I64_MAX),
    )


def _write_query(message: Query) -> dict[str, bytes]:
    filters = [raw(encode_filter(each)) for each in message.filters]
    return {
        "LTime": integer(message.ltime),
        "ID": integer(message.id),
        "Addr": pack_host(message.address),
        "Port": integer(message.address.port),
        "SourceNode": text(message.source_node),
        "Name": text(message.name),
        "Payload": raw_or_nil(message.payload),
        "Filters": msgpack.array(filters) if filters else msgpack.NIL,
        "Flags": integer(message.flags),
        "RelayFactor": integer(message.relay_factor),
        "Timeout": integer(message.timeout_ns),
    }


def _read_response(fields: Fields) -> QueryResponse:
    return QueryResponse(
        ltime=fields["LTime"].integer(U64_MAX),
        id=fields["ID"].integer(U32_MAX),
        from_node=read_name(fields["From"]),
        flags=fields["Flags"].integer(U32_MAX),
        payload=fields["Payload"].raw_or_none(),
    )


def _write_response(message: QueryResponse) -> dict[str, bytes]:
    return {
        "LTime": integer(message.ltime),
        "ID": integer(message.id),
        "From": text(message.from_node),
        "Flags": integer(message.flags),
        "Payload": msgpack.NIL if message.payload is None else raw(message.payload),
    }


def _read_relay(header: Fields, message: bytes) -> Relay:
    destination = header["DestAddr"].fields()
    if not message:
        raise BadPacket("empty relay message")
    return Relay(
        address=read_address(destination["IP"], destination["Port"]),
        node=read_name_or_nothing(header["DestName"]),
        message=message,
        zone=read_name_or_nothing(destination["Zone"]),
    )


def _write_relay(message: Relay) -> dict[str, bytes]:
    destination = {
        "IP": pack_host(message.address),
        "Port": integer(message.address.port),
        "Zone": text(message.zone),
    }
    return {"DestAddr": msgpack.fields(destination), "DestName": text(message.node)}


_READERS: Final[dict[int, Callable[[Fields], SerfMessage]]] = {
    SerfType.LEAVE: _read_leave,
    SerfType.JOIN: _read_join,
    SerfType.USER_EVENT: _read_event,
    SerfType.QUERY: _read_query,
    SerfType.QUERY_RESPONSE: _read_response,
}
