"""Encodes and decodes a *push/pull* message, by which two members exchange their whole states over TCP.

The message holds the sender's member table, followed by Serf's state (the *user state*). The format is ``06 |
struct(Join, Nodes, UserStateLen) | Nodes structs | UserStateLen bytes``, without a total length.

Invalid entries, in the member table or in Serf's state, are skipped and counted. Old Serf agents keep forwarding a bad
entry forever, so rejecting the whole message would break all exchanges.
"""

from collections.abc import Mapping
from enum import IntEnum

import msgspec

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import EVENTS_MAX, NODES_MAX, USER_STATE_BYTES_MAX, BadPacket, TooLarge
from dkv.gossip.wire.messages import MessageType
from dkv.gossip.wire.msgpack import Fields, Value, boolean, fields_of, integer, raw, text
from dkv.gossip.wire.particulars import (
    OUR_VERSIONS,
    U32_MAX,
    U64_MAX,
    Address,
    Versions,
    pack_host,
    pack_versions,
    read_address,
    read_meta,
    read_name,
    read_versions,
)
from dkv.gossip.wire.serf_messages import SerfType


class State(IntEnum):
    """A member's state in SWIM. The numbers are part of the wire format."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """One member's entry in the member table that peers exchange. The field ``node`` is called Name on the wire."""

    incarnation: int
    node: str
    address: Address
    state: State
    meta: bytes = b""
    versions: Versions | None = OUR_VERSIONS


class PushPull(msgspec.Struct, frozen=True, kw_only=True):
    """The sender's whole state, which two members exchange over TCP.

    ``join`` is set if either member is joining the cluster. ``user_state`` is an encoded ``SerfState``. ``left_out`` is
    not a wire field: the decoder sets it to the number of invalid entries that it skipped.
    """

    join: bool
    nodes: tuple[NodeState, ...]
    user_state: bytes = b""
    left_out: int = 0


class Header(msgspec.Struct, frozen=True):
    """The header of a state exchange (push/pull) message.

    It gives the number of member entries that follow, and the size of the Serf layer's state (the *user state*).
    """

    join: bool
    nodes: int
    user_state_bytes: int


def encode(exchange: PushPull) -> bytes:
    """Encode a push/pull, including its type byte. Raises ``TooLarge``."""
    if len(exchange.nodes) > NODES_MAX:
        raise TooLarge(f"the push/pull message has {len(exchange.nodes)} members, the limit is {NODES_MAX}")
    if len(exchange.user_state) > USER_STATE_BYTES_MAX:
        raise TooLarge(
            f"the push/pull user state has {len(exchange.user_state)} bytes, the limit is {USER_STATE_BYTES_MAX}"
        )
    header = {
        "Join": boolean(exchange.join),
        "Nodes": integer(len(exchange.nodes)),
        "UserStateLen": integer(len(exchange.user_state)),
    }
    kind = bytes((MessageType.PUSH_PULL,))
    return b"".join((kind, msgpack.fields(header), *map(_pack_node, exchange.nodes), exchange.user_state))


def read_header(fields: Fields) -> Header:
    """Read the header of a push/pull (state exchange) message.

    Raises ``BadPacket`` if the header declares more members or a larger user state than the limits allow. So an
    oversized message is rejected before its body is read.
    """
    return Header(
        join=fields["Join"].boolean(),
        nodes=fields["Nodes"].integer(NODES_MAX),
        user_state_bytes=fields["UserStateLen"].integer(USER_STATE_BYTES_MAX),
    )


def read_node(fields: Fields) -> NodeState | None:
    """Read a member's entry, or return None if it is invalid."""
    try:
        return NodeState(
            incarnation=fields["Incarnation"].integer(U32_MAX),
            node=read_name(fields["Name"]),
            address=read_address(fields["Addr"], fields["Port"]),
            state=State(fields["State"].integer(State.LEFT)),
            meta=read_meta(fields["Meta"]),
            versions=read_versions(fields["Vsn"]),
        )
    except BadPacket:
        return None


def _pack_node(node: NodeState) -> bytes:
    return msgpack.fields(
        {
            "Addr": pack_host(node.address),
            "Incarnation": integer(node.incarnation),
            "Meta": raw(node.meta),
            "Name": text(node.node),
            "Port": integer(node.address.port),
            "State": integer(node.state),
            "Vsn": pack_versions(node.versions),
        }
    )


