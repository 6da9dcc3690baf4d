"""What the state machine records for a command with a note, and that nobody else sees it."""

import random
from collections.abc import Iterator
from itertools import product

import msgspec
import pytest

from dkv.kv import blocks, counters, features
from dkv.kv.batches import size_bytes
from dkv.kv.commands import Batch, Code, Command, MarkedId, Op, Result, Row, encode_batch, note_of
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Branch, Verdict, Vote, VoteKind
from dkv.kv.sharded.votes import divide, verdict_of
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Compare, CompareTarget, Query, Relation, Transaction
from dkv.kv.transactions import command_of
from dkv.kv.versions import names, recording, stored
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.recording import GRACE_MS, NEW_LENGTH_MAX, VERSIONS_MAX
from dkv.kv.versions.rules import Rule, Rules
from dkv.slots import slot_of
from tests.dkv.kv.changes import CLOCK, apply, delete_prefix, put
from tests.tiers import scaled

KEEP_MS = 60_000
KEPT = Retentions([Rules({"c/": Rule(KEEP_MS), "d/x": Rule(KEEP_MS)})])
SPARSE = Retentions([Rules({"c/": Rule(KEEP_MS)})], is_sparse=True)
ABSENT = Compare("c/a", CompareTarget.REVISION, Relation.EQUAL, 0)


def write(machine: KeyValue, *commands: Command, time_ms: int = 0, kept: Retentions = KEPT) -> list[Result]:
    return apply(machine, *kept.noted(commands, "ann", 1000 + machine.applied_index), time_ms=time_ms)


def versions(machine: KeyValue, prefix: str = "") -> Iterator[tuple[str, stored.Version]]:
    after = ""
    while after is not None:
        page = machine.page(Query(names.under(prefix), after, 1000, False, of_versions=True))
        yield from ((names.key_in(name), stored.decode(row.value)) for name, row in page.rows)
        after = page.last


def recorded(machine: KeyValue) -> list[tuple[str, object, object]]:
    return [(key, each.old and each.old.value, each.new) for key, each in versions(machine)]


def filled() -> KeyValue:
    machine = KeyValue()
    apply(machine, put("c/a", "1"), put("c/t", "1", ttl_ms=5000), put("d/x1", "1"), put("d/y", "1"), put("e", "1"))
    return machine


@pytest.mark.parametrize(
    ("command", "changes"),
    [
        (put("c/a", "2"), [("c/a", "1", "2")]),
        (put("c/a", "1"), [("c/a", "1", "1")]),
        (put("c/new", b"\xff"), [("c/new", None, b"\xff")]),
        (Command(Op.SET, "c/a", "2", id="once"), [("c/a", "1", "2")]),
        (Command(Op.SET, "c/a", "2", id=MarkedId(("token", "once"), 100)), [("c/a", "1", "2")]),
        (Command(Op.SET_KEEPING_TTL, "c/t", "2"), [("c/t", "1", "2")]),
        (Command(Op.INCR, "c/a", counters.encode(4, None, None)), [("c/a", "1", "5")]),
        (Command(Op.DELETE, "c/a"), [("c/a", "1", None)]),
        (Command(Op.RENEW, "c/a", ttl_ms=9), [("c/a", "1", "1")]),
        (delete_prefix("c/a"), [("c/a", "1", None)]),
        (delete_prefix("d"), [("d/x1", "1", None)]),
        (command_of(Transaction([], [put("c/a", "2"), put("e", "2")])), [("c/a", "1", "2")]),
        (command_of(Transaction([ABSENT], [put("c/a", "2")], [put("d/x1", "3")])), [("d/x1", "1", "3")]),
        (put("e", "2"), []),
        (put("c/a", "2", cas=0), []),
        (Command(Op.INCR, "c/a", counters.encode(4, None, 2)), []),
        (Command(Op.DELETE, "c/none"), []),
        (Command(Op.GET, "c/a"), []),
        (Command(Op.RENEW, "c/t", ttl_ms=9), []),
        (command_of(Transaction([ABSENT], [put("c/a", "2")])), []),
    ],
)
def test_each_change_of_a_kept_key_is_recorded_and_the_result_is_the_same_as_without_history(command, changes):
    machine, plain = filled(), filled()
    assert write(machine, command) == apply(plain, command)
    assert recorded(machine) == changes
    everything = Query("", "", 1000, False)
    assert (machine.page(everything), machine.count) == (plain.page(everything), plain.count)
    assert list(machine.history.keys_between(0, 9)) == list(plain.history.keys_between(0, 9))
    (noted,) = KEPT.noted([command], "ann", 2**60)
    assert len(encode_batch(Batch(0, [noted]))) - len(encode_batch(Batch(0, []))) <= size_bytes(noted)


