"""The payloads and answers of Serf's internal queries (``_serf_*``), and their encoding."""

from collections.abc import Mapping
from enum import IntEnum, StrEnum

import msgspec

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import KEYS_LISTED_MAX, TAGS_MAX, BadPacket
from dkv.gossip.wire.msgpack import Fields, Value, boolean, integer, text, value_at
from dkv.gossip.wire.particulars import (
    OUR_VERSIONS,
    U8_MAX,
    Address,
    Versions,
    pack_host,
    read_address,
    read_name,
)
from dkv.gossip.wire.serf_messages import SerfType

VERSION_FIELDS = ("ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur")
"""The wire names of a member's protocol versions, in the order of the fields of ``Versions``."""


class InternalQuery(StrEnum):
    """The names of Serf's internal queries.

    Members acknowledge a ``PING`` query, but send no answer. The payload of ``CONFLICT`` is a member's name, and the
    payload of the other queries is a ``KeyRequest``.
    """

    PING = "_serf_ping"
    CONFLICT = "_serf_conflict"
    INSTALL_KEY = "_serf_install-key"
    USE_KEY = "_serf_use-key"
    REMOVE_KEY = "_serf_remove-key"
    LIST_KEYS = "_serf_list-keys"


class Status(IntEnum):
    """A member's status in Serf. The numbers are part of the wire format."""

    NONE = 0
    ALIVE = 1
    LEAVING = 2
    LEFT = 3
    FAILED = 4


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member as Serf describes it, in its member list and in the answer to a name conflict query."""

    node: str
    address: Address
    tags: Mapping[str, str]
    status: Status = Status.ALIVE
    versions: Versions = OUR_VERSIONS


class KeyRequest(msgspec.Struct, frozen=True):
    """The payload of a query about encryption keys: the raw key to install, use or remove. It is empty for
    list-keys.
    """

    key: bytes = b""


class KeyResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A member's answer to a key query. For list-keys it has the keys and the primary key, in base64."""

    result: bool
    message: str = ""
    keys: tuple[str, ...] = ()
    primary_key: str = ""


def encode_member(member: Member | None) -> bytes:
    """Encode the answer to a name conflict query. ``member`` is None if no member of that name is known."""
    body = msgpack.NIL if member is None else msgpack.fields(_write_member(member))
    return bytes((SerfType.CONFLICT_RESPONSE,)) + body


def decode_member(payload: bytes) -> Member | None:
    """Decode the answer to a name conflict query. Raises ``BadPacket``."""
    value = _body(payload, SerfType.CONFLICT_RESPONSE)
    return None if value.is_nil() else _read_member(value.fields())


def encode_key_request(request: KeyRequest) -> bytes:
    """Encode the payload of a key query."""
    return bytes((SerfType.KEY_REQUEST,)) + msgpack.fields({"Key": msgpack.raw(request.key)})


def decode_key_request(payload: bytes) -> KeyRequest:
    """Decode the payload of a key query. Raises ``BadPacket``. The key itself is validated by the keyring."""
    return KeyRequest(_body(payload, SerfType.KEY_REQUEST).fields()["Key"].raw())


def encode_key_response(response: KeyResponse) -> bytes:
    """Encode the answer to a key query."""
    values = {
        "Result": boolean(response.result),
        "Message": text(response.message),
        "Keys": msgpack.array([text(key) for key in response.keys]) if response.keys else msgpack.NIL,
        "PrimaryKey": text(response.primary_key),
    }
    return bytes((SerfType.KEY_RESPONSE,)) + msgpack.fields(values)


def decode_key_response(payload: bytes) -> KeyResponse:
    """Decode the answer to a key query. Raises ``BadPacket``."""
    fields = _body(payload, SerfType.KEY_RESPONSE).fields()
    return KeyResponse(
        result=fields["Result"].boolean(),
        message=fields["Message"].shown_text(),
        keys=tuple(key.shown_text() for key in fields["Keys"].array(KEYS_LISTED_MAX)),
        primary_key=fields["PrimaryKey"].shown_text(),
    )


def _body(payload: bytes, kind: SerfType) -> Value:
    if payload[:1] != bytes((kind,)):
        raise BadPacket(f"the payload is not a valid {kind.name.lower()}")
    return value_at(payload, 1, "the payload")


def _read_member(fields: Fields) -> Member:
    versions = (fields[name].integer(U8_MAX) for name in VERSION_FIELDS)
    return Member(
        node=read_name(fields["Name"]),
        address=read_address(fields["Addr"], fields["Port"]),
        tags={name.shown_text(): value.shown_text() for name, value in fields["Tags"].mapping(TAGS_MAX)},
        status=Status(fields["Status"].integer(Status.FAILED)),
        versions=Versions(*versions),
    )


def _write_member(member: Member) -> dict[str, bytes]:
    return {
        "Name": text(member.node),
        "Addr": pack_host(member.address),
        "Port": integer(member.address.port),
        "Tags": msgpack.mapping((text(name), text(value)) for name, value in member.tags.items()),
        "Status": integer(member.status),
        **dict(zip(VERSION_FIELDS, map(integer, member.versions), strict=True)),
    }
