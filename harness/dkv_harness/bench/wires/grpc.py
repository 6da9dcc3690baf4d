"""Unary gRPC calls over HTTP/2 (RFC 9113), and the requests of etcd's service ``KV``. Pure.

Each call is one stream: the client sends headers and one message, and the server replies with headers, one message and
trailers. A failed call has no message, so the outcome is known without decoding any header. Request headers are
compressed as in every client: a field is added to HPACK's dynamic table once (RFC 7541 §6.2.1), and then takes one
byte.
"""

import struct
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from dkv_harness.bench.wires.wire import FAILED, Wire
from dkv_harness.generators.dialects import LINEARIZABLE, Pairs, Request

# Protocol buffers, by the field numbers of etcd's ``rpc.proto``.


def varint(number: int) -> bytes:
    """Encode a protobuf varint: seven bits per byte, the lowest first."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _field(number: int, value: int | str | bytes) -> bytes:
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


class EtcdGrpcDialect:
    """The requests of ``dialects.EtcdDialect`` for gRPC. The path is the gRPC method, and the body its message."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request("/etcdserverpb.KV/Put", _field(1, key) + _field(2, value))

    def get(self, key: str, level: str) -> Request:
        serializable = b"" if level == LINEARIZABLE else _field(7, 1)
        return Request("/etcdserverpb.KV/Range", _field(1, key) + serializable)

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        return Request("/etcdserverpb.KV/Txn", self._puts(pairs), len(pairs))

    def scan(self, after: str, limit: int) -> Request:
        return Request("/etcdserverpb.KV/Range", _field(1, f"{after}\0") + _field(2, "\0") + _field(3, limit))

    def txn(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        version_above_zero = _field(1, 1) + _field(3, pairs[0][0]) + _field(4, 0)
        return Request("/etcdserverpb.KV/Txn", _field(1, version_above_zero) + self._puts(pairs))

    def _puts(self, pairs: Pairs) -> bytes:
        return b"".join(_field(2, _field(2, self.set(*pair).body)) for pair in pairs)


# HTTP/2.


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA = 0
HEADERS = 1
RESET = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
END_STREAM = ACK = 1
END_HEADERS = 4
HEAD = struct.Struct(">IBI")
"""A frame's header: ``length << 8 | type``, the flags, and the stream id."""
INITIAL_WINDOW_SIZE = 4
"""The identifier of the HTTP/2 setting SETTINGS_INITIAL_WINDOW_SIZE."""
WINDOW_BYTES = 65_535
"""HTTP/2's default flow-control window, which applies unless the server raises it."""
FRAME_BYTES_MAX = 16_384
"""HTTP/2's default maximum frame size, which the server may raise too."""
OUR_WINDOW_BYTES = 1 << 30
"""Our flow-control window, so large that no reply ever waits for it."""
POST_OVER_HTTP = b"\x83\x86"
"""The headers ``:method: POST`` and ``:scheme: http``, as indices into HPACK's static table.

etcd accepts this scheme over TLS too.
"""
FIRST_DYNAMIC_INDEX = 62


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


@dataclass(slots=True)
class _Unsent:
    """The rest of a message that flow control is holding back, and the remaining window of its stream."""

    stream: int
    rest: bytes
    window_bytes: int


class GrpcWire(Wire[tuple[str, bytes]]):
    """A gRPC connection. A prepared request is its path and its length-prefixed message. Replies come in any order."""

    alpn_protocols = ("h2",)

    def __init__(self, address: str, number: int) -> None:
        super().__init__(address, number)
        window = struct.pack(">HI", INITIAL_WINDOW_SIZE, OUR_WINDOW_BYTES)
        self._pending = PREFACE + frame(SETTINGS, 0, 0, window) + _more_window(OUR_WINDOW_BYTES)
        self._address = address
        self._stream = -1
        self._rest = b""
        self._table: list[tuple[str, str]] = []
        """HPACK's dynamic table, the newest field first. A few paths never fill it, so nothing is evicted."""
        self._headers: dict[str, bytes] = {}
        self._calls: dict[int, int] = {}
        """Maps the stream id of each call in flight to when it was sent, in ns."""
        self._with_message: set[int] = set()
        self._unsent: deque[_Unsent] = deque()
        self._window_bytes = self._stream_window_bytes = WINDOW_BYTES
        self._received_bytes = 0

    @staticmethod
    def prepare(request: Request, address: str) -> tuple[str, bytes]:
        return request.path, struct.pack(">BI", 0, len(request.body)) + request.body

    def send(self, requests: Sequence[tuple[str, bytes]], now_ns: int) -> bytes:
        parts = [self._pending]
        self._pending = b""
        pack = HEAD.pack
        small_bytes = min(FRAME_BYTES_MAX, self._stream_window_bytes)
        for path, message in requests:
            stream = self._stream = self._stream + 2
            self._calls[stream] = now_ns
            headers = self._headers.get(path) or self._first_headers(path)
            size_bytes = len(message)
            parts += pack(len(headers) << 8 | HEADERS, END_HEADERS, stream), headers
            if size_bytes <= small_bytes and size_bytes <= self._window_bytes and not self._unsent:
                self._window_bytes -= size_bytes
                parts += pack(size_bytes << 8 | DATA, END_STREAM, stream), message
            else:
                self._unsent.append(_Unsent(stream, message, self._stream_window_bytes))
        if self._unsent:
            parts += self._released()
        return b"".join(parts)

    def _first_headers(self, path: str) -> bytes:
        fields = [(":path", path), (":authority", self._address), ("content-type", "application/grpc")]
        block = POST_OVER_HTTP
        known = len(self._table)
        for field in [*fields, ("te", "trailers")]:
            if field in self._table:
                block += bytes([0x80 | FIRST_DYNAMIC_INDEX + self._table.index(field)])
            else:
                assert all(len(text) < 0x7F for text in field), f"the length of {field} needs more than a byte"
                block += b"\x40" + b"".join(bytes([len(text)]) + text.encode() for text in field)
                self._table.insert(0, field)
        if len(self._table) == known:
            self._headers[path] = block
        else:
            self._headers.clear()  # A new field shifts every index, so the cached header blocks are stale.
        return block

    def _released(self) -> list[bytes]:
        """Return the DATA frames of held-back messages that the flow-control windows now allow."""
        frames = []
        for unsent in self._unsent:
            while size_bytes := max(0, min(len(unsent.rest), unsent.window_bytes, self._window_bytes, FRAME_BYTES_MAX)):
                part = unsent.rest[:size_bytes]
                unsent.rest = unsent.rest[size_bytes:]
                frames.append(frame(DATA, 0 if unsent.rest else END_STREAM, unsent.stream, part))
                unsent.window_bytes -= size_bytes
                self._window_bytes -= size_bytes
        self._unsent = deque(unsent for unsent in self._unsent if unsent.rest and unsent.stream in self._calls)
        return frames

    def feed(self, data: bytes) -> list[int]:
        buffer = self._rest + data
        place = 0
        answered = list[int]()
        while len(buffer) - place >= HEAD.size:
            length_and_kind, flags, stream = HEAD.unpack_from(buffer, place)
            size_bytes = length_and_kind >> 8
            kind = length_and_kind & 0xFF
            if (end := place + HEAD.size + size_bytes) > len(buffer):
                break
            if kind == DATA:
                self._with_message.add(stream)
                self._received_bytes += size_bytes
            elif kind == HEADERS:
                if flags & END_STREAM:
                    answered += self._ended(stream, is_reset=False)
            elif kind == RESET:
                answered += self._ended(stream, is_reset=True)
            else:
                self._control(kind, flags, stream, buffer[place + HEAD.size : end])
            place = end
        self._rest = buffer[place:]
        if self._received_bytes > OUR_WINDOW_BYTES // 2:
            self._pending += _more_window(self._received_bytes)
            self._received_bytes = 0
        return answered

    def _ended(self, stream: int, *, is_reset: bool) -> tuple[int, ...]:
        """End an HTTP/2 stream. Return a tuple with its request's send time, or with FAILED if the request failed.

        The tuple is empty if the stream has already ended, as when a reset follows the trailers. ``feed`` concatenates
        these tuples into its result.
        """
        if (sent_ns := self._calls.pop(stream, None)) is None:
            return ()
        is_good = stream in self._with_message and not is_reset
        self._with_message.discard(stream)
        self.replies += is_good
        return (sent_ns if is_good else FAILED,)

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE and stream == 0:
            self._window_bytes += int.from_bytes(payload)
        elif kind == WINDOW_UPDATE:
            for unsent in self._unsent:
                unsent.window_bytes += int.from_bytes(payload) if unsent.stream == stream else 0
        elif kind == PING and not flags & ACK:
            self._pending += frame(PING, ACK, 0, payload)
        elif kind == SETTINGS and not flags & ACK:
            window_bytes = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW_SIZE, self._stream_window_bytes)
            for unsent in self._unsent:
                unsent.window_bytes += window_bytes - self._stream_window_bytes
            self._stream_window_bytes = window_bytes
            self._pending += frame(SETTINGS, ACK, 0)
        elif kind == GOAWAY:
            raise ValueError(f"the server closed the connection with error {int.from_bytes(payload[4:8])}")


def _more_window(size_bytes: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, 0, size_bytes.to_bytes(4))
