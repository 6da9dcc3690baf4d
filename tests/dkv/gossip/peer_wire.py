"""The other end of the wire: it compresses as Serf's agents do, which dkv only reads, and decodes whole streams."""

from collections.abc import Sequence
from typing import Any

from dkv.gossip.wire import msgpack
from dkv.gossip.wire.limits import BadPacket
from dkv.gossip.wire.messages import MessageType
from dkv.gossip.wire.packets import PLAIN, Envelope, encode_packet
from dkv.gossip.wire.streams import StreamMessage, StreamReader, encode_stream, wrap_stream

_CLEAR, _END, _WIDTH_MIN, _CODE_MAX = 256, 257, 9, 4095


def peer_packet(parts: Sequence[bytes], envelope: Envelope = PLAIN, *, compressed: bool, **how: Any) -> bytes:
    """Like ``encode_packet``. With ``compressed``, the data is compressed if that makes it smaller."""
    if compressed:
        plain = encode_packet(parts)
        parts = [min(plain, compress(plain), key=len)]
    return encode_packet(parts, envelope, **how)


def peer_stream(
    message: StreamMessage, envelope: Envelope = PLAIN, *, dialling: bool, compressed: bool, nonce: bytes = b""
) -> bytes:
    """Like ``encode_stream``, but perhaps compressed."""
    if not compressed:
        return encode_stream(message, envelope, dialling=dialling, nonce=nonce)
    return wrap_stream(compress(encode_stream(message, dialling=False)), envelope, dialling=dialling, nonce=nonce)


def decode_stream(data: bytes, envelope: Envelope = PLAIN, *, dialling: bool) -> StreamMessage:
    """Decode one message, ignoring trailing bytes. Raises ``BadPacket`` if it is invalid or incomplete."""
    message = StreamReader(envelope, dialling=dialling).feed(data)
    if message is None:
        raise BadPacket("truncated message")
    return message


def compress(data: bytes) -> bytes:
    """Wrap a message or compound into a compressed message. Below 100 bytes this seldom saves anything."""
    values = {"Algo": msgpack.integer(0), "Buf": msgpack.raw(lzw_compress(data))}
    return bytes((MessageType.COMPRESS,)) + msgpack.fields(values)


def lzw_compress(data: bytes) -> bytes:
    """Compress ``data`` to exactly the bytes that Go's encoder gives."""
    writer = _Writer()
    writer.write(_CLEAR)
    if data:
        pending = data[0]
        table: dict[int, int] = {}
        for byte in data[1:]:
            key = pending << 8 | byte
            code = table.get(key)
            if code is not None:
                pending = code
                continue
            writer.write(pending)
            pending = byte
            if writer.advance():
                table[key] = writer.newest
            else:
                table.clear()
        writer.write(pending)
        writer.advance()
    writer.write(_END)
    return writer.flush()


class _Writer:
    """Packs LZW codes into bytes. The width of a code follows from ``newest``, the number of the last table entry."""

    __slots__ = ("_bit_count", "_bits", "_output", "_width", "newest")

    def __init__(self) -> None:
        self._output = bytearray()
        self._bits = self._bit_count = 0
        self._width, self.newest = _WIDTH_MIN, _END

    def write(self, code: int) -> None:
        self._bits |= code << self._bit_count
        self._bit_count += self._width
        while self._bit_count >= 8:
            self._output.append(self._bits & 0xFF)
            self._bits >>= 8
            self._bit_count -= 8

    def advance(self) -> bool:
        """Count a new table entry. If the table is full, write the clear code instead and return False."""
        self.newest += 1
        if self.newest >> self._width:
            self._width += 1
        if self.newest < _CODE_MAX:
            return True
        self.write(_CLEAR)
        self._width, self.newest = _WIDTH_MIN, _END
        return False

    def flush(self) -> bytes:
        if self._bit_count:
            self._output.append(self._bits)
        return bytes(self._output)
