"""The framing of memberlist's TCP connections, each of which carries one request and at most one answer.

    plain       type u8 | body                                  has no overall length
    compressed  09 | struct(Algo, Buf)                          Buf holds the plain form
    encrypted   0a | length u32 | sealed                        holds one of the two forms above

A request begins with the cluster's label, if it has one; an answer never does. Senders do not close the connection
after a message, so the reader must find its end by parsing. It scans each byte once as it arrives, and decodes a struct
when the struct is complete.
"""

import struct
from collections.abc import Generator
from typing import Final

from dkv.gossip.wire import messages, msgpack, push_pull
from dkv.gossip.wire.encryption import SEALED_OVERHEAD_BYTES
from dkv.gossip.wire.limits import (
    COMPRESSED_BYTES_MAX,
    STREAM_BYTES_MAX,
    STRUCT_BYTES_MAX,
    BadPacket,
    NotOurKey,
    TooLarge,
    TooMuch,
    WrongLabel,
)
from dkv.gossip.wire.messages import Ack, ErrorReply, MessageType, Ping, User
from dkv.gossip.wire.msgpack import Fields, fields_of, skim
from dkv.gossip.wire.packets import PLAIN, Envelope, decompress, label_header
from dkv.gossip.wire.push_pull import NodeState, PushPull

StreamMessage = Ping | Ack | PushPull | User | ErrorReply
"""The messages that can be sent over a gossip TCP connection.

``ErrorReply`` is only sent as an answer. ``User`` is a valid request, although HashiCorp's Serf agents never send it
over TCP.
"""

NOT_ENCRYPTED: Final = "Encryption is configured but remote state is not encrypted"
NOT_DECRYPTABLE: Final = "Remote state is encrypted and encryption is not configured"
"""The error message with which a member that has no keyring answers an encrypted TCP message.

``NOT_ENCRYPTED`` is the message for the opposite case. Both copy Serf's wording, and are sent in an ``ErrorReply``.
"""

_FRAME = struct.Struct(">BI")
_BUFFER_BYTES_MAX = STREAM_BYTES_MAX + 512
"""The size limit of a TCP read buffer: the largest message plus its label (257 bytes), framing and encryption."""

type Reading[T] = Generator[None, None, T]
"""A parser written as a generator. It yields whenever it needs more bytes, and returns what it has read."""


def encode_stream(message: StreamMessage, envelope: Envelope = PLAIN, *, dialling: bool, nonce: bytes = b"") -> bytes:
    """Encode a message for TCP. Raises ``TooLarge``.

    Set ``dialling`` if this side opened the connection, so that the message is a request and not an answer. If
    encryption is on, ``nonce`` must be 12 fresh random bytes.
    """
    data = _encode(message)
    if len(data) > STREAM_BYTES_MAX:
        raise TooLarge(f"the TCP message has {len(data)} bytes, the limit is {STREAM_BYTES_MAX}")
    return wrap_stream(data, envelope, dialling=dialling, nonce=nonce)


def wrap_stream(data: bytes, envelope: Envelope, *, dialling: bool, nonce: bytes) -> bytes:
    """Encrypt an encoded message if ``envelope`` has a keyring, and put the cluster's label before a request."""
    if envelope.keyring is not None:
        frame = _FRAME.pack(MessageType.ENCRYPT, len(data) + SEALED_OVERHEAD_BYTES)
        data = frame + envelope.keyring.seal(data, nonce=nonce, associated=frame + envelope.label)
    return label_header(envelope.label) + data if dialling else data


class StreamReader:
    """Parses one TCP message incrementally.

    Set ``dialling`` on the side that opened the connection, which reads the answer. The other side reads the request.
    """

    def __init__(self, envelope: Envelope = PLAIN, *, dialling: bool) -> None:
        self._buffer = _Buffer()
        self._reading = (_read_sealed if dialling else _read_request)(self._buffer, envelope)
        self._over = False

    def feed(self, data: bytes) -> StreamMessage | None:
        """Add received bytes, and return the message once it is complete. Raises ``BadPacket``.

        After a message or an error, the reader must not be fed again.
        """
        assert not self._over, "the reader was fed again after a message or an error"
        self._buffer.data += data
        self._over = True
        try:
            next(self._reading)
        except StopIteration as done:
            message: StreamMessage = done.value
            return message
        self._over = False
        return None


def _encode(message: StreamMessage) -> bytes:
    if isinstance(message, PushPull):
        return push_pull.encode(message)
    if isinstance(message, User):  # Only over TCP does a user message state its length.
        header = msgpack.fields({"UserMsgLen": msgpack.integer(len(message.payload))})
        return bytes((MessageType.USER,)) + header + message.payload
    return messages.encode(message)