class PastEvent(msgspec.Struct, frozen=True):
    """A recent user event, in the form that is sent in an exchange of states (a push/pull)."""

    name: str
    payload: bytes = b""


class PastEvents(msgspec.Struct, frozen=True):
    """The user events of one Lamport time."""

    ltime: int
    events: tuple[PastEvent, ...]


class SerfState(msgspec.Struct, frozen=True, kw_only=True):
    """The Serf layer's state, as it is sent in an exchange of whole states (a push/pull).

    It consists of three Lamport clocks, the members' statuses, and recent user events. ``status_ltimes`` maps each
    member to the Lamport time of its last join or leave announcement, or to 0 if there was none. It also covers the
    members in ``left_members``. ``left_out`` is not a wire field: the decoder sets it to the number of invalid entries
    that it skipped.
    """

    ltime: int
    event_ltime: int
    query_ltime: int
    status_ltimes: Mapping[str, int]
    left_members: tuple[str, ...] = ()
    events: tuple[PastEvents, ...] = ()
    left_out: int = 0


def encode_state(state: SerfState, *, ring_slots: int = 0) -> bytes:
    """Encode the Serf layer's state for an exchange of whole states (the *user state* of a push/pull).

    With ``ring_slots``, the user events are laid out as HashiCorp's Serf agents do it: in a ring buffer of that size,
    indexed by Lamport time. Otherwise they are a plain list, which those agents accept as well.
    """
    slots = [_pack_events(each) for each in state.events]
    if ring_slots:
        ring = [msgpack.NIL] * ring_slots
        for each, packed in zip(state.events, slots, strict=True):
            ring[each.ltime % ring_slots] = packed
        slots = ring
    values = {
        "LTime": integer(state.ltime),
        "StatusLTimes": msgpack.mapping((text(name), integer(ltime)) for name, ltime in state.status_ltimes.items()),
        "LeftMembers": msgpack.array([text(name) for name in state.left_members]),
        "EventLTime": integer(state.event_ltime),
        "Events": msgpack.array(slots),
        "QueryLTime": integer(state.query_ltime),
    }
    return bytes((SerfType.PUSH_PULL,)) + msgpack.fields(values)


def decode_state(user_state: bytes) -> SerfState:
    """Decode the Serf layer's state, as received in an exchange of states (a push/pull). Raises ``BadPacket``."""
    if user_state[:1] != bytes((SerfType.PUSH_PULL,)):
        raise BadPacket("the push/pull user state is not in Serf's format")
    fields = fields_of(user_state, 1)
    ltimes = fields["StatusLTimes"].mapping(NODES_MAX)
    left = fields["LeftMembers"].array(NODES_MAX)
    slots = [slot for slot in fields["Events"].array(EVENTS_MAX) if not slot.is_nil()]
    status_ltimes = dict(entry for pair in ltimes if (entry := _read_ltime(*pair)) is not None)
    left_members = tuple(name for value in left if (name := _read_left(value)) is not None)
    events = tuple(past for slot in slots if (past := _read_events(slot)) is not None)
    sent = len(ltimes) + len(left) + len(slots)
    kept = len(status_ltimes) + len(left_members) + len(events)
    return SerfState(
        ltime=fields["LTime"].integer(U64_MAX),
        event_ltime=fields["EventLTime"].integer(U64_MAX),
        query_ltime=fields["QueryLTime"].integer(U64_MAX),
        status_ltimes=status_ltimes,
        left_members=left_members,
        events=events,
        left_out=sent - kept,
    )


def _pack_events(events: PastEvents) -> bytes:
    packed = [msgpack.fields({"Name": text(each.name), "Payload": raw(each.payload)}) for each in events.events]
    return msgpack.fields({"LTime": integer(events.ltime), "Events": msgpack.array(packed)})


def _read_events(slot: Value) -> PastEvents | None:
    try:
        fields = slot.fields()
        packed = [value.fields() for value in fields["Events"].array(EVENTS_MAX)]
        events = tuple(PastEvent(each["Name"].text(), each["Payload"].raw()) for each in packed)
        return PastEvents(fields["LTime"].integer(U64_MAX), events)
    except BadPacket:
        return None


def _read_ltime(name: Value, ltime: Value) -> tuple[str, int] | None:
    try:
        return read_name(name), ltime.integer(U64_MAX)
    except BadPacket:
        return None


def _read_left(name: Value) -> str | None:
    try:
        return read_name(name)
    except BadPacket:
        return None
