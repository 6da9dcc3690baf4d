"""Reads one page of a scan: consecutive keys with their values, all from one state.

A page is limited in keys, in bytes and in the index items that are examined, so that it holds up the node no longer
than a large batch does. The sorted index of keys (``key_order``) may still list expired and removed keys, so its items
are called *names*, and only some of them yield a row. So a page may have few keys or none, and still say where the next
page begins.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import chain, islice
from typing import Final

import msgspec

from dkv.kv.commands import Dates, Row
from dkv.kv.digest import DIGEST_BYTES
from dkv.kv.key_order import end_of
from dkv.kv.read_views import ReadView
from dkv.kv.rows import Rows
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Page, Query
from dkv.slots import slot_of

PAGE_KEYS_MAX: Final = 1000
"""The most keys in a page. Reading and answering this many takes some 2 ms, as long as applying the largest entry."""

PAGE_BYTES_MAX = 1024 * 1024
"""The size limit of a page's values together, equal to that of a single value. The first row is always served, however
large.
"""

PAGE_NAMES_MAX = 10_000
"""The most names examined for one page, whether they have a row or not. That takes some 3 ms."""

PAGE_SORTED_NAMES_MAX: Final = 100_000
"""A page of folders ends once this many names had to be sorted for it, which takes some 20 ms. Each folder may lie in
another chunk of the index, and a chunk is sorted when it is first read.
"""

FOLDER: Final = Row("", 0)

SLICE_NAMES = 256
SLICE_NAMES_MIN: Final = 32
"""Names are fetched from the index in slices of ``SLICE_NAMES_MIN`` to ``SLICE_NAMES``. A short page fetches only about
as many as it needs, since each may be a cache miss.
"""


_row = msgspec.msgpack.Decoder(Row).decode
_dates = msgspec.msgpack.Decoder(Dates).decode


def read_page(query: Query, rows: Rows, clock_ms: int, view: ReadView | None = None, visible: bytes = b"") -> Page:
    """Read a page of the current state or, if ``view`` is given, of the state when that view was opened.

    In a sharded cluster, ``visible`` says which slots' keys may be shown (see ``Shard.visible``); empty means all.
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
    """Read the usual page without decoding it: one whose values all fit, and in which each name yields a row.

    Returns None for any other page, and else what ``read_page`` would find.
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
    """Count the keys with ``prefix`` after the key ``after``. Returns a number, and None or where to go on counting.

    The index gives the whole number at once. Only while slots move, or a great many keys have just expired, does each
    key have to be examined, a page at a time. Later pages need a ``view`` of the first one's state.
    """
    count = None if visible or view is not None else rows.count_between(_first(prefix, after), end_of(prefix), clock_ms)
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
    """Whether the row belongs on the page: it has not expired, and no deleted prefix hides it.

    Hidden rows are not in the current index, so only a view needs the second check. A view's names include the hidden
    keys, since the view may be older than their deletion.
    """
    if row.expires_ms and row.expires_ms <= clock_ms:
        return False
    return view is None or not view.hides(key, row.revision)


def _names(query: Query, after: str, rows: Rows, view: ReadView | None) -> Iterator[str]:
    """The query's names after the key ``after`` or, if that is a folder, after all its keys."""
    first = end_of(after) if after == _folder_of(after, query) else _first(query.prefix, after)
    if first is None:
        return iter(())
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
