"""Pages agree with a sorted dict of what is there, now or when a hold began, whatever is written between them."""

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from dkv.kv import deletions, key_order, pages, read_views, rows, state_machine
from dkv.kv.commands import Batch, Command, Op, Row, encode_batch
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Page, Query
from tests.tiers import scaled

KEYS = [f"{first}{second}" for first in ("a", "b/", "é", "\U0010ffff") for second in ("", "1", "2", "3")]
PREFIXES = ["", "a", "b", "b/", "b/1", "c", "é", "\U0010ffff"]


def apply(machine: KeyValue, *commands: Command, time_ms: int = 0) -> None:
    machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, list(commands))))


def put(key: str, value: str = "v", ttl_ms: int = 0) -> Command:
    return Command(Op.SET, key, value, ttl_ms=ttl_ms)


def live(machine: KeyValue) -> dict[str, Row]:
    return {key: row for key in sorted(KEYS) if (row := machine.get(key)) is not None}


def read_pages(machine: KeyValue, query: Query, hold: ReadView | None = None) -> Iterator[Page]:
    while True:
        page = machine.page(query, hold)
        if hold is None and (stored := machine.stored_page(query)):
            assert Page(stored.rows, stored.last, stored.clock_ms) == page
        yield page
        if page.last is None:
            return
        assert page.last > query.after or page.rows[-1] == (page.last, pages.FOLDER), "a page must get on"
        query = replace(query, after=page.last)


def read_all(machine: KeyValue, query: Query, hold: ReadView | None = None) -> dict[str, Row]:
    found = [row for page in read_pages(machine, query, hold) for row in page.rows]
    assert len(dict(found)) == len(found)
    return dict(found)


def count(machine: KeyValue, prefix: str, hold: ReadView | None = None) -> int:
    total, after = 0, ""
    while after is not None:
        part, after = machine.count_from(prefix, after, hold)
        total += part
    return total


def expected(state: dict[str, Row], query: Query) -> dict[str, Row]:
    chosen = {key: row for key, row in state.items() if key.startswith(query.prefix) and key > query.after}
    for key in list(chosen) if query.delimiter else ():
        name, delimiter, _ = key.removeprefix(query.prefix).partition(query.delimiter)
        if delimiter:
            del chosen[key]
            if (folder := query.prefix + name + delimiter) != query.after:
                chosen[folder] = pages.FOLDER
    return {key: Row("", row.revision, row.expires_ms) for key, row in chosen.items()} if query.keys_only else chosen


COMMANDS = st.builds(
    Command,
    op=st.sampled_from([Op.SET, Op.SET, Op.DELETE]),
    key=st.sampled_from([*KEYS, "\x00member/n1"]),
    value=st.sampled_from(["", "x", "y" * 50, b"\xff"]),
    ttl_ms=st.sampled_from([0, 0, 0, 1, 50, 300]),
)
BATCHES = st.builds(Batch, time_ms=st.sampled_from(range(0, 2000, 37)), commands=st.lists(COMMANDS, max_size=6))
QUERIES = st.builds(
    Query,
    prefix=st.sampled_from(PREFIXES),
    after=st.sampled_from(["", *KEYS]),
    limit=st.integers(1, 4),
    keys_only=st.booleans(),
    delimiter=st.sampled_from(["", "", "/", "a", "/1", "\U0010ffff"]),
)
DELETIONS = st.builds(
    lambda prefix: Batch(0, [Command(Op.DELETE_PREFIX, prefix)]), st.sampled_from([each for each in PREFIXES if each])
)
STEPS = st.one_of(
    BATCHES, BATCHES, DELETIONS, QUERIES, st.sampled_from(["hold", "let go", "checkpoint", "checkpoint ends"])
)
LIMITS = [
    (key_order, "CHUNK_KEYS", 3),
    (pages, "PAGE_NAMES_MAX", 5),
    (pages, "PAGE_BYTES_MAX", 100),
    (pages, "SLICE_NAMES", 2),
    (key_order, "WAITING_MAX", 3),
    (read_views, "RELEASE_STEP", 2),
    (rows, "TABLES", 2),
    (KeyValue, "cleared_rows_max", 1),
    (state_machine, "SWEEP_ROWS_MAX", 2),
    (state_machine, "MERGE_STEP", 1),
]


