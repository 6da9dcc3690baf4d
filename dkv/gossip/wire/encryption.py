"""AES-GCM encryption of packets and streams, and the keyring that lets keys be rotated.

An encrypted ("sealed") message is ``version u8 | nonce 12 | ciphertext | tag 16``. The key's size selects AES-128, -192
or -256. All members send version 1. Version 0, which pads to blocks (PKCS #7), is accepted but never sent.

No other gossip module imports ``cryptography``. This module imports it only when a keyring is created, so that a node
without encryption starts faster.
"""

import base64
import binascii
import json
from typing import Final

from dkv.gossip.wire.limits import BadPacket, NotOurKey

NONCE_BYTES: Final = 12
SEALED_OVERHEAD_BYTES: Final = 1 + NONCE_BYTES + 16
"""The bytes that encryption of version 1 adds to a message."""

KEY_BYTES: Final = (16, 24, 32)
KEYS_MAX = 16
"""The maximum number of keys in a keyring.

Every key is tried on a packet that cannot be decrypted, so this limits the work that such a packet causes.
"""

_PADDED = 0
_UNPADDED = 1
_BLOCK_BYTES = 16


class KeyringError(ValueError):
    """An invalid key or change of keys. The messages have Serf's wording, since ``serf keys`` shows them."""


class Keyring:
    """An immutable list of keys. The first is the primary key and encrypts; all of them are tried to decrypt."""

    __slots__ = ("_ciphers", "_wrong_key", "keys")

    def __init__(self, *keys: bytes) -> None:
        """Create a keyring, dropping duplicates. Raises ``KeyringError`` for no key, too many, or a wrong size."""
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._wrong_key: Final = InvalidTag
        self.keys: Final = tuple(dict.fromkeys(keys))
        if not self.keys:
            raise KeyringError("Empty primary key not allowed")
        if len(self.keys) > KEYS_MAX:
            raise KeyringError(f"The keyring holds {KEYS_MAX} keys already: remove old ones first")
        if any(len(key) not in KEY_BYTES for key in self.keys):
            raise KeyringError("key size must be 16, 24 or 32 bytes")
        self._ciphers: Final = tuple(AESGCM(key) for key in self.keys)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Keyring) and self.keys == other.keys

    def __hash__(self) -> int:
        return hash(self.keys)

    def __repr__(self) -> str:
        return f"<Keyring of {len(self.keys)}>"  # Never show the keys: this ends up in logs.

    @property
    def primary(self) -> bytes:
        """The key that encrypts outgoing messages."""
        return self.keys[0]

    def install(self, key: bytes) -> Keyring:
        """Return a keyring that also has ``key``."""
        return Keyring(*self.keys, key)

    def use(self, key: bytes) -> Keyring:
        """Return a keyring whose primary key is ``key``, which must be installed."""
        if key not in self.keys:
            raise KeyringError("Requested key is not in the keyring")
        return Keyring(key, *self.keys)

    def remove(self, key: bytes) -> Keyring:
        """Return a keyring without ``key``. A key that is not installed is no error."""
        if key == self.primary:
            raise KeyringError("Removing the primary key is not allowed")
        return Keyring(*(kept for kept in self.keys if kept != key))

    def seal(self, plain: bytes, *, nonce: bytes, associated: bytes = b"") -> bytes:
        """Encrypt with the primary key. ``nonce`` must be 12 random bytes from the system, never used twice."""
        assert len(nonce) == NONCE_BYTES, f"a nonce of {len(nonce)} bytes"
        return bytes((_UNPADDED,)) + nonce + self._ciphers[0].encrypt(nonce, plain, associated)

    def open(self, sealed: bytes, *, associated: bytes = b"") -> bytes:
        """Decrypt a message by trying each key of the keyring. Raises ``BadPacket`` if no key works."""
        version = sealed[0] if sealed else _UNPADDED
        if version > _UNPADDED:
            raise NotOurKey("the message is not encrypted, or has an unknown encryption version")
        if len(sealed) < SEALED_OVERHEAD_BYTES + (_BLOCK_BYTES if version == _PADDED else 0):
            raise NotOurKey("the message is too short to be encrypted")
        nonce = sealed[1 : 1 + NONCE_BYTES]
        ciphertext = sealed[1 + NONCE_BYTES :]
        for cipher in self._ciphers:
            try:
                plain = cipher.decrypt(nonce, ciphertext, associated)
            except self._wrong_key:
                continue
            return _unpadded(plain) if version == _PADDED else plain
        raise NotOurKey("cannot decrypt the message: it is unencrypted or damaged, or uses another key or label")


def _unpadded(plain: bytes) -> bytes:
    padding = plain[-1] if plain else 0
    if not 1 <= padding <= min(_BLOCK_BYTES, len(plain)):
        raise BadPacket("invalid padding in an encrypted message")
    return plain[:-padding]


def key_from_text(text: str) -> bytes:
    """Decode a key from base64, as ``serf keygen`` prints it. Raises ``KeyringError``."""
    try:
        key = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise KeyringError("a key must be 16, 24 or 32 bytes in base64") from None
    if len(key) not in KEY_BYTES:
        raise KeyringError("key size must be 16, 24 or 32 bytes")
    return key


def key_as_text(key: bytes) -> str:
    """Encode a key in base64, as ``serf keys`` shows it."""
    return base64.b64encode(key).decode()


def keyring_from_json(text: str) -> Keyring:
    """Parse Serf's keyring file, a JSON list of keys in base64 with the primary first. Raises ``KeyringError``."""
    try:
        keys = json.loads(text)
    except ValueError:
        raise KeyringError("the keyring file is not JSON") from None
    if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys):
        raise KeyringError("the keyring file is not a list of keys in base64")
    return Keyring(*map(key_from_text, keys))


def keyring_as_json(keyring: Keyring) -> str:
    """Format a keyring as Serf's keyring file."""
    return json.dumps([key_as_text(key) for key in keyring.keys], indent=2)
