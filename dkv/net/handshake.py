"""The handshake with which both ends of a link prove that they belong to the same cluster. It does no I/O.

The handshake runs before any frame is sent. The *dialler* opens the connection, and the *acceptor* accepts it. There
are four messages:

- Dialler: HELLO, with a nonce, the cluster and its identity.
- Acceptor: ANSWER, with a nonce, its identity and MAC("acceptor", HELLO, ANSWER).
- Dialler: PROOF, with MAC("dialler", HELLO, ANSWER).
- Acceptor: WELCOME, or REFUSED with a reason.

The MAC is HMAC-SHA256, keyed by the cluster's secret. Including the role prevents reflection attacks, and the nonces
prevent replays. Without a secret the key is public, and the MAC only tells clusters apart. A secret should be random,
because any client that connects gets a MAC to test guesses against. The handshake proves which node opened the link,
but does not protect later traffic. To guard against a man in the middle, run the link over TLS.

A nonce may begin with a *process id*, which distinguishes two processes that have the same identity. Older dkv versions
treat the id as part of the random bytes.

Each side waits for the other's message, so at most one small message is buffered. A client that does not speak this
protocol gets no answer.
"""

import hmac
import secrets
import struct
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any

from dkv.runtime.certificates import misnamed
from dkv.runtime.tls import HELLO

PROTOCOL_VERSION = 1
MAGIC = b"\xd6dkv"
"""The first four bytes of every message. No ASCII protocol, pickle or TLS record begins with the byte 0xD6."""

NONCE_BYTES = 32
MESSAGE_BYTES_MAX = 512
"""The size limit of a message, far above the longest one: prefix, nonce, MAC and two names of at most 128 bytes."""

NAME_BYTES_MAX = 128
"""The length limit of a cluster id or a node identity.

An identity has the form ``name.incarnation``, and is at most 73 bytes long.
"""

_PREFIX = struct.Struct(">4sBBH")
"""The header of a handshake message: magic bytes, version, kind, and the payload's length.

This layout must never change, so that even incompatible dkv versions can read each other's refusals.
"""

_PROCESS_ID_MARK = b"proc"
_PROCESS_ID_BYTES = 12
"""The length of the process id at the start of a handshake nonce, including the marker ``_PROCESS_ID_MARK``.

The remaining 160 bits of the nonce are not part of the id.
"""

_MAC_BYTES = 32
_PUBLIC_KEY = b"dkv cluster without a secret"


class _Kind(IntEnum):
    HELLO = 1
    ANSWER = 2
    PROOF = 3
    WELCOME = 4
    REFUSED = 5


class Refusal(IntEnum):
    """Why a handshake was refused. The numbers are part of the wire protocol."""

    STRANGER = 1
    WRONG_VERSION = 2
    WRONG_CLUSTER = 3
    WRONG_SECRET = 4
    WRONG_NODE = 5
    ITSELF = 6
    TLS = 7
    WRONG_NAME = 8

    @property
    def text(self) -> str:
        """The reason in words, for logs and ``status``."""
        return _TEXTS[self]


_TEXTS = {
    Refusal.STRANGER: "it does not speak dkv's peer protocol",
    Refusal.WRONG_VERSION: f"it speaks another version of the peer protocol (ours is {PROTOCOL_VERSION})",
    Refusal.WRONG_CLUSTER: "it belongs to another cluster",
    Refusal.WRONG_SECRET: "the cluster secrets differ, or only one side has one",
    Refusal.WRONG_NODE: "another node answers at this address",
    Refusal.TLS: "it speaks TLS, and this node has no certificate",
    Refusal.WRONG_NAME: "its certificate is another node's",
    Refusal.ITSELF: "this address is the node's own",
}


class HandshakeRefused(Exception):
    """The handshake has failed.

    ``reply`` holds the bytes to send before closing the connection, and may be empty. ``by_peer`` is true if it was the
    other side that refused.
    """

    def __init__(self, reason: Refusal, *, reply: bytes = b"", by_peer: bool = False, text: str = "") -> None:
        super().__init__(f"refused by the other side: {reason.name}" if by_peer else text or reason.text)
        self.reason = reason
        self.reply = reply
        self.by_peer = by_peer


