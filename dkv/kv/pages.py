"""Reads one page of a scan: consecutive keys with their values, all from the same version of the state.

The sorted key index (``key_order``) may still list keys that have expired or were removed. Its items are called *names*
here, since not all of them are existing keys.

A page is limited in its number of keys, its size in bytes, and the number of names examined. So reading a page blocks
the node no longer than a large batch does. Because of the limit on names, a page may have few keys or none even though
more pages follow. It still gives the position at which the next page begins.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import chain, islice
from typing import Final

import msgspec

from dkv.kv.commands import FIRST_USER_KEY, VERSION_PREFIX, Dates, Row
from dkv.kv.digest import DIGEST_BYTES
from dkv.kv.key_order import end_of
from dkv.kv.read_views import ReadView
from dkv.kv.rows import Rows
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Page, Query
from dkv.slots import slot_of

PAGE_KEYS_MAX: Final = 1000
"""The maximum number of keys in one page of a scan.

Reading and sending this many keys takes about 2 ms, which is as long as applying the largest log entry.
"""

PAGE_BYTES_MAX = 1024 * 1024
"""The maximum total size of the values in one page of a scan, which equals the default size limit of a single value.

The first row of a page is always returned, even if it is larger.
"""

PAGE_NAMES_MAX = 10_000
"""The maximum number of key index items examined for one page of a scan, including expired and removed keys.

Examining this many takes about 3 ms.
"""

PAGE_SORTED_NAMES_MAX: Final = 100_000
"""The maximum number of keys that the key index may sort for one page of a scan. That takes about 20 ms.

The index sorts each of its chunks when the chunk is first read. A scan with a delimiter jumps from one folder (common
key prefix) to the next, so a single page could otherwise cause many chunks to be sorted.
"""

FOLDER: Final = Row("", 0)

SLICE_NAMES = 256
SLICE_NAMES_MIN: Final = 32
"""The minimum number of keys that a scan fetches from the key index at a time. ``SLICE_NAMES`` is the maximum.

