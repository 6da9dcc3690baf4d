"""``StoredPage`` is a page of a scan whose rows are still in the form in which they are stored."""

from __future__ import annotations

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

    The pages of all waiting scans are read at once. Encoded rows are immutable, so each page can be decoded later, just
    before its reply is encoded. Its values are then still in the CPU cache, and the next page reuses their memory.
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
        """Join the stored rows into one MessagePack array of alternating hashes and rows, so that one call
        decodes all.
        """
        header = _ARRAY + (2 * len(self.records)).to_bytes(4, "big")
        return _HASH.join([header, *self.records])
