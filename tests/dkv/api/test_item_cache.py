"""The cache of scanned rows never changes a reply, and stays within its size."""

from random import Random

import pytest
from msgspec.json import decode, encode

from dkv.api import item_cache
from dkv.api.item_cache import ItemCache, value_items
from dkv.kv.pages import read_stored_page
from dkv.kv.rows import Rows
from dkv.kv.structs import Query


def page_of(rows, prefix=""):
    return read_stored_page(Query(prefix, "", 5, False), rows, 0)


@pytest.mark.parametrize("size_bytes_max", [1_000, 10**6])
def test_a_scan_page_encodes_the_same_with_and_without_the_item_cache(monkeypatch, size_bytes_max):
    monkeypatch.setattr(item_cache, "SIZE_BYTES_MAX", size_bytes_max)
    monkeypatch.setattr(item_cache, "MISSES_MAX", 20)
    rng = Random(1)
    rows = Rows()
    cache = ItemCache()
    for now_ms in range(1, 400):
        rows.put(rng.choice("bcdefghi"), rng.choice(["", 'é"\n', b"\xff"]), now_ms, rng.choice([0, 0, 999]), now_ms)
        page = read_stored_page(Query("", rng.choice("abcdefghi"), rng.randint(1, 5), False), rows, now_ms)
        assert encode(cache.items(page, now_ms)) == encode(value_items(page.rows, now_ms))
        assert len(cache._rows) <= size_bytes_max // item_cache.ENTRY_BYTES + 1


@pytest.mark.parametrize("expires_ms", [0, 5000])
def test_the_item_of_a_cached_row_is_not_made_again(expires_ms):
    rows = Rows()
    rows.put("a", "x", 1, expires_ms, 0)
    cache = ItemCache()
    assert cache.items(page_of(rows), 0)[0] is cache.items(page_of(rows), 0)[0]


def test_a_cached_row_shows_the_time_that_is_left_now_and_never_zero():
    rows = Rows()
    rows.put("a", "x", 1, 5000, 0)
    cache = ItemCache()
    shown = [decode(encode(cache.items(page_of(rows), time_ms)))[0]["ttl"] for time_ms in (0, 1500, 5000, 6000)]
    assert shown == [5.0, 3.5, 0.001, 0.001]


def test_renewed_keys_do_not_fill_the_cache(monkeypatch):
    monkeypatch.setattr(item_cache, "SIZE_BYTES_MAX", 1000)
    rows = Rows()
    cache = ItemCache()
    for expires_ms in range(5000, 5100):
        rows.put("renewed", "x", 1, expires_ms, 0)
        cache.items(page_of(rows), 0)
    rows.put("other", "x", 2, 0, 0)
    assert cache.items(page_of(rows, "other"), 0)[0] is cache.items(page_of(rows, "other"), 0)[0]
