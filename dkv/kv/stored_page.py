"""``StoredPage`` is a page of a scan whose rows are still in the form in which they are stored."""

from collections.abc import Iterator
from typing import cast

import msgspec

from dkv.kv.commands import Dates, Row
from dkv.kv.digest import DIGEST_BYTES

_ARRAY = b"\xdd"
_HASH = bytes((0xC4, DIGEST_BYTES))
"""The MessagePack header of a binary value with the length of a row's hash.

``_ARRAY`` above is the first byte of a MessagePack array with a 32-bit length.
"""

_decode_rows = msgspec.msgpack.Decoder(list[Row | bytes]).decode
_decode_dates = msgspec.msgpack.Decoder(list[Dates | bytes]).decode


class StoredPage(msgspec.Struct, frozen=True, gc=False):
    """Like ``Page``, but with each key's row still in its encoded form (see ``rows``).

    The node reads the pages of all waiting scans together, and then sends the replies one by one. Decoding a page only
    just before its reply is built is faster: the values are then still in the CPU cache, and the next page reuses their
    memory. The delay is safe because encoded rows are immutable.
    """

    keys: list[str]
    records: list[bytes]
    last: str | None
    clock_ms: int
    keys_only: bool = False

    @property
    def rows(self) -> list[tuple[str, Row]]:
        """Decode the page into (key, row) pairs in key order, as in ``Page.rows``."""
        if self.keys_only:
            return [(key, Row("", dates.revision, dates.expires_ms)) for key, dates in self.dates()]
        return list(zip(self.keys, cast("list[Row]", _decode_rows(self._array())[1::2]), strict=True))

    def dates(self) -> Iterator[tuple[str, Dates]]:
        """Each key with its revision and expiry. No value is decoded."""
        return zip(self.keys, cast("list[Dates]", _decode_dates(self._array())[1::2]), strict=True)

    def _array(self) -> bytes:
        """Join the page's stored rows into one MessagePack array, so that a single call can decode them all.

        The array's elements alternate between a row's hash and the row itself.
        """
        header = _ARRAY + (2 * len(self.records)).to_bytes(4, "big")
        return _HASH.join([header, *self.records])
