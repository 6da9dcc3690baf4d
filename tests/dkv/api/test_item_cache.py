"""The cache of scanned rows never changes a reply, and stays within its size."""

from random import Random

import pytest
from msgspec.json import encode

from dkv.api import item_cache
from dkv.kv.pages import read_stored_page
from dkv.kv.rows import Rows
from dkv.kv.structs import Query


@pytest.mark.parametrize("size_bytes_max", [1_000, 10**6])
def test_a_scan_page_encodes_the_same_with_and_without_the_item_cache(monkeypatch, size_bytes_max):
    def items_of(found):
        return [(key, row.value, row.revision, row.expires_ms and row.expires_ms - now_ms) for key, row in found]

    monkeypatch.setattr(item_cache, "SIZE_BYTES_MAX", size_bytes_max)
    monkeypatch.setattr(item_cache, "MISSES_MAX", 20)
    rng = Random(1)
    rows = Rows()
    cache = item_cache.ItemCache()
    for now_ms in range(1, 400):
        rows.put(rng.choice("bcdefghi"), rng.choice(["", 'é"\n', b"\xff"]), now_ms, rng.choice([0, 0, 999]), now_ms)
        page = read_stored_page(Query("", rng.choice("abcdefghi"), rng.randint(1, 5), False), rows, now_ms)
        assert encode(cache.items(page, items_of)) == encode(items_of(page.rows))
        assert len(cache._items) <= size_bytes_max // item_cache.ENTRY_BYTES + 1


def test_a_cached_row_is_not_encoded_again():
    rows = Rows()
    rows.put("a", "x", 1, 0, 0)
    page = read_stored_page(Query("", "", 5, False), rows, 0)
    cache = item_cache.ItemCache()
    cache.items(page, lambda _: ["first"])
    assert encode(cache.items(page, lambda _: ["second"])) == b'["first"]'
