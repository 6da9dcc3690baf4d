"""Encodes the responses of an agent's RPC port: a header (Error, Seq), and a body if the command has one.

A subscription or a query sends more than one message. The response is followed by *records*, one for each event, log
line or answer. Each record has a header of its own, with the sequence number of the original request.

Text and bytes are encoded as two different types, as in the current msgpack specification.
"""

from collections.abc import Mapping, Sequence
from ipaddress import ip_address

import msgspec

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.internal_queries import VERSION_FIELDS, Member
from dkv.gossip.wire.msgpack import NIL, array, boolean, integer, new_binary, new_text


class KeyReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a command about encryption keys.

    ``messages`` maps node names to their messages. For list-keys, ``keys`` maps each key to how many nodes have it.
    """

    nodes: int
    responses: int
    errors: int = 0
    messages: Mapping[str, str]
    keys: Mapping[str, int] | None = None


def header(sequence: int, error: str = "") -> bytes:
    """Encode the header that begins every response and record."""
    return msgpack.fields({"Error": new_text(error), "Seq": integer(sequence)})


def joined_body(count: int) -> bytes:
    """Encode the body of a join's response: the number of members joined. It is sent even with an error."""
    return msgpack.fields({"Num": integer(count)})


def members_body(members: Sequence[Member]) -> bytes:
    """Encode the response to a ``Members`` request."""
    return msgpack.fields({"Members": array([_pack_member(member) for member in members])})


def stats_body(stats: Mapping[str, Mapping[str, str]]) -> bytes:
    """Encode statistics by section. Serf has ``agent``, ``runtime``, ``serf``, ``tags`` and ``event_handlers``."""
    return msgpack.mapping((new_text(section), _pack_texts(values)) for section, values in stats.items())


def keys_body(report: KeyReport) -> bytes:
    """Encode the body of the response to a command that lists, installs, activates or removes encryption keys.

    The body is sent even if the response reports an error.
    """
    holders = report.keys.items() if report.keys is not None else ()
    keys = msgpack.mapping((new_text(key), integer(count)) for key, count in holders)
    return msgpack.fields(
        {
            "Messages": _pack_texts(report.messages),
            "Keys": NIL if report.keys is None else keys,
            "NumNodes": integer(report.nodes),
            "NumErr": integer(report.errors),
            "NumResp": integer(report.responses),
        }
    )


def no_coordinate_body() -> bytes:
    """Encode a response body that says that no network coordinate is available.

    A body is needed because the client waits for one even after an error.
    """
    return msgpack.fields({"Coord": NIL, "Ok": boolean(False)})


def member_record(event: str, members: Sequence[Member]) -> bytes:
    """Encode a member event for an RPC client's event stream. ``event`` is a value of ``MemberChange``."""
    return msgpack.fields({"Event": new_text(event), "Members": array([_pack_member(member) for member in members])})


def user_record(ltime: int, name: str, payload: bytes, *, coalesce: bool) -> bytes:
    """Encode a user event for an RPC client's event stream."""
    return msgpack.fields(
        {
            "Event": new_text("user"),
            "LTime": integer(ltime),
            "Name": new_text(name),
            "Payload": new_binary(payload),
            "Coalesce": boolean(coalesce),
        }
    )


def query_record(id: int, ltime: int, name: str, payload: bytes) -> bytes:
    """Encode a received query for a client's event stream.

    To answer the query, the client sends ``Respond`` with this ``id`` on the same connection.
    """
    return msgpack.fields(
        {
            "Event": new_text("query"),
            "ID": integer(id),
            "LTime": integer(ltime),
            "Name": new_text(name),
            "Payload": new_binary(payload),
        }
    )


def answer_record(kind: str, from_node: str = "", payload: bytes | None = None) -> bytes:
    """Encode one result of a query that the client started.

    ``kind`` is "ack", "response", or "done". The "done" record is sent when the query's timeout has passed.
    """
    packed = NIL if payload is None else new_binary(payload)
    return msgpack.fields({"Type": new_text(kind), "From": new_text(from_node), "Payload": packed})


def log_record(line: str) -> bytes:
    """Encode a log line for a client that monitors the log (``serf monitor``)."""
    return msgpack.fields({"Log": new_text(line)})


def _pack_member(member: Member) -> bytes:
    return msgpack.fields(
        {
            "Name": new_text(member.node),
            "Addr": new_binary(ip_address(member.address.host).packed),
            "Port": integer(member.address.port),
            "Tags": _pack_texts(member.tags),
            "Status": new_text(member.status.name.lower()),
            **dict(zip(VERSION_FIELDS, map(integer, member.versions), strict=True)),
        }
    )


def _pack_texts(texts: Mapping[str, str]) -> bytes:
    return msgpack.mapping((new_text(name), new_text(value)) for name, value in texts.items())
