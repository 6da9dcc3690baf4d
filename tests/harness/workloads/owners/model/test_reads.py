"""Which reads fit an owner's timeline."""

import math
from itertools import accumulate

import pytest
from dkv_harness.workloads.owners.model.operations import Answer, Batch, Command, Item, Listing, Result, Window
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.reads import (
    Miscount,
    blame_key,
    judge_awaited,
    judge_count,
    judge_items,
    judge_listing,
)
from dkv_harness.workloads.owners.model.writes import judge_write

from tests.harness.workloads.owners.model.timelines import after, broken_by, extend, put

OLD = Item(10, "1")
NEW = Item(20, "2")
FIRST = Batch([put("a"), put("b")])
SECOND = Batch([put("a", "2"), put("b", "2")])
"""It is open from 2 s to 2.5 s."""


def at(time_s: float, *, is_one_state: bool = True) -> Window:
    return Window(Promise.READS, time_s, time_s + 0.01, time_s + 0.01, is_one_state, is_strong=True)


def stale_at(time_s: float) -> Window:
    return Window(Promise.STALE_READS, -math.inf, time_s, time_s)


@pytest.mark.parametrize(
    ("window", "items", "promise"),
    [
        (at(1.7), {"a": OLD}, None),
        (at(1.7), {"a": NEW}, Promise.READS),
        (at(2.2), {"a": OLD, "b": OLD}, None),
        (at(2.2), {"a": NEW, "b": NEW}, None),
        (at(2.2), {"a": NEW, "b": OLD}, Promise.ONE_STATE),
        (at(2.2, is_one_state=False), {"a": NEW, "b": OLD}, None),
        (at(2.2), {"a": None}, Promise.READS),
        (at(3), {"a": OLD}, Promise.READS),
        (at(3), {"a": Item(20, b"2")}, Promise.READS),
        (at(3), {"a": Item(20, created=10, ttl_s=math.inf)}, None),
        (at(3), {"a": Item(20, created=20)}, Promise.READS),
        (at(3), {"a": Item(20, ttl_s=5)}, Promise.TTL),
        (at(3), {"never written": OLD}, Promise.READS),
        (stale_at(3), {"a": None, "b": None}, None),
        (stale_at(3), {"a": None, "b": OLD}, Promise.ONE_STATE),
        (stale_at(3), {"a": Item(10, "2")}, Promise.STALE_READS),
    ],
)
def test_a_read_concurrent_with_two_batches_must_see_a_state_that_existed_during_the_read(
    window: Window, items: dict, promise: Promise | None
) -> None:
    assert broken_by(judge_items, after(FIRST, SECOND), window, items) is promise


@pytest.mark.parametrize(("is_atomic", "promise"), [(True, Promise.READS), (False, None)])
def test_seeing_one_key_of_a_batch_requires_seeing_the_others_only_if_the_batch_is_atomic(
    is_atomic: bool, promise
) -> None:
    timeline = after(FIRST, Batch(SECOND.commands, is_atomic), is_sharded=True)
    judge_items(timeline, at(2.1), {"a": NEW})
    assert broken_by(judge_items, timeline, at(2.2), {"b": OLD}) is promise


@pytest.mark.parametrize(("applied", "promise"), [([SECOND], None), ([], Promise.READS)], ids=["answered", "refused"])
def test_reading_the_value_of_a_pending_write_is_a_violation_if_that_write_is_later_refused(
    applied: list, promise
) -> None:
    timeline = after(FIRST)
    timeline.open()
    timeline.when_settled(lambda: judge_items(timeline, at(2.2), {"a": NEW}))
    assert broken_by(extend(timeline, *applied).settle) is promise


@pytest.mark.parametrize(
    ("time_s", "item", "clocks_right_until_s", "promise"),
    [
        (10.9, None, math.inf, Promise.READS),
        (10.9, None, 5, None),
        (11, None, math.inf, None),
        (500, OLD, math.inf, None),
        (2, Item(10, ttl_s=9), math.inf, None),
        (2, Item(10, ttl_s=3), math.inf, Promise.TTL),
        (2, Item(10, ttl_s=math.inf), 0, Promise.TTL),
    ],
)
def test_a_key_with_a_ttl_must_be_readable_before_the_ttl_ends(time_s, item, clocks_right_until_s, promise) -> None:
    timeline = after(put("a", ttl_s=10), clocks_right_until_s=clocks_right_until_s)
    assert broken_by(judge_items, timeline, at(time_s), {"a": item}) is promise


@pytest.mark.parametrize(
    ("gaps_s", "clocks_right_until_s", "promise"),
    [
        pytest.param([0.2] * 20, math.inf, None, id="a little late"),
        pytest.param([0.2] * 40, math.inf, Promise.EXPIRY, id="missed"),
        pytest.param([0.2] * 40, 3, None, id="slow clock"),
        pytest.param([0.7] * 100, math.inf, None, id="starved"),
        pytest.param([0.3, 0.3, 0.3, 2] * 50, math.inf, None, id="ever new leaders"),
    ],
)
def test_a_late_expiry_is_a_violation_only_if_the_cluster_served_steadily_long_after_the_ttl(
    gaps_s, clocks_right_until_s, promise
) -> None:
    timeline = after(put("a", ttl_s=1), clocks_right_until_s=clocks_right_until_s)

    def keep_reading() -> None:
        for time_s in accumulate(gaps_s, initial=2):
            judge_items(timeline, at(time_s), {"a": OLD})

    assert broken_by(keep_reading) is promise