class _Buffer:
    """The bytes received so far, with a read position. Each method yields until enough bytes have arrived."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)
        self._offset = 0

    def take(self, size: int) -> Reading[bytes]:
        """Consume the next ``size`` bytes."""
        while len(self.data) - self._offset < size:
            yield from self._more()
        self._offset += size
        return bytes(self.data[self._offset - size : self._offset])

    def first(self) -> Reading[int]:
        """Return the next byte without consuming it."""
        while len(self.data) == self._offset:
            yield from self._more()
        return self.data[self._offset]

    def fields(self, bytes_max: int = STRUCT_BYTES_MAX) -> Reading[Fields]:
        """Consume the next struct, which may have at most ``bytes_max`` bytes."""
        begin = self._offset
        end, pending = skim(self.data, self._offset, 1)
        while pending and len(self.data) - begin <= bytes_max:
            yield from self._more()
            end, pending = skim(self.data, end, pending)
        if pending or end - begin > bytes_max:
            raise TooMuch(f"a part of the message exceeds {bytes_max} bytes")
        self._offset = end
        return fields_of(bytes(self.data[begin:end]))

    def _more(self) -> Reading[None]:
        if len(self.data) >= _BUFFER_BYTES_MAX:
            raise TooMuch(f"the message exceeds {STREAM_BYTES_MAX} bytes")
        yield


def _read_request(buffer: _Buffer, envelope: Envelope) -> Reading[StreamMessage]:
    """Read a request, which begins with the label if the cluster has one."""
    labelled = (yield from buffer.first()) == MessageType.LABEL
    if labelled != bool(envelope.label):
        raise WrongLabel(
            "the message has a gossip label, but this node has none"
            if labelled
            else "the message has no gossip label, but this node requires one"
        )
    header = label_header(envelope.label)
    if (yield from buffer.take(len(header))) != header:
        raise WrongLabel("the message has the gossip label of another cluster")
    return (yield from _read_sealed(buffer, envelope))


def _read_sealed(buffer: _Buffer, envelope: Envelope) -> Reading[StreamMessage]:
    """Read a TCP message whose cluster label has already been consumed.

    The message must be encrypted if the cluster has a keyring, and unencrypted otherwise.
    """
    encrypted = (yield from buffer.first()) == MessageType.ENCRYPT
    if envelope.keyring is None:
        if encrypted:
            raise NotOurKey(NOT_DECRYPTABLE)
        return (yield from _read_plain(buffer))
    if not encrypted:
        raise NotOurKey(NOT_ENCRYPTED)
    frame = yield from buffer.take(_FRAME.size)
    _, size = _FRAME.unpack(frame)
    if size > STREAM_BYTES_MAX + SEALED_OVERHEAD_BYTES:
        raise TooMuch(f"encrypted message too large: {size} bytes")
    sealed = yield from buffer.take(size)
    plain = envelope.keyring.open(sealed, associated=frame + envelope.label)
    return _read_complete(_read_plain(_Buffer(plain)))


def _read_plain(buffer: _Buffer) -> Reading[StreamMessage]:
    """Read an unencrypted message, which may be compressed once."""
    if (yield from buffer.first()) != MessageType.COMPRESS:
        return (yield from _read_message(buffer))
    yield from buffer.take(1)
    compressed = yield from buffer.fields(COMPRESSED_BYTES_MAX)
    return _read_complete(_read_message(_Buffer(decompress(compressed, STREAM_BYTES_MAX))))


def _read_message(buffer: _Buffer) -> Reading[StreamMessage]:
    kind = (yield from buffer.take(1))[0]
    if kind == MessageType.PUSH_PULL:
        return (yield from _read_push_pull(buffer))
    if kind == MessageType.USER:
        header = yield from buffer.fields()
        return User(payload=(yield from buffer.take(header["UserMsgLen"].integer(STREAM_BYTES_MAX))))
    if kind not in (MessageType.PING, MessageType.ACK, MessageType.ERROR):
        raise BadPacket(f"unexpected message type {kind} over TCP")
    message = messages.read(kind, (yield from buffer.fields()))
    assert isinstance(message, Ping | Ack | ErrorReply), f"the type {kind} gave a {type(message).__name__}"
    return message


def _read_push_pull(buffer: _Buffer) -> Reading[PushPull]:
    header = push_pull.read_header((yield from buffer.fields()))
    nodes: list[NodeState] = []
    for _ in range(header.nodes):
        node = push_pull.read_node((yield from buffer.fields()))
        if node is not None:
            nodes.append(node)
    user_state = yield from buffer.take(header.user_state_bytes)
    return PushPull(join=header.join, nodes=tuple(nodes), user_state=user_state, left_out=header.nodes - len(nodes))


def _read_complete(reading: Reading[StreamMessage]) -> StreamMessage:
    """Run a parser generator on input that is already complete. Raises ``BadPacket`` if it asks for more bytes."""
    try:
        next(reading)
    except StopIteration as done:
        message: StreamMessage = done.value
        return message
    raise BadPacket("truncated message")