@pytest.mark.parametrize(
    ("command", "is_recorded"),
    [
        (put("c/a", "1"), False),
        (put("c/t", "1", ttl_ms=9000), False),
        (Command(Op.SET, "c/a", "1", id=MarkedId("once", 100)), False),
        (Command(Op.SET_KEEPING_TTL, "c/t", "1"), False),
        (Command(Op.INCR, "c/a", counters.encode(0, None, None)), False),
        (Command(Op.RENEW, "c/t", ttl_ms=9), False),
        (command_of(Transaction([], [put("c/a", "1")])), False),
        (put("c/a", "2"), True),
        (put("c/a", b"1"), True),
        (put("c/a", "1", ttl_ms=9000), True),
        (put("c/t", "1"), True),
        (put("c/new", "1"), True),
        (Command(Op.RENEW, "c/a", ttl_ms=9), True),
        (Command(Op.DELETE, "c/a"), True),
    ],
)
def test_at_level_9_only_a_new_value_or_a_gained_or_lost_ttl_is_recorded(command, is_recorded):
    machine, plain, divided = filled(), filled(), filled()
    assert write(machine, command, kept=SPARSE) == apply(plain, command)
    (noted,) = SPARSE.noted([command], "ann", 2**60)
    apply(divided, *divide([noted], lambda slot: 1, [1])[1].commands())
    assert machine.versions_count == divided.versions_count == is_recorded
    assert len(encode_batch(Batch(0, [noted]))) - len(encode_batch(Batch(0, []))) <= size_bytes(noted)


def test_below_level_9_a_note_is_encoded_as_the_previous_release_expects():
    (noted,) = KEPT.noted([put("c/a")], "ann", 7)
    assert msgspec.to_builtins(noted.id) == {"i": "", "m": -1, "n": ["ann", 7, {"": KEEP_MS}]}


@pytest.mark.parametrize("ttls_ms", [(5000, 0), (0, 5000)])
def test_two_sets_of_one_batch_that_differ_only_in_their_ttl_are_two_sets(ttls_ms):
    machine = KeyValue()
    write(machine, *(put("c/a", "1", ttl_ms=ttl_ms) for ttl_ms in ttls_ms))
    found = [(each.new_ttl_ms, each.is_renewal) for _, each in versions(machine)]
    assert found == [(ttl_ms, False) for ttl_ms in reversed(ttls_ms)]


def test_the_stored_result_of_a_deletion_across_groups_comes_before_a_refusal_to_record_it():
    stored_result = Result(Code.OK, 7, True, 3)
    votes = [Vote(VoteKind.READY, earlier=each) for each in (Result(Code.TOO_LARGE, 0, False), stored_result)]
    assert verdict_of(votes) == verdict_of(votes[::-1]) == Verdict(Branch.NONE, stored_result)


@pytest.mark.parametrize("command", [Command(Op.SET, "c/a", "2", id="once"), delete_prefix("c/", id="once")])
def test_a_retry_records_nothing_although_it_has_another_note(command):
    machine = filled()
    first = write(machine, command)
    write(machine, put("c/a", "3"))
    before = recorded(machine)
    assert write(machine, command) == first
    assert recorded(machine) == before


def test_an_expiry_records_nothing_and_the_next_set_has_no_old_value():
    machine = filled()
    write(machine, put("c/t", "2"), time_ms=6000)
    assert recorded(machine) == [("c/t", None, "2")]


def test_a_version_has_the_whole_old_value_and_the_beginning_of_the_new_one():
    machine = KeyValue()
    write(machine, put("c/a", "x" * 5000, ttl_ms=9000))
    write(machine, put("c/a", "short"), time_ms=1000)
    (_, second), (_, first) = versions(machine)
    assert (first.new, first.is_truncated, first.new_ttl_ms) == ("x" * NEW_LENGTH_MAX, True, 9000)
    assert second == stored.Version(1, 1001, 2, 1000, 1, "ann", 0, False, Row("x" * 5000, 1, 8000), "short", 0, False)


