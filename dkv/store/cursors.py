"""Cursors, which record the position of a scan or a watch.

Clients get a cursor as an opaque ``token`` and send it back. Scans and watches use the same form, so that a watch can
continue from where a page was read. A cursor has a position for each Raft group. It also has a fingerprint of the
cluster, because the same positions would mean something else in another cluster.

A client's mirror reads the positions too (``dkv.protocol.positions``), so the first fields must keep their form.
"""

from base64 import urlsafe_b64decode
from binascii import URLSAFE_BASE64_ALPHABET, b2a_base64
from collections.abc import Callable
from typing import Annotated
from zlib import crc32

import msgspec

from dkv.errors import BadRequest
from dkv.kv.commands import REVISION_MAX, UNREADABLE

TOKEN_CHARS_MAX = 8 * 1024
"""The length limit of a token. It leaves room for a key of 4 KiB in base64, and for positions in a few hundred
groups.
"""

NO_CUT = 0
"""A pseudo group number. A ``Position`` with it flags that a scan did not see all Raft groups at one moment.

That position's ``index`` says which slots (hash classes of keys) the scan covered. It is the slot's number if there was
only one, or the total number of slots if the scan covered all. See ``dkv.watch.resume``.
"""

Natural = Annotated[int, msgspec.Meta(ge=0, le=REVISION_MAX)]


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A position in one Raft group's history of changes.

    ``index`` is the revision of a log entry, and ``place`` is the number of that entry's changes that lie before the
    position. As a special case, a ``place`` of 0 means that all of the entry's changes lie before it.
    """

    group: Natural
    index: Natural
    place: Natural = 0


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Identifies the snapshot that a scan reads: the node that keeps the snapshot, and its number on that node."""

    node: str
    number: Natural


class Cursor(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The position of a scan or a watch, as decoded from a client's token.

    ``after`` is the last key of the previous page, or None for a watch. The first ``prefix_chars`` characters of
    ``after`` are the scan's prefix. For a snapshot scan, ``held`` identifies the snapshot from which all pages are
    read. In a sharded cluster it has one ``Held`` for each Raft group.
    """

    cluster: Natural
    positions: tuple[Position, ...]
    after: str | None = None
    prefix_chars: Natural = 0
    held: Held | Annotated[dict[int, Held], msgspec.Meta(min_length=1)] | None = None


class FolderCursor(Cursor, frozen=True, tag=2):
    """The cursor of a scan with a ``delimiter``.

    It is a separate type, because older nodes would refuse a ``Cursor`` with an unknown field.
    """

    delimiter: str = ""


_encode = msgspec.msgpack.Encoder().encode
_decode: Callable[[bytes], Cursor] = msgspec.msgpack.Decoder(Cursor | FolderCursor).decode


def fingerprint(cluster: str) -> int:
    """A checksum of a cluster's id. It catches mix-ups, and is no protection against an attacker."""
    return crc32(cluster.encode())


def encode_cursor(token: Cursor) -> str:
    """Encode a cursor in letters, digits, ``-`` and ``_``, which are safe in a query, a header and an event stream."""
    return b2a_base64(_encode(token), padded=False, newline=False, alphabet=URLSAFE_BASE64_ALPHABET).decode()


def decode_cursor(text: str, cluster: str) -> Cursor:
    """Decode a token. Raises ``BadRequest`` if it is malformed, or from another cluster than ``cluster``."""
    if len(text) > TOKEN_CHARS_MAX:
        raise BadRequest(f"The token has {len(text)} characters; a valid one has at most {TOKEN_CHARS_MAX}.")
    try:
        token = _decode(urlsafe_b64decode(text.encode("ascii") + b"=" * (-len(text) % 4)))
    except (ValueError, *UNREADABLE):  # binascii.Error and UnicodeEncodeError are ValueErrors
        raise BadRequest(
            f"{text[:40]!r} is not a page token; send a token exactly as this cluster returned it, or omit it."
        ) from None
    if token.cluster != fingerprint(cluster):
        raise BadRequest(
            "The token is from another cluster: either the cluster was restored, recovered or recreated since, or "
            "this is the wrong address. Earlier reads may be out of date; read the keys again, without a token."
        )
    return token