def new_process_id() -> bytes:
    return _PROCESS_ID_MARK + secrets.token_bytes(_PROCESS_ID_BYTES - len(_PROCESS_ID_MARK))


def _process_id_in(payload: bytes) -> bytes:
    return payload[:_PROCESS_ID_BYTES] if payload.startswith(_PROCESS_ID_MARK) else b""


class _Side:
    """One end of the handshake: bytes in, bytes out."""

    def __init__(self, cluster: str, secret: bytes | None, me: str, nonce: bytes, process_id: bytes) -> None:
        assert len(nonce) == NONCE_BYTES, f"a nonce of {len(nonce)} bytes"
        assert secret is None or secret, "an empty secret: pass None for no secret"
        self.peer: str | None = None
        """The identity of the other end; None until the handshake is complete."""
        self.peer_process_id = b""
        """The id of the process at the other end, which the handshake authenticates together with ``peer``.

        It is empty if the other end runs an older dkv version that sends no process id.
        """
        self.certificate: Callable[[], Mapping[str, Any] | None] = lambda: None
        """Returns the other end's certificate, if the link uses TLS."""
        self._cluster = cluster
        self._me = me
        self._nonce = process_id + nonce[len(process_id) :]
        self._key = secret if secret is not None else _PUBLIC_KEY
        self._received = bytearray()

    def feed(self, data: bytes) -> bytes:
        """Consume received bytes, and return the bytes to send in reply. Raises ``HandshakeRefused``.

        Must not be called once the handshake is complete (``peer`` is set).
        """
        assert self.peer is None, "the handshake is over: these bytes are frames"
        # One byte beyond the limit is enough to know that it was exceeded.
        self._received += data[: MESSAGE_BYTES_MAX + 1]
        message = _take(self._received)
        if message is None:
            return b""
        self._received.clear()
        kind, payload = message
        if kind == _Kind.REFUSED:
            raise HandshakeRefused(_reason_in(payload), by_peer=True)
        return self._step(kind, payload)

    def _step(self, kind: int, payload: bytes) -> bytes:
        raise NotImplementedError

    def _check_name(self, identity: str) -> None:
        certificate = self.certificate()
        if certificate is not None and (wrong := misnamed(certificate, identity.partition(".")[0])):
            raise _refused(Refusal.WRONG_NAME, wrong)

    def _mac(self, role: bytes, hello: bytes, answer: bytes) -> bytes:
        return hmac.digest(self._key, b"dkv/" + role + b"\0" + hello + answer, "sha256")


class Dialler(_Side):
    """The side that opens the connection to the node ``expected``. It sends ``hello()`` first."""

    def __init__(
        self, cluster: str, secret: bytes | None, me: str, nonce: bytes, *, expected: str, process_id: bytes = b""
    ) -> None:
        super().__init__(cluster, secret, me, nonce, process_id)
        self._expected = expected
        self._answered = False
        self._hello = _pack_party(self._nonce, cluster, me)

    def hello(self) -> bytes:
        """Return the first message of the handshake."""
        return _message(_Kind.HELLO, self._hello)

    def _step(self, kind: int, payload: bytes) -> bytes:
        if not self._answered and kind == _Kind.ANSWER:
            return self._prove(payload)
        if self._answered and kind == _Kind.WELCOME and not payload:
            self.peer = self._expected
            return b""
        raise HandshakeRefused(Refusal.STRANGER)

    def _prove(self, payload: bytes) -> bytes:
        answer = payload[:-_MAC_BYTES]
        mac = payload[-_MAC_BYTES:]
        identity = _names_in(answer, 1)[0]
        if not hmac.compare_digest(mac, self._mac(b"acceptor", self._hello, answer)):
            raise _refused(Refusal.WRONG_SECRET)
        if identity != self._expected:
            raise _refused(Refusal.ITSELF if identity == self._me else Refusal.WRONG_NODE)
        self._check_name(identity)
        self._answered = True
        self.peer_process_id = _process_id_in(answer)
        return _message(_Kind.PROOF, self._mac(b"dialler", self._hello, answer))


