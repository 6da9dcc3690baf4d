"""The requests that the ``serf`` command sends to an agent's RPC port, and their parser.

The stream is a series of msgpack structs without framing. A request is a header (Command, Seq), followed by a body if
the command has one. Unlike the gossip protocol, RPC uses different msgpack types for text and for bytes. Where bytes
are expected, the parser accepts both types.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from dkv.gossip.wire.limits import FILTERS_MAX, NAME_BYTES_MAX, STRUCT_BYTES_MAX, TAGS_MAX, BadPacket
from dkv.gossip.wire.msgpack import Fields, Value, fields_of, skim
from dkv.gossip.wire.particulars import I64_MAX, U8_MAX, U64_MAX


class Handshake(msgspec.Struct, frozen=True):
    """The first command of every connection; the only version is 1."""

    version: int


class Auth(msgspec.Struct, frozen=True):
    """The RPC command that presents the authentication token. It follows the handshake, if a token is required."""

    token: str


class Event(msgspec.Struct, frozen=True):
    """Send a user event."""

    name: str
    payload: bytes
    coalesce: bool


class ForceLeave(msgspec.Struct, frozen=True):
    """Mark a failed member as left. With ``prune``, also drop it from the member list."""

    node: str
    prune: bool


class Join(msgspec.Struct, frozen=True):
    """The RPC command to join the cluster through the members in ``existing``, each given as ``host:port``.

    With ``replay``, user events that were sent before the join are delivered too.
    """

    existing: tuple[str, ...]
    replay: bool


class Members(msgspec.Struct, frozen=True):
    """List the members whose tags, status and name match regular expressions. Empty filters match all."""

    tags: Mapping[str, str]
    status: str = ""
    name: str = ""


class Tags(msgspec.Struct, frozen=True):
    """The RPC command that changes the tags of the member that receives it."""

    tags: Mapping[str, str]
    delete: tuple[str, ...]


class Stream(msgspec.Struct, frozen=True):
    """Subscribe to events. ``kinds`` is ``*`` or a comma-separated list of event kinds."""

    kinds: str


class Monitor(msgspec.Struct, frozen=True):
    """Subscribe to the log lines of ``level`` and above."""

    level: str


class Stop(msgspec.Struct, frozen=True):
    """End the event stream or log monitor that was opened by the request with the number ``sequence``."""

    sequence: int


class Ask(msgspec.Struct, frozen=True, kw_only=True):
    """Send a query to the members. A ``timeout_ns`` of 0 means the default."""

    name: str
    payload: bytes
    nodes: tuple[str, ...]
    tags: Mapping[str, str]
    wants_acks: bool
    relay_factor: int
    timeout_ns: int


class Respond(msgspec.Struct, frozen=True):
    """The RPC command with which a client answers a Serf query.

    ``id`` is the id that the client received together with the query, on its event stream.
    """

    id: int
    payload: bytes


class GetCoordinate(msgspec.Struct, frozen=True):
    """Ask for a member's network coordinate."""

    node: str


class Leave(msgspec.Struct, frozen=True):
    """Leave the cluster, then shut down."""


class Stats(msgspec.Struct, frozen=True):
    """Ask for the statistics that `serf info` shows."""


class ListKeys(msgspec.Struct, frozen=True):
    """List the encryption keys of all members."""


class ChangeKeys(msgspec.Struct, frozen=True):
    """Install, activate (``use``) or remove an encryption key on all members.

    ``verb`` selects the action. The key is given in base64.
    """

    verb: str
    key: str


class Unsupported(msgspec.Struct, frozen=True):
    """An RPC command that this server does not know.

    The server cannot tell where the next request begins, so it sends an error and closes the connection.
    """

    command: str


Command = (
    Handshake
    | Auth
    | Event
    | ForceLeave
    | Join
    | Members
    | Tags
    | Stream
    | Monitor
    | Stop
    | Ask
    | Respond
    | GetCoordinate
    | Leave
    | Stats
    | ListKeys
    | ChangeKeys
    | Unsupported
)


class Request(msgspec.Struct, frozen=True):
    """A command with the client's ``sequence`` number, which the response repeats."""

    sequence: int
    command: Command