A short page fetches only about as many keys as it needs, because each one may cause a CPU cache miss.
"""


_row = msgspec.msgpack.Decoder(Row).decode
_dates = msgspec.msgpack.Decoder(Dates).decode


def read_page(query: Query, rows: Rows, clock_ms: int, view: ReadView | None = None, visible: bytes = b"") -> Page:
    """Read one page of a scan. If ``view`` is given, read the state as it was when that view was opened.

    In a sharded cluster, ``visible`` selects the slots (hash classes of keys) whose keys may be returned (see
    ``Shard.visible``). An empty ``visible`` selects all slots.
    """
    if view is not None:
        clock_ms = view.clock_ms
        visible = view.visible
    found: list[tuple[str, Row]] = []
    size_bytes = 0
    last = query.after
    names = _names(query, last, rows, view)
    examined = 0
    delimiter = query.delimiter
    sorted_max = rows.order.sorted_names + PAGE_SORTED_NAMES_MAX
    while (name := next(names, None)) is not None:
        examined += 1
        if examined > PAGE_NAMES_MAX and last != _folder_of(last, query):  # The next page would skip that folder.
            return Page(found, last, clock_ms)
        if name == last:  # A duplicate: the key was removed and set again.
            continue
        if visible and not visible[slot_of(name)]:
            last = name
            continue
        record = rows.record(name) if view is None else view.record(name, rows.record(name))
        folder = _folder_of(name, query) if delimiter else None
        keys_only = query.keys_only or folder is not None
        row = None if record is None else _decode(record, keys_only=keys_only)
        if record is not None and row is not None and _is_visible(name, row, clock_ms, view):
            size_bytes += 0 if keys_only else len(record)
            is_long = size_bytes > PAGE_BYTES_MAX or rows.order.sorted_names > sorted_max
            if len(found) == query.limit or (found and is_long):
                return Page(found, found[-1][0] if delimiter else last, clock_ms)
            if folder is not None:
                name = folder
                row = FOLDER
                names = _names(query, folder, rows, view)
            found.append((name, row))
        last = name
    return Page(found, None, clock_ms)


def read_stored_page(query: Query, rows: Rows, clock_ms: int) -> StoredPage | None:
    """The fast path of ``read_page``: read a page of a scan without decoding its rows.

    It handles only the common case, in which all values fit into the page and every key in the index range has a live
    row. The page then has the same content as that of ``read_page``. In any other case it returns None.
    """
    if query.delimiter or query.limit >= PAGE_NAMES_MAX:
        return None
    names = list(islice(_names(query, query.after, rows, None), query.limit + 1))
    records = rows.live_records(names, clock_ms)
    if records is None or sum(map(len, records)) > PAGE_BYTES_MAX or len(set(names)) < len(names):
        return None
    if len(names) <= query.limit:
        return StoredPage(names, records, None, clock_ms, query.keys_only)
    names.pop()  # It only shows that there is a next page.
    records.pop()
    return StoredPage(names, records, names[-1], clock_ms, query.keys_only)


def count_keys(
    prefix: str, after: str, rows: Rows, clock_ms: int, view: ReadView | None, visible: bytes
) -> tuple[int, str | None]:
    """Count the keys with ``prefix`` that sort after the key ``after``.

    Returns ``(count, last)``. ``last`` is None if the count is complete. Otherwise, call this again with ``last`` as
    ``after``, and add up the counts.

    Normally the key index gives the complete count at once. But while slots move between Raft groups, or when very many
    keys have just expired, each key has to be examined, one page per call. The later calls then need a ``view`` of the
    state that the first call saw.
    """
    first = max(_first(prefix, after), FIRST_USER_KEY)
    count = None if visible or view is not None else rows.count_between(first, end_of(prefix), clock_ms)
    if count is not None:
        return count, None
    page = read_page(Query(prefix, after, PAGE_NAMES_MAX, True), rows, clock_ms, view, visible)
    return len(page.rows), page.last


def _folder_of(key: str, query: Query) -> str | None:
    at = key.find(query.delimiter, len(query.prefix)) if query.delimiter and key.startswith(query.prefix) else -1
    return None if at < 0 else key[: at + len(query.delimiter)]


def _first(prefix: str, after: str) -> str:
    return max(prefix, f"{after}\0" if after else "")


def _is_visible(key: str, row: Row, clock_ms: int, view: ReadView | None) -> bool:
    """Return whether a scan may show this row: it has not expired, and no prefix deletion covers it.

    Prefix deletions are checked only when reading through a ``view``. A normal scan never sees the deleted keys,
    because they are removed from the key index at once. A scan through a view does see them, since the view may be
    older than their deletion.
    """
    if row.expires_ms and row.expires_ms <= clock_ms:
        return False
    return view is None or not view.hides(key, row.revision)


def _names(query: Query, after: str, rows: Rows, view: ReadView | None) -> Iterator[str]:
    """Yield the keys in the key index that match ``query`` and sort after ``after``. They may include removed keys.

    If ``after`` is a folder (a key prefix that ends in the query's delimiter), all keys in that folder are skipped.
    """
    first = end_of(after) if after == _folder_of(after, query) else _first(query.prefix, after)
    if first is None:
        return iter(())
    first = max(first, VERSION_PREFIX if query.of_versions else FIRST_USER_KEY)
    end = end_of(query.prefix)
    size = SLICE_NAMES_MIN if query.delimiter else min(SLICE_NAMES, max(SLICE_NAMES_MIN, query.limit + 1))
    names = chain.from_iterable(rows.order.slices(first, end, size))
    if view is None:
        return names
    others = [view.names(first, end, SLICE_NAMES)]
    others += [deletion.order.slices(first, end, SLICE_NAMES) for deletion in rows.deletions]
    return merge(names, *map(chain.from_iterable, others))


def _decode(record: bytes, *, keys_only: bool) -> Row:
    if not keys_only:
        return _row(record[DIGEST_BYTES:])
    dates = _dates(memoryview(record)[DIGEST_BYTES:])
    return Row("", dates.revision, dates.expires_ms)
