"""Cursors, which record the position of a scan or a watch.

Clients get a cursor as an opaque ``token`` and send it back. Scans and watches use the same form, so that a watch can
continue from where a page was read. A cursor has a position for each Raft group. It also has a fingerprint of the
cluster, because the same positions would mean something else in another cluster.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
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
"""The group number of a special ``Position``, which flags that a scan did not see all groups at one moment.

See ``dkv.watch.resume``. The ``index`` of that position is the single slot that the scan covered, or the number of
slots if it covered all.
"""

Natural = Annotated[int, msgspec.Meta(ge=0, le=REVISION_MAX)]


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A position in one group's history of changes.

    It lies after the first ``place`` changes of the log entry with the revision ``index``. A ``place`` of 0 means after
    all changes of that entry.
    """

    group: Natural
    index: Natural
    place: Natural = 0


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Names a state that is kept for a scan: the node that keeps it, and its number there."""

    node: str
    number: Natural


class Cursor(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The decoded form of a token.

    ``after`` is the last key of the previous page, or None in a cursor for a watch. Its first ``prefix_chars``
    characters are the scan's prefix. ``held`` is set if all pages are read from one state, and in a sharded cluster has
    a ``Held`` for each group.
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
    return urlsafe_b64encode(_encode(token)).rstrip(b"=").decode()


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