def test_only_a_wait_request_concurrent_with_a_batch_is_allowed_to_see_a_half_applied_batch() -> None:
    timeline = after()
    batch = Batch([put("a"), Command("delete", "a")])
    judge_write(timeline, batch, Answer([Result(False, 10, "1"), Result(True, 10)]), 1, 2)
    assert broken_by(judge_awaited, timeline, at(1.5), "a", OLD) is None
    assert broken_by(judge_awaited, timeline, at(2.5), "a", OLD) is Promise.READS
    assert broken_by(judge_items, timeline, at(1.5), {"a": OLD}) is Promise.READS


def test_an_expired_key_that_reappears_is_a_violation_except_in_a_stale_read() -> None:
    timeline = after(put("a", ttl_s=1))
    judge_items(timeline, at(3), {"a": None})
    assert broken_by(judge_items, timeline, stale_at(4), {"a": OLD}) is None
    assert broken_by(judge_items, timeline, at(4), {"a": OLD}) is Promise.EXPIRY
    assert broken_by(judge_count, timeline, at(4), "", 1) is Promise.COUNTS
    assert broken_by(judge_write, timeline, put("a"), Answer([Result(True, 20, "1")]), 4, 5) is Promise.EXPIRY


@pytest.mark.parametrize(
    ("keys", "options", "promise"),
    [
        ("a b/1 c", {}, None),
        ("a b/1 c due/1", {}, None),
        ("a c", {}, Promise.READS),
        ("a b/1", {}, Promise.READS),
        ("a b/1", {"is_complete": False}, None),
        ("a a b/1 c", {}, Promise.SCANS),
        ("b/1 c", {"after": "a"}, None),
        ("a b/1 c", {"after": "a"}, Promise.SCANS),
        ("a c", {"delimiter": "/", "folders": ["b/"]}, None),
        ("a c", {"delimiter": "/", "folders": ["b/", "due/"]}, None),
        ("a c", {"delimiter": "/", "folders": ["b/", "e/"]}, Promise.COUNTS),
        ("a c", {"delimiter": "/"}, Promise.COUNTS),
        ("a b/1 c", {"delimiter": "/", "folders": ["b/"]}, Promise.COUNTS),
    ],
)
def test_a_scan_result_is_judged_against_the_keys_that_should_exist(
    keys: str, options: dict, promise: Promise | None
) -> None:
    timeline = after(Batch([put("a"), put("b/1"), put("c"), put("due/1", ttl_s=1)]))
    listing = Listing("", [(key, OLD) for key in keys.split()], **options)
    assert broken_by(judge_listing, timeline, at(3), listing) is promise


@pytest.mark.parametrize(
    ("window", "counts"), [(at(1.2), [0, 2]), (at(1.2, is_one_state=False), [0, 1, 2]), (at(2), [2])]
)
def test_a_count_concurrent_with_a_batch_must_match_a_state_that_existed_during_the_count(
    window: Window, counts: list[int]
) -> None:
    assert [count for count in range(4) if not broken_by(judge_count, after(FIRST), window, "", count)] == counts


def test_a_scan_of_several_pages_is_not_taken_as_proof_that_a_pending_write_was_applied() -> None:
    timeline = after(FIRST, Command("delete", "a"))
    pages = Window(Promise.READS, 0.9, 2.1, 2.1, is_one_state=False)
    judge_items(timeline, pages, {"a": None, "b": OLD})
    assert broken_by(judge_items, timeline, at(2.2), {"a": OLD}) is None


def test_a_key_missing_from_a_scan_is_reported_as_a_lost_write_instead_of_an_expiry() -> None:
    with pytest.raises(Broken, match=r"acknowledged writes.* a scan at 2.010 s shows 'a' as missing"):
        judge_listing(after(put("a", ttl_s=10)), at(2), Listing("", [], is_complete=True))


@pytest.mark.parametrize(
    ("scanned", "key", "finding"),
    [
        ({"a"}, "b", "a later scan lacks 'b'"),
        ({"a", "b", "c"}, "c", "has 'c', which was deleted"),
        ({"a", "b"}, "", "}"),
    ],
)
def test_a_wrong_count_names_the_key_that_a_later_scan_shows_to_be_at_fault(scanned, key, finding) -> None:
    timeline = after(Batch([put("a"), put("b"), put("c")]), Command("delete", "c"))
    with pytest.raises(Miscount) as raised:
        judge_count(timeline, at(9), "", 7)
    blame_key(timeline, raised.value, scanned)
    assert raised.value.key == key
    assert "'' counts 7 keys, outside the bounds {(2, 2)}" in str(raised.value)
    assert finding in str(raised.value)
