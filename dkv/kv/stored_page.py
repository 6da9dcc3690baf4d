"""``StoredPage`` is a page of a scan whose rows are still in the form in which they are stored."""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Row
from dkv.kv.digest import DIGEST_BYTES

_ARRAY = b"\xdd"
_HASH = bytes((0xC4, DIGEST_BYTES))
"""MessagePack's headers of a long array, and of as many bytes as a record's hash has."""

_decode = msgspec.msgpack.Decoder(list[Row | bytes]).decode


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

    @property
    def rows(self) -> list[tuple[str, Row]]:
        """Decode the records in one call, as an array in which hashes and rows alternate."""
        header = _ARRAY + (2 * len(self.records)).to_bytes(4, "big")
        return list(zip(self.keys, _decode(_HASH.join([header, *self.records]))[1::2], strict=True))  # type: ignore[arg-type]
