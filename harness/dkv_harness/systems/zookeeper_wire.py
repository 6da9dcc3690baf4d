"""Encodes and decodes as much of ZooKeeper's client protocol as the testbed needs. It does no I/O.

The encoding, Jute, has big-endian integers, and a length before every string, buffer and packet.

Replies arrive in the order of the requests, so request ids need not be unique. All requests use the id ``XID``, which
lets them be built in advance. The exception is a *multi* (ZooKeeper's transaction). It has a different id, which tells
the parser to look for a failure in the reply's body.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

XID = 1
MULTI_XID = 2
_CREATE = 1
_GET_DATA = 4
_SET_DATA = 5
_GET_CHILDREN = 8
_SYNC = 9
_MULTI = 14
_CLOSE = -11
OK = 0
ROLLED_BACK = -2
NO_NODE = -101
BAD_VERSION = -103
NODE_EXISTS = -110
_ANY_VERSION = -1
_INT = struct.Struct(">i")
_REPLY = struct.Struct(">iqi")
_RESULT = struct.Struct(">i?i")
_ERROR = -1
"""The type code that marks a result of a multi (ZooKeeper's transaction) as an error."""
_WORLD_ANYTHING = struct.pack(">ii", 1, 31) + b"".join(_INT.pack(len(word)) + word for word in (b"world", b"anyone"))
"""An ACL with one rule, which allows every client everything."""
PACKET_BYTES_MAX = 1 << 20
"""The largest packet that a server accepts (jute.maxbuffer)."""
_STAT = struct.Struct(">8xq16xi")
"""The layout of the beginning of a znode's stat, from which the mzxid and the version are read."""


class Reply(NamedTuple):
    """A decoded reply. In the reply to a write, ``zxid`` is that of the write."""

    zxid: int
    error: int
    body: bytes


def connect(timeout_ms: int) -> bytes:
    """Build the first packet of a connection, which opens a new session."""
    return _framed(struct.pack(">iqiq", 0, 0, timeout_ms, 0) + _buffer(b"\0" * 16) + b"\0")


def create(key: str, value: str) -> bytes:
    """Build a request that creates a persistent znode. It fails with NODE_EXISTS if the znode exists."""
    return _request(_CREATE, _creation(key, value))


def set_data(key: str, value: str | None, version: int = _ANY_VERSION) -> bytes:
    """Build a request that sets a znode's data. It fails with NO_NODE, or BAD_VERSION if the version differs."""
    return _request(_SET_DATA, _setting(key, value, version))


def get_data(key: str) -> bytes:
    """Build a request that reads a znode from the server's own copy."""
    return _request(_GET_DATA, _buffer(_path(key)) + b"\0")


def get_children(key: str) -> bytes:
    """Build a request that lists a znode's children. The key "" is the root."""
    return _request(_GET_CHILDREN, _buffer(_path(key)) + b"\0")


def sync(key: str) -> bytes:
    """Build a request that makes the server catch up with the server that it believes is the leader."""
    return _request(_SYNC, _buffer(_path(key)))


def create_all(pairs: Sequence[tuple[str, str]]) -> bytes:
    """Build a multi that creates all these znodes in one transaction."""
    return _multi(_CREATE, [_creation(*pair) for pair in pairs])


def set_all(pairs: Sequence[tuple[str, str]]) -> bytes:
    """Build a multi that sets all these znodes in one transaction."""
    return _multi(_SET_DATA, [_setting(*pair) for pair in pairs])


def close() -> bytes:
    """Build a request that ends the session. Without it, the servers would keep the session until it expires."""
    return _request(_CLOSE, b"")


def reply_of(packet: bytes) -> Reply:
    """Decode any packet from the server except a session's first."""
    _, zxid, error = _REPLY.unpack_from(packet)
    return Reply(zxid, error, packet[_REPLY.size :])


def data_of(body: bytes) -> tuple[str | None, int, int]:
    """The value, mzxid and version in a reply to ``get_data``."""
    value, place = _text_at(body, 0)
    mzxid, version = _STAT.unpack_from(body, place)
    return value, mzxid, version


def children_of(body: bytes) -> Iterator[str]:
    """The names in a reply to ``get_children``."""
    place = _INT.size
    for _ in range(_INT.unpack_from(body)[0]):
        name, place = _text_at(body, place)
        yield name or ""


def _text_at(body: bytes, place: int) -> tuple[str | None, int]:
    (length,) = _INT.unpack_from(body, place)
    start = place + _INT.size
    return (None, start) if length < 0 else (body[start : start + length].decode(), start + length)


def packets(body: bytes) -> int:
    """Count the packets in a series of encoded requests, which is the number of replies to expect."""
    count = place = 0
    while place < len(body):
        place += 4 + _INT.unpack_from(body, place)[0]
        count += 1
    return count


class Replies:
    """An incremental parser of ZooKeeper's replies, which yields (error code, zxid) for each complete reply.

    The first reply of a session has neither field, and yields (OK, 0). A failed multi (transaction) always yields
    ROLLED_BACK instead of its real error code, because it had no effect.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._connected = False

    def feed(self, data: bytes) -> Iterator[tuple[int, int]]:
        """Take received bytes, and yield the replies that they complete. Raises ValueError if they are malformed."""
        buffer = self._rest + data if self._rest else data
        place = 0
        while len(buffer) - place >= 4:
            (length,) = _INT.unpack_from(buffer, place)
            if not 0 < length <= 2 * PACKET_BYTES_MAX:
                raise ValueError(
                    f"invalid packet size of {length} bytes: this is not a ZooKeeper server, or the stream is corrupt"
                )
            if len(buffer) - place < 4 + length:
                break
            yield self._reply(buffer, place + 4)
            place += 4 + length
        self._rest = buffer[place:]

    def _reply(self, buffer: bytes, place: int) -> tuple[int, int]:
        if not self._connected:
            self._connected = True
            return OK, 0
        number, transaction, error = _REPLY.unpack_from(buffer, place)
        if number == MULTI_XID and (error != OK or _is_failed(buffer, place + _REPLY.size)):
            error = ROLLED_BACK
        return error, transaction


def _is_failed(buffer: bytes, place: int) -> bool:
    """Whether the reply to a multi (ZooKeeper's transaction) reports a failure.

    Checking the first result is enough. If any operation fails, all results have the type ``_ERROR``, including those
    of earlier operations whose error code is OK.
    """
    kind, is_last, _ = _RESULT.unpack_from(buffer, place)
    return kind == _ERROR and not is_last


def _path(key: str) -> bytes:
    return f"/{key.replace('/', '.')}".encode()


def _setting(key: str, value: str | None, version: int = _ANY_VERSION) -> bytes:
    return _buffer(_path(key)) + (_INT.pack(-1) if value is None else _buffer(value.encode())) + _INT.pack(version)


def _creation(key: str, value: str) -> bytes:
    return _buffer(_path(key)) + _buffer(value.encode()) + _WORLD_ANYTHING + _INT.pack(0)


def _buffer(data: bytes) -> bytes:
    return _INT.pack(len(data)) + data


def _multi(kind: int, bodies: Sequence[bytes]) -> bytes:
    parts = [_RESULT.pack(kind, False, -1) + body for body in bodies]
    return _request(_MULTI, b"".join(parts) + _RESULT.pack(-1, True, -1), MULTI_XID)


def _request(kind: int, body: bytes, number: int = XID) -> bytes:
    return _framed(struct.pack(">ii", number, kind) + body)


def _framed(packet: bytes) -> bytes:
    return _INT.pack(len(packet)) + packet


def mode(reply: str) -> tuple[bool, int] | None:
    """Parse the answer to ``srvr`` into (is leader, epoch). Returns None while the server neither leads nor follows."""
    fields = dict(line.split(": ", 1) for line in reply.splitlines() if ": " in line)
    if fields.get("Mode") not in ("leader", "follower"):
        return None
    return fields["Mode"] == "leader", int(fields["Zxid"], 16) >> 32
