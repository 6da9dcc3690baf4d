"""``ItemCache`` keeps the encoded JSON of scanned rows, since programs list the same prefixes again and again.

Invariant: a cached item is used only for the key and the stored record from which it was made. Each page of a scan is
still read from the state, so the cache cannot make a read stale, and writes need not invalidate it.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from dkv.kv.commands import Row
from dkv.kv.stored_page import StoredPage

SIZE_BYTES_MAX = 8 * 1024 * 1024
"""The size limit of the cache, about a tenth of an empty node's memory. A full cache accepts no more rows.

The stored records count towards the size, because the cache keeps the records of overwritten rows alive.
"""
ENTRY_BYTES: Final = 300
"""The approximate memory overhead of the Python objects of one cache entry."""
MISSES_MAX = 200_000
"""A full cache is emptied after this many misses.

The number is several times the cache's capacity in rows. So a scan of a store that is too large for the cache seldom
has to refill the cache.
"""

_encode: Final = msgspec.json.Encoder().encode


class ItemCache:
    """One node's cache of scanned rows, encoded as JSON.

    Rows with a time to live are not cached, since their JSON shows the remaining time.
    """

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._records: dict[str, bytes] = {}
        self._items: dict[str, msgspec.Raw] = {}
        self._size_bytes = 0
        self._misses = 0

    def items(self, page: StoredPage, items_of: Callable[[list[tuple[str, Row]]], list[Any]]) -> list[Any]:
        """Return the JSON items for the rows of a scan's page, from the cache if possible.

        ``items_of`` builds the items that are not cached. The result encodes to the same JSON as
        ``items_of(page.rows)``.
        """
        items = list(map(self._items.get, page.keys))
        known = list(map(self._records.get, page.keys))
        if known == page.records:
            return items
        if not any(known):
            return self._made(page, items_of)
        places = [place for place, record in enumerate(page.records) if record != known[place]]
        missing = StoredPage([page.keys[at] for at in places], [page.records[at] for at in places], None, page.clock_ms)
        for place, item in zip(places, self._made(missing, items_of), strict=True):
            items[place] = item
        return items

    def _made(self, page: StoredPage, items_of: Callable[[list[tuple[str, Row]]], list[Any]]) -> list[Any]:
        """Build the items for rows that are not in the cache, and cache as many of them as fit."""
        if self._misses >= MISSES_MAX:
            self._clear()
        rows = page.rows
        items = items_of(rows)
        for place, (key, row) in enumerate(rows):
            if self._size_bytes >= SIZE_BYTES_MAX:
                self._misses += len(rows) - place
                break
            if not row.expires_ms:
                encoded = bytes(memoryview(_encode(items[place])))  # A copy, without the encoder's spare room.
                items[place] = self._items[key] = msgspec.Raw(encoded)
                self._records[key] = page.records[place]
                self._size_bytes += len(key) + len(encoded) + len(page.records[place]) + ENTRY_BYTES
        return items
