"""``StoredPage`` is a page of a scan whose rows are still in the form in which they are stored."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

import msgspec

from dkv.kv.commands import Dates, Row
from dkv.kv.digest import DIGEST_BYTES

_ARRAY = b"\xdd"
_HASH = bytes((0xC4, DIGEST_BYTES))
"""MessagePack's headers of a long array, and of as many bytes as a record's hash has."""

_decode_rows = msgspec.msgpack.Decoder(list[Row | bytes]).decode
_decode_dates = msgspec.msgpack.Decoder(list[Dates | bytes]).decode


class StoredPage(msgspec.Struct, frozen=True, gc=False):
    """Like ``Page``, with a record (see ``rows``) for each key.

    The pages of all waiting scans are read at once. Records never change, so each page can be decoded later, just
    before its reply is encoded. Its values are then still in the processor's cache, and the next page reuses their
    memory.
    """

    keys: list[str]
    records: list[bytes]
    last: str | None
    clock_ms: int
    keys_only: bool = False

    @property
    def rows(self) -> list[tuple[str, Row]]:
        """The same as ``Page.rows``."""
        if self.keys_only:
            return [(key, Row("", dates.revision, dates.expires_ms)) for key, dates in self.dates()]
        return list(zip(self.keys, cast("list[Row]", _decode_rows(self._array())[1::2]), strict=True))

    def dates(self) -> Iterator[tuple[str, Dates]]:
        """Each key with its revision and expiry. No value is decoded."""
        return zip(self.keys, cast("list[Dates]", _decode_dates(self._array())[1::2]), strict=True)

    def _array(self) -> bytes:
        """The records as an array in which hashes and rows alternate, so that one call decodes them all."""
        header = _ARRAY + (2 * len(self.records)).to_bytes(4, "big")
        return _HASH.join([header, *self.records])