class RequestReader:
    """Parses the requests of one connection incrementally."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._offset = 0
        self._pending = 1
        self._header: tuple[int, str] | None = None

    def feed(self, data: bytes) -> list[Request]:
        """Add received bytes, and return the requests that are now complete.

        Raises ``BadPacket`` for invalid input. The caller must then close the connection.
        """
        self._data += data
        requests = []
        while True:
            self._offset, self._pending = skim(self._data, self._offset, self._pending)
            if self._pending:
                break
            fields = fields_of(bytes(self._data[: self._offset]))
            del self._data[: self._offset]
            self._offset = 0
            self._pending = 1
            if (request := self._take(fields)) is not None:
                requests.append(request)
        if len(self._data) > STRUCT_BYTES_MAX:
            raise BadPacket(f"the request exceeds {STRUCT_BYTES_MAX} bytes")
        return requests

    def _take(self, fields: Fields) -> Request | None:
        """Handle one msgpack struct: a request's header, or the body that follows it. Return the request once
        complete.
        """
        if self._header is None:
            sequence = fields["Seq"].integer(U64_MAX)
            command = fields["Command"].text(NAME_BYTES_MAX)
            if command in _WITHOUT_BODY:
                return Request(sequence, _WITHOUT_BODY[command])
            if command not in _BODIES:
                return Request(sequence, Unsupported(command))
            self._header = sequence, command
            return None
        (sequence, command), self._header = self._header, None
        return Request(sequence, _BODIES[command](fields))


def _read_ask(fields: Fields) -> Ask:
    return Ask(
        name=fields["Name"].text(),
        payload=fields["Payload"].raw(),
        nodes=_read_texts(fields["FilterNodes"]),
        tags=_read_tags(fields["FilterTags"]),
        wants_acks=fields["RequestAck"].boolean(),
        relay_factor=fields["RelayFactor"].integer(U8_MAX),
        timeout_ns=fields["Timeout"].integer(I64_MAX),
    )


def _read_tags(value: Value) -> dict[str, str]:
    return {name.text(): tag.text() for name, tag in value.mapping(TAGS_MAX)}


def _read_texts(value: Value) -> tuple[str, ...]:
    return tuple(each.text(NAME_BYTES_MAX) for each in value.array(FILTERS_MAX))


def _change_keys(verb: str) -> Callable[[Fields], ChangeKeys]:
    return lambda fields: ChangeKeys(verb, fields["Key"].raw().decode(errors="replace"))


_WITHOUT_BODY: Final[Mapping[str, Command]] = {
    "members": Members({}),
    "leave": Leave(),
    "stats": Stats(),
    "list-keys": ListKeys(),
}

_BODIES: Final[Mapping[str, Callable[[Fields], Command]]] = {
    "handshake": lambda fields: Handshake(fields["Version"].integer(I64_MAX)),
    "auth": lambda fields: Auth(fields["AuthKey"].text()),
    "event": lambda fields: Event(fields["Name"].text(), fields["Payload"].raw(), fields["Coalesce"].boolean()),
    "force-leave": lambda fields: ForceLeave(fields["Node"].text(), fields["Prune"].boolean()),
    "join": lambda fields: Join(_read_texts(fields["Existing"]), fields["Replay"].boolean()),
    "members-filtered": lambda fields: Members(
        _read_tags(fields["Tags"]), fields["Status"].text(), fields["Name"].text()
    ),
    "tags": lambda fields: Tags(_read_tags(fields["Tags"]), _read_texts(fields["DeleteTags"])),
    "stream": lambda fields: Stream(fields["Type"].text()),
    "monitor": lambda fields: Monitor(fields["LogLevel"].text()),
    "stop": lambda fields: Stop(fields["Stop"].integer(U64_MAX)),
    "query": _read_ask,
    "respond": lambda fields: Respond(fields["ID"].integer(U64_MAX), fields["Payload"].raw()),
    "get-coordinate": lambda fields: GetCoordinate(fields["Node"].text()),
    "install-key": _change_keys("install"),
    "use-key": _change_keys("use"),
    "remove-key": _change_keys("remove"),
}