@pytest.mark.parametrize("secret", ["", "secret", "secret" * 50_000], ids=len)
def test_a_checkpoint_without_its_recent_changes_has_the_same_size_and_state_but_no_purged_value(secret):
    machine = KeyValue()
    apply(machine, put(features.KEY, str(features.KEPT_HISTORY)))
    for value in (secret, "other") if secret else ():
        write(machine, put("c/a", value))
    apply(machine, delete_prefix(names.stem_of("c/a")))
    saved = list(machine.freeze())
    blanked = [blocks.without_recent_changes(block) for block in saved]
    assert [b"secret" in b"".join(each) for each in (saved, blanked)] == [bool(secret), False]
    assert [*map(len, blanked)] == [*map(len, saved)]
    assert KeyValue.load(iter(blanked)).digest() == machine.digest()


def test_a_busy_key_displaces_only_its_own_versions():
    machine = KeyValue()
    write(machine, put("c/a"), put("c/ab"))
    for number in range(2 * VERSIONS_MAX):
        write(machine, put("c/a", str(number)))
    numbers = [(key, each.number) for key, each in versions(machine)]
    assert numbers == [*(("c/a", number) for number in range(2 * VERSIONS_MAX, VERSIONS_MAX, -1)), ("c/ab", 0)]
    assert (machine.versions_count, machine.count_versions("c/ab"), machine.count) == (VERSIONS_MAX + 1, 1, 2)


def test_versions_expire_oldest_first_even_after_a_shorter_retention_and_watchers_hear_nothing():
    machine = KeyValue()
    write(machine, put("c/a", "1"))
    write(machine, put("c/a", "2"), put("c/b", "2"), kept=Retentions([Rules({"c/": Rule(1000)})]))
    assert machine.only_versions_expire
    apply(machine, CLOCK, time_ms=KEEP_MS + GRACE_MS - 1)
    assert recorded(machine) == [("c/a", "1", "2"), ("c/a", None, "1")]
    apply(machine, CLOCK, time_ms=KEEP_MS + GRACE_MS + 100)
    assert (machine.versions_count, machine.versions_bytes, machine.next_expiry_ms()) == (0, 0, None)
    assert list(machine.history.keys_between(2, machine.revision)) == []
    assert machine.history.reaches(Place(2))


@pytest.mark.parametrize("prefix", ["", "\0", "\0~", names.under("c/")])
@pytest.mark.parametrize("delimiter", ["", "/"])
def test_no_scan_or_count_shows_versions(prefix, delimiter):
    machine = KeyValue()
    write(machine, put("c/a"))
    view = machine.open_view()
    write(machine, Command(Op.DELETE, "c/a"))
    query = Query(prefix, "", 1000, True, delimiter)
    assert (machine.page(query).rows, machine.count_from(prefix, ""), machine.count) == ([], (0, None), 0)
    assert (machine.stored_page(query) or machine.page(query)).rows == []
    assert len(machine.page(query, view).rows) == (prefix == "")


@pytest.mark.parametrize("key", ["c/a", "c/{tag}a", "c/{", "c/}{}", "c/\0", "c/grün/🟢", "c/" + "k" * 4094])
def test_the_versions_of_any_key_are_in_its_slot_and_name_it(key):
    stem = names.stem_of(key)
    ordered = [names.newest(stem), names.numbered(stem, 100), names.numbered(stem, 99), names.numbered(stem, 0)]
    assert ordered == sorted(ordered)
    assert {(slot_of(name), names.key_in(name)) for name in ordered} == {(slot_of(key), key)}
    assert [names.number_in(name) for name in ordered] == [None, 100, 99, 0]


@pytest.mark.parametrize(
    ("count", "value_bytes", "is_refused"),
    [
        (recording.DELETED_KEYS_MAX, 1, False),
        (recording.DELETED_KEYS_MAX + 1, 1, True),
        (7, 2**20, False),
        (8, 2**20, True),
    ],
)
def test_a_prefix_deletion_that_is_too_large_to_record_changes_nothing(count, value_bytes, is_refused):
    machine = KeyValue()
    apply(machine, *(put(f"c/{number}", "v" * value_bytes) for number in range(count)), put("c-not-kept"))
    (result,) = write(machine, delete_prefix("c", id="once"))
    expected = (Code.TOO_LARGE, count + 1, 0, 0) if is_refused else (Code.OK, 0, count, 1)
    assert (result.code, machine.count, machine.versions_count, machine.ids_count) == expected