@given(st.lists(STEPS, max_size=40))
@settings(derandomize=True, max_examples=scaled(500), deadline=None)
def test_pages_match_a_sorted_dict_after_random_operations(steps: list[Batch | Query | str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for module, name, limit in LIMITS:
            patch.setattr(module, name, limit)
        run_script(steps)


def run_script(steps: list[Batch | Query | str]) -> None:
    machine = KeyValue()
    held: list[tuple[ReadView, dict[str, Row]]] = []
    checkpoint: Iterator[bytes] = iter(())
    for step in steps:
        if isinstance(step, Batch):
            apply(machine, *step.commands, time_ms=step.time_ms)
        elif isinstance(step, Query):
            assert read_all(machine, step) == expected(live(machine), step)
            assert count(machine, step.prefix) == sum(key.startswith(step.prefix) for key in live(machine))
            for hold, state in held:
                assert read_all(machine, step, hold) == expected(state, step)
                assert count(machine, step.prefix, hold) == sum(key.startswith(step.prefix) for key in state)
        elif step == "hold":
            held.append((machine.open_view(), live(machine)))
        elif step == "let go" and held:
            list(machine.close_view(held.pop(0)[0]))
        elif step.startswith("checkpoint"):
            list(checkpoint)
            checkpoint = machine.freeze() if step == "checkpoint" else iter(())
    everything = Query("", "", 3, False)
    assert list(read_all(machine, everything).items()) == list(live(machine).items()), "in order"
    for hold, state in held:
        assert list(read_all(machine, everything, hold).items()) == list(state.items())
    list(checkpoint)
    assert read_all(KeyValue.load(machine.freeze()), everything) == live(machine)


def test_counting_keys_and_listing_folders_does_not_read_every_key(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = KeyValue()
    apply(machine, *(put(f"{number % 10}/{number}") for number in range(5000)))
    monkeypatch.setattr(pages, "PAGE_NAMES_MAX", 11)
    assert (machine.count_from("", ""), machine.count_from("3/", "")) == ((5000, None), (500, None))
    page = machine.page(Query("", "", 100, True, "/"))
    assert (page.rows, page.last) == ([(f"{number}/", pages.FOLDER) for number in range(10)], None)


@pytest.mark.parametrize("expired", [3, 3 * deletions.EXPIRED_KEYS_MAX])
def test_expired_keys_are_not_counted_even_before_they_are_removed(
    monkeypatch: pytest.MonkeyPatch, expired: int
) -> None:
    monkeypatch.setattr(state_machine, "SWEEP_ROWS_MAX", 1)
    machine = KeyValue()
    apply(machine, put("b/kept"), *(put(f"a/{number}", ttl_ms=10) for number in range(expired)), time_ms=1)
    apply(machine, put("b/late", ttl_ms=1), time_ms=5000)
    assert (count(machine, ""), count(machine, "a/")) == (2, 0)
    assert list(read_all(machine, Query("", "", 10, True, "/"))) == ["b/"]


def test_a_scan_page_ends_at_the_key_count_limit_or_the_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = KeyValue()
    apply(machine, *(put(f"k{number}", "x" * 100) for number in range(9)))
    assert [len(page.rows) for page in read_pages(machine, Query("k", "", 4, False))] == [4, 4, 1]
    assert [len(page.rows) for page in read_pages(machine, Query("k", "", 3, False))] == [3, 3, 3]
    monkeypatch.setattr(pages, "PAGE_BYTES_MAX", 300)
    assert [len(page.rows) for page in read_pages(machine, Query("k", "", 4, False))] == [2, 2, 2, 2, 1]
    assert [len(page.rows) for page in read_pages(machine, Query("k", "", 9, True))] == [9]
    monkeypatch.setattr(pages, "PAGE_BYTES_MAX", 10)
    assert [len(page.rows) for page in read_pages(machine, Query("k", "", 4, False))] == [1] * 9


def test_a_page_of_expired_keys_ends_early_and_returns_where_to_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_NAMES_MAX", 10)
    monkeypatch.setattr(state_machine, "SWEEP_ROWS_MAX", 0)
    machine = KeyValue()
    apply(machine, *(put(f"k{number:02}", ttl_ms=10) for number in range(25)), put("l"))
    apply(machine, time_ms=1000)
    assert [(len(page.rows), page.last) for page in read_pages(machine, Query("", "", 5, False))] == [
        (0, "k09"),
        (0, "k19"),
        (1, None),
    ]


def test_a_point_in_time_view_is_invalidated_when_it_exceeds_the_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_views, "HELD_BYTES_MAX", 1000)
    machine = KeyValue()
    apply(machine, *(put(f"k{number}") for number in range(20)))
    hold, other = machine.open_view(), machine.open_view()
    apply(machine, put("k0"), put("k0"), put("k0"))
    assert not hold.is_lost
    assert 0 < hold.size_bytes < 200, "only the first change of a key counts"
    list(machine.close_view(other))
    apply(machine, *(put(f"k{number}") for number in range(20)))
    assert hold.is_lost
    assert machine._rows.views == []


def test_a_point_in_time_view_is_invalidated_when_the_state_machine_is_discarded() -> None:
    machine = KeyValue()
    apply(machine, put("k"))
    hold = machine.open_view()
    list(machine.retire())
    assert hold.is_lost


def test_closing_a_large_read_view_frees_it_in_several_steps() -> None:
    machine = KeyValue()
    names = [f"k{number}" for number in range(2000)]
    for _ in range(3):
        apply(machine, *map(put, names))
        names = [f"{name}+" for name in names]
    hold = machine.open_view()
    for length in (0, 1, 2):
        apply(machine, *(put(f"k{number}{'+' * length}") for number in range(2000)))
    assert sum(1 for _ in machine.close_view(hold)) >= 3


def test_a_keys_only_page_omits_the_values() -> None:
    machine = KeyValue()
    apply(machine, put("a", "x" * 10_000), put("b", ttl_ms=5))
    assert machine.page(Query("", "", 9, True)).rows == [("a", Row("", 1)), ("b", Row("", 1, 5))]


def test_a_page_that_was_already_read_is_unaffected_by_later_writes() -> None:
    machine = KeyValue()
    query = Query("", "", 5, False)
    apply(machine, Command(Op.SET, "a", "é"), Command(Op.SET, "b", b"\xff", ttl_ms=50))
    stored = machine.stored_page(query)
    before = machine.page(query).rows
    apply(machine, Command(Op.DELETE, "a"))
    assert [*read_all(machine, query)] == ["b"]
    apply(machine, Command(Op.SET, "a", "again"))
    assert [*read_all(machine, query)] == ["a", "b"]
    assert stored.rows == before
