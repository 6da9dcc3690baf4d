"""Access tokens and their rights. Nodes check requests against them; clients read and create tokens. Does no I/O.

The cluster stores only the SHA-256 of a token. Tokens are random, so a slow password hash would add no protection.
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from dkv.errors import BadRequest, Forbidden

ROW_PREFIX: Final = "\0token/"
"""The key prefix of the system rows (dkv's own keys in the replicated state) that hold tokens."""
KEEPS_TOKEN: Final = "X-DKV-Keeps-Token"
"""The request header by which a client declares that it resends its access token when it follows a redirect.

Most HTTP clients drop the token on a redirect.
"""

ROOT_CHARS_MIN: Final = 16
ROOT_CHARS_MAX: Final = 1024
"""The maximum length of a root token. A longer one suggests that the wrong file was given.

``ROOT_CHARS_MIN`` above is the minimum length, because a shorter token could be guessed.
"""

PREFIXES_MAX: Final = 256
"""The maximum number of key prefixes in the rights of one access token.

The number is limited because each key of a request is compared with all of them.
"""

_ACCESS_PREFIX: Final = "dkv_access_"
_ACCESS: Final = re.compile(rf"{_ACCESS_PREFIX}[A-Za-z0-9_-]{{43}}")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,127}")
_ROOT: Final = re.compile(rf"[!-~]{{{ROOT_CHARS_MIN},{ROOT_CHARS_MAX}}}")


class Rights(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A token's rights, as prefixes of keys and lock names. The empty prefix matches everything.

    Write access includes read access. ``admin`` allows everything: all keys, members, backups and tokens.
    """

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: bool = False


class TokenRow(msgspec.Struct, frozen=True):
    """The stored form of an access token, which is the value of one of dkv's internal keys.

    It is stored as JSON text, because text is the only type of value that all dkv versions support.
    """

    sha256: str
    rights: Rights


class Grant:
    """What the bearer of one token may do."""

    __slots__ = ("is_admin", "name", "readable", "writable")

    def __init__(self, name: str, rights: Rights) -> None:
        self.name = name
        self.is_admin = rights.admin
        self.writable = ("",) if rights.admin else rights.write
        self.readable = (*self.writable, *rights.read)

    def check_read(self, keys: Iterable[str]) -> None:
        """Raise ``Forbidden`` unless this token may read all of ``keys``.

        An item may also be a key prefix. The token must then be allowed to read every key with that prefix.
        """
        for key in keys:
            if not key.startswith(self.readable):
                raise self._forbidden("read", key, self.readable)

    def check_write(self, key: str) -> None:
        """Raise ``Forbidden`` unless the key, or prefix, is writable."""
        if not key.startswith(self.writable):
            raise self._forbidden("write", key, self.writable)

    def _forbidden(self, verb: str, key: str, prefixes: tuple[str, ...]) -> Forbidden:
        asked = repr(key[:100]) if key else "all keys"
        allowed = f"what begins with {' or '.join(map(repr, prefixes))[:300]}" if prefixes else "nothing"
        return Forbidden(
            f"Token {self.name} may not {verb} {asked}; it may {verb} {allowed}. Nothing was done; an admin changes "
            "its rights with dkv token update."
        )


ROOT: Final = Grant("root", Rights(admin=True))
UNCONFIRMED_ROOT: Final = Grant("root", Rights(write=("",)))
"""The rights of a token in a node's token file, until the node has confirmed that it is no client's access token.

Its writes get as far as the choice of the node that serves them (``Guard.check_unconfirmed_write``).
"""
ANYBODY: Final = Grant("anonymous", Rights(admin=True))
"""Full access rights, which are given to a request that does not need an access token."""
NOBODY: Final = Grant("nobody", Rights())
"""Empty access rights, which a request has until its access token has been checked."""


def new_root_token() -> str:
    return _new_token("dkv_")


def new_access_token() -> str:
    """Return a token that no node takes for a root token. It is longer than any that ``new_root_token`` returns."""
    return _new_token(_ACCESS_PREFIX)


def has_access_form(token: str) -> bool:
    """Whether the token's form shows that it is an access token. Those of dkv 0.18 and older look like root tokens."""
    return _ACCESS.fullmatch(token) is not None


def _new_token(prefix: str) -> str:
    """Return a token of 256 random bits, with a prefix by which secret scanners can recognize it."""
    import secrets  # Imported late, so that commands start faster.

    return prefix + secrets.token_urlsafe(32)


def hash_of(token: str) -> str:
    import hashlib  # Imported late, so that commands start faster.

    return hashlib.sha256(token.encode("utf-8", "replace")).hexdigest()


def bearer(header: str) -> str:
    """Return the token in an ``Authorization`` header (RFC 6750 §2.1), or "" if the header has no bearer token."""
    scheme, _, token = header.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def tokens_in(content: bytes) -> list[str]:
    """Return the tokens in a file, one per line, in UTF-8, UTF-16 or UTF-32."""
    import json  # Imported late, so that commands start faster.

    text = content.decode(json.detect_encoding(content), "replace")
    return [token for line in text.splitlines() if (token := line.strip())]


def first_token_in(content: bytes) -> str:
    """Return the first access token in the contents of a token file, or "" if there is none.

    This is the token that a client sends. The file has several tokens while they are being rotated.
    """
    return next(iter(tokens_in(content)), "")


def root_tokens_in(content: bytes) -> tuple[str, ...]:
    """Return the root tokens in a file. Raises ``ValueError`` if there is none, or one is invalid."""
    tokens = tuple(tokens_in(content))
    if not tokens or not all(map(_ROOT.fullmatch, tokens)):
        raise ValueError(
            f"expected a token on each line, of {ROOT_CHARS_MIN} to {ROOT_CHARS_MAX} characters of ASCII without "
            "blanks; `dkv token generate` makes one"
        )
    return tokens


def validate_name(name: str) -> None:
    """Raise ``BadRequest`` if the name is invalid or reserved."""
    if not _NAME.fullmatch(name) or name in (ROOT.name, ANYBODY.name):
        raise BadRequest(
            f"{name[:100]!r} is not a valid token name. A name has up to 128 letters, digits and _.@- and begins with "
            "a letter or digit. The names anonymous and root are reserved; to change the root token, edit the nodes' "
            "--token-file. Nothing was done."
        )
