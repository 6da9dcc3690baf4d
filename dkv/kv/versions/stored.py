"""The value of a version's row. Decoding relies on the type annotations, so this module is not compiled."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from dkv.kv.commands import Row


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a change stands among the changes of its key. These are the first fields of a ``Version``.

    ``number`` counts the key's changes from 0. ``earlier_us`` is the greatest time of all earlier changes, and
    ``earlier_revision`` is the revision of the one before. By these, a reader can tell whether it would need a version
    that has been dropped.
    """

    number: int
    time_us: int
    revision: int
    earlier_us: int
    earlier_revision: int


class Version(Position, frozen=True):
    """One change of a key.

    ``old`` is the whole row that was replaced, with the time to live that was left as its ``expires_ms``. ``new`` is
    the beginning of the new value, or None after a deletion.

    ``sequence`` is the lowest slot that the key's Raft group owned, and so 0 in an unsharded cluster. Revisions only
    grow when a slot moves. So the revisions of changes with the same ``sequence`` give the order of their commits.
    """

    author: str
    sequence: int
    is_renewal: bool
    old: Row | None
    new: Any
    new_ttl_ms: int
    is_truncated: bool


encode: Final[Callable[[Version], bytes]] = msgspec.msgpack.Encoder().encode
decode: Final[Callable[[Any], Version]] = msgspec.msgpack.Decoder(Version).decode
position_in: Final[Callable[[Any], Position]] = msgspec.msgpack.Decoder(Position).decode
