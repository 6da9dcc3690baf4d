"""A cursor says where a scan or a watch stands. Clients get it as an opaque ``token`` and hand it back.

One form serves pages and watches, so that a watch goes on from where a page was read. A cursor has a position for each
Raft group. The cluster's fingerprint tells the cursor of another cluster, where the same positions mean something else.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated
from zlib import crc32

import msgspec

from dkv.errors import BadRequest
from dkv.kv.commands import REVISION_MAX, UNREADABLE

TOKEN_CHARS_MAX = 8 * 1024
"""A key of 4 KiB in base64, and positions in a few hundred groups."""

NO_CUT = 0
"""In the place of a group, where a scan's positions are no cut through all groups (``dkv.watch.resume``). Its index
is the one slot that the scan covered, or the number of slots if it covered all."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=REVISION_MAX)]


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Behind so many changes (``place``) of a group's entry with the revision ``index``; 0: behind all of them."""

    group: Natural
    index: Natural
    place: Natural = 0


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A state that the node of this name keeps for a scan, under this number."""

    node: str
    number: Natural


class Cursor(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """``after``: the last key that a page came to, None where no page is meant; it begins with the scan's prefix, of
    ``prefix_chars`` characters. ``held``: where all pages are of one state; by group in a sharded cluster."""

    cluster: Natural
    positions: tuple[Position, ...]
    after: str | None = None
    prefix_chars: Natural = 0
    held: Held | Annotated[dict[int, Held], msgspec.Meta(min_length=1)] | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Cursor).decode


def fingerprint(cluster: str) -> int:
    """Of a cluster's id. It tells two clusters apart by mistake's measure, and guards nothing."""
    return crc32(cluster.encode())


def encode_cursor(token: Cursor) -> str:
    """Letters, digits, ``-`` and ``_``: fit for a query, a header and a line of a stream."""
    return urlsafe_b64encode(_encode(token)).rstrip(b"=").decode()


def decode_cursor(text: str, cluster: str) -> Cursor:
    """Raises ``BadRequest`` for a word that is none of ours, or of another cluster than ``cluster``."""
    if len(text) > TOKEN_CHARS_MAX:
        raise BadRequest(f"The token has {len(text)} characters; none of ours has more than {TOKEN_CHARS_MAX}.")
    try:
        token = _decode(urlsafe_b64decode(text.encode("ascii") + b"=" * (-len(text) % 4)))
    except (ValueError, *UNREADABLE):  # binascii.Error and UnicodeEncodeError are ValueErrors
        raise BadRequest(f"{text[:40]!r} is no token; send one as it came from this cluster, or none.") from None
    if token.cluster != fingerprint(cluster):
        raise BadRequest(
            "The token is of another cluster: that one was replaced (restored, recovered or founded anew), or this "
            "address is not its own. What was read there may not hold here; read the keys again, without a token."
        )
    return token
