"""Makes the items of a scan's page, and caches them, since programs list the same prefixes again and again.

Invariant: a cached item is used only for the key and the stored record from which it was made. Each page of a scan is
still read from the state, so the cache cannot make a read stale, and writes need not invalidate it.
"""

import sys
from base64 import b64encode
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from dkv.api.bodies import Item
from dkv.api.replies import BASE64
from dkv.kv.commands import Dates, Row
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

_UNSET: Final = msgspec.UNSET
_encode: Final = msgspec.json.Encoder().encode


def key_items(rows: Iterable[tuple[str, Row | Dates]], time_ms: int) -> list[Item]:
    """Return the items of a page without values. ``time_ms`` is the time from which times to live count."""
    return [Item(key, _UNSET, row.revision, _ttl_s(row.expires_ms, time_ms)) for key, row in rows]


def value_items(rows: list[tuple[str, Row]], time_ms: int) -> list[Item]:
    return [_value_item(key, row, time_ms) for key, row in rows]


def _value_item(key: str, row: Row, time_ms: int) -> Item:
    value = row.value
    ttl_s = _ttl_s(row.expires_ms, time_ms)
    if isinstance(value, str):
        return Item(key, value, row.revision, ttl_s)
    return Item(key, b64encode(value).decode(), row.revision, ttl_s, BASE64, "bytes")


def _ttl_s(expires_ms: int, time_ms: int) -> float | msgspec.UnsetType:
    """Return a scanned key's remaining time to live in seconds, if it has one.

    The result is never 0, because a key that the scan has found has not expired yet according to the Raft log's clock.
    """
    if not expires_ms:
        return _UNSET
    return max(expires_ms - time_ms, 1) / 1000


class _CachedRow:
    """A stored record and its item. The item is encoded, unless it has a time to live, which each scan sets anew."""

    __slots__ = ("expires_ms", "item", "record", "size_bytes")

    def __init__(self, record: bytes, item: Item, expires_ms: int) -> None:
        self.record = record
        self.item: Any = item
        self.expires_ms = expires_ms
        self.size_bytes = len(item.key) + len(record) + ENTRY_BYTES
        if expires_ms:
            self.size_bytes += sys.getsizeof(item.val)
        else:
            self.item = msgspec.Raw(bytes(memoryview(_encode(item))))  # A copy, without the encoder's spare room.
            self.size_bytes += len(self.item)


class ItemCache:
    """One node's cache of the items of scanned rows."""

    def __init__(self) -> None:
        self._rows: dict[str, _CachedRow] = {}
        self._size_bytes = 0
        self._misses = 0

    def items(self, page: StoredPage, time_ms: int) -> list[Any]:
        """Return the same JSON items as ``value_items(page.rows, time_ms)``. Encode them before the next call."""
        records = page.records
        items: list[Any] = []
        missing: list[int] = []
        for place, key in enumerate(page.keys):
            cached = self._rows.get(key)
            if cached is None or cached.record != records[place]:
                missing.append(place)
                items.append(None)
                continue
            if cached.expires_ms:
                cached.item.ttl = _ttl_s(cached.expires_ms, time_ms)
            items.append(cached.item)
        if missing:
            self._make(page, missing, items, time_ms)
        return items

    def _make(self, page: StoredPage, places: list[int], items: list[Any], time_ms: int) -> None:
        """Put the items of the page's rows at ``places`` into ``items``, and cache as many of them as fit."""
        if self._misses >= MISSES_MAX:
            self._rows = {}
            self._size_bytes = self._misses = 0
        keys = page.keys
        records = page.records
        rows = StoredPage([keys[at] for at in places], [records[at] for at in places], None, page.clock_ms).rows
        for number, place in enumerate(places):
            key, row = rows[number]
            items[place] = item = _value_item(key, row, time_ms)
            if (stale := self._rows.pop(key, None)) is not None:
                self._size_bytes -= stale.size_bytes
            if self._size_bytes >= SIZE_BYTES_MAX:
                self._misses += 1
                continue
            cached = self._rows[key] = _CachedRow(records[place], item, row.expires_ms)
            self._size_bytes += cached.size_bytes
            items[place] = cached.item