def test_the_retry_of_a_prefix_deletion_gets_its_result_even_if_the_prefix_has_become_too_large():
    machine = filled()
    first = write(machine, delete_prefix("c/", id="once"))
    apply(machine, *(put(f"c/{number}") for number in range(recording.DELETED_KEYS_MAX + 1)))
    assert write(machine, delete_prefix("c/", id="once")) == first


@pytest.mark.parametrize("command", [put("c/a"), delete_prefix("c"), command_of(Transaction([], [], [put("c/a")]))])
def test_a_note_by_older_rules_is_noticed(command):
    shorter = Retentions([Rules({"c/": Rule(KEEP_MS - 1)})])
    longer = Retentions([Rules({"c": Rule(KEEP_MS + 1)})])
    assert KEPT.may_concern([put("e"), command] if command.op is Op.SET else [command])
    notes = [command, *shorter.noted([command], "", 0), *KEPT.noted([command], "", 0), *longer.noted([command], "", 0)]
    assert [KEPT.lacks_note(each) for each in notes] == [True, True, False, False]


@pytest.mark.parametrize("prefixes", [("b",), ("a/", "b", "c/d"), ("\U0010ffff",)])
def test_the_fast_test_finds_a_kept_key_at_any_place_of_a_batch(prefixes):
    retentions = Retentions([Rules(dict.fromkeys(prefixes, Rule(KEEP_MS)))])
    for keys in product(("a", "a/", "a0", "b", "bb", "c", "c/d1", "d", "\U0010ffffa"), repeat=3):
        assert retentions.may_concern([*map(put, keys)]) == any(key.startswith(prefixes) for key in keys), keys


def test_overlapping_sets_of_rules_keep_every_key_of_each_for_the_longest_time():
    both = Retentions([Rules({"a/b": Rule(5), "c": Rule(1)}), Rules({"a/": Rule(2), "c": Rule(3)})])
    noted = both.noted([put(key) for key in ("a", "a/b1", "a/c", "b", "c1")], "", 0)
    assert [(note := note_of(each)) and note.kept[""] for each in noted] == [None, 5, 5, None, 3]


@pytest.mark.plain
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_versions_match_a_plain_model_across_checkpoints_and_purges(seed, monkeypatch):
    monkeypatch.setattr(KeyValue, "cleared_rows_max", 2)
    monkeypatch.setattr(recording, "VERSIONS_MAX", 4)
    rng = random.Random(seed)
    keys = ["c/a", "c/ab", "c/b", "c/{t}", "d/x", "e"]
    machine, loaded = KeyValue(), KeyValue()
    values: dict[str, str] = {}
    model: dict[str, list] = {key: [] for key in keys}
    for step in range(120):
        key, prefix, chance = rng.choice(keys), rng.choice(["c", "c/a", "d"]), rng.random()
        before = dict(values)
        if chance < 0.7:
            command, values[key] = put(key, str(step)), str(step)
        elif chance < 0.8:
            command = Command(Op.DELETE, key)
            values.pop(key, None)
        elif chance < 0.9:
            command = delete_prefix(prefix)
            values = {each: value for each, value in values.items() if not each.startswith(prefix)}
        else:
            command = delete_prefix(names.under(prefix))
            model |= {each: [] for each in keys if each.startswith(prefix)}
        for each in keys[:-1]:
            if before.get(each) != values.get(each):
                model[each] = [(each, before.get(each), values.get(each)), *model[each]][:4]
        assert write(machine, command) == write(loaded, command)
        if rng.random() < 0.2:
            loaded = KeyValue.load(loaded.freeze())
        assert recorded(machine) == recorded(loaded) == [change for each in keys for change in model[each]]
        assert machine.count == loaded.count == len(values)
        figures = [(each.digest(), each.versions_count, each.versions_bytes) for each in (machine, loaded)]
        assert figures[0] == figures[1]