class Acceptor(_Side):
    """The side that accepts the connection."""

    def __init__(self, cluster: str, secret: bytes | None, me: str, nonce: bytes, *, process_id: bytes = b"") -> None:
        super().__init__(cluster, secret, me, nonce, process_id)
        self._hello: bytes | None = None
        self._answer = _pack_party(self._nonce, me)
        self.claimed = self.claimed_cluster = ""
        """The node identity and the cluster id that the connecting side has stated.

        They are unverified until the handshake completes and sets ``peer``.
        """

    def _step(self, kind: int, payload: bytes) -> bytes:
        if self._hello is None and kind == _Kind.HELLO:
            return self._reply(payload)
        if self._hello is not None and kind == _Kind.PROOF:
            if not hmac.compare_digest(payload, self._mac(b"dialler", self._hello, self._answer)):
                raise _refused(Refusal.WRONG_SECRET)
            self.peer = self.claimed
            return _message(_Kind.WELCOME, b"")
        raise HandshakeRefused(Refusal.STRANGER)

    def _reply(self, hello: bytes) -> bytes:
        self.claimed_cluster, self.claimed = _names_in(hello, 2)
        if self.claimed_cluster != self._cluster:
            raise _refused(Refusal.WRONG_CLUSTER)
        if self.claimed == self._me:
            raise _refused(Refusal.ITSELF)
        self._check_name(self.claimed)
        self._hello = hello
        self.peer_process_id = _process_id_in(hello)
        return _message(_Kind.ANSWER, self._answer + self._mac(b"acceptor", hello, self._answer))


def _message(kind: _Kind, payload: bytes) -> bytes:
    return _PREFIX.pack(MAGIC, PROTOCOL_VERSION, kind, len(payload)) + payload


def _refused(reason: Refusal, text: str = "") -> HandshakeRefused:
    """Build a ``HandshakeRefused`` error that includes a REFUSED message to send to the peer.

    Use this only for a peer that has shown that it speaks this protocol.
    """
    return HandshakeRefused(reason, reply=_message(_Kind.REFUSED, bytes([reason])), text=text)


def _take(received: bytearray) -> tuple[int, bytes] | None:
    """Parse the handshake message in ``received``, and return its kind and payload, or None if it is incomplete.

    Raises ``HandshakeRefused`` as soon as the bytes cannot be the start of a valid message.
    """
    if not received.startswith(MAGIC[: len(received)]):
        raise HandshakeRefused(Refusal.TLS if received.startswith(HELLO) else Refusal.STRANGER)
    if len(received) < _PREFIX.size:
        return None
    _, version, kind, length = _PREFIX.unpack_from(received)
    if kind == _Kind.REFUSED and length != 1:
        raise HandshakeRefused(Refusal.STRANGER)
    if version != PROTOCOL_VERSION and kind != _Kind.REFUSED:
        raise _refused(Refusal.WRONG_VERSION)
    size = _PREFIX.size + length
    if size > MESSAGE_BYTES_MAX or len(received) > size:
        raise HandshakeRefused(Refusal.STRANGER)
    return (kind, bytes(received[_PREFIX.size :])) if len(received) == size else None


def _reason_in(payload: bytes) -> Refusal:
    try:
        return Refusal(payload[0])
    except ValueError:
        return Refusal.STRANGER


def _pack_party(nonce: bytes, *names: str) -> bytes:
    packed = [nonce]
    for name in names:
        data = name.encode()
        assert _is_name(data), f"not a valid cluster id or identity: {name!r}"
        packed += [bytes([len(data)]), data]
    return b"".join(packed)


def _names_in(payload: bytes, count: int) -> list[str]:
    """Parse the ``count`` names that follow the nonce in a handshake message, as written by ``_pack_party``.

    Raises ``HandshakeRefused`` if the payload is malformed.
    """
    names: list[str] = []
    offset = NONCE_BYTES
    for _ in range(count):
        size = payload[offset] if offset < len(payload) else 0
        data = payload[offset + 1 : offset + 1 + size]
        if len(data) != size or not _is_name(data):
            raise HandshakeRefused(Refusal.STRANGER)
        names.append(data.decode())
        offset += 1 + size
    if offset != len(payload):
        raise HandshakeRefused(Refusal.STRANGER)
    return names


def _is_name(data: bytes) -> bool:
    """Whether ``data`` is a valid name: printable ASCII, so that it can be logged as it is."""
    return 0 < len(data) <= NAME_BYTES_MAX and data.isascii() and data.decode().isprintable()
