"""Replaying the changes behind any place onto the state as of there gives the state: the law that watchers live by."""

import random
from itertools import combinations

import pytest

from dkv.kv import features
from dkv.kv import history as history_module
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.history import CLEARED, DELETED, EXPIRED, SEGMENTS_PER_READ, Change, History, Place
from dkv.kv.state_machine import KeyValue
from tests.dkv.kv.changes import concerns
from tests.tiers import scaled

ALL = 10**9


def rows(machine: KeyValue) -> dict[str, bytes]:
    """Users' rows as they lie in the tables, expired ones included until they are swept; not those that went with their
    prefix."""
    hidden_by = machine._rows._hidden_by
    return {key: record for key, record in machine._rows.records() if key >= "\x01" and not hidden_by(key, record)}


def replay(state: dict[str, bytes], changes: list[Change]) -> dict[str, bytes]:
    state = dict(state)
    for change in changes:
        if change.record == CLEARED:
            left = {key: record for key, record in state.items() if not key.startswith(change.key)}
            assert left != state, "a prefix without keys is no news"
            state = left
        elif change.record in (DELETED, EXPIRED):
            del state[change.key]  # raises if the key was not there: each end is told once, of what there was
        else:
            state[change.key] = change.record
    return state


def read_all(history: History, place: Place, prefix: str = "", until: int = ALL, count_max: int = 7) -> list[Change]:
    found: list[Change] = []
    while place != Place(until):
        some, place = history.read(place, prefix, until, count_max)
        found += some
    return found


def apply(machine: KeyValue, index: int, time_ms: int, *commands: Command) -> None:
    machine.apply(index, encode_batch(Batch(time_ms, list(commands))))


def test_the_history_lists_the_key_changes_of_a_log_entry_in_order() -> None:
    machine = KeyValue()
    apply(machine, 2, 1, Command(Op.SET, "a", "1"), Command(Op.SET, "b", "1", ttl_ms=1), Command(Op.SET, "\0own", "x"))
    apply(machine, 3, 2, Command(Op.SET, "b", "2"), Command(Op.DELETE, "a"), Command(Op.DELETE, "none"))
    apply(machine, 4, 3, Command(Op.SET, "a", "3", cas=5), Command(Op.GET, "b"), Command(Op.CLOCK))
    told = [(change.place, change.key, change.record) for change in read_all(machine.history, Place(0))]
    (_, _, a), (_, _, b), _, (_, _, newer), _ = told
    assert told == [
        (Place(2, 1), "a", a),
        (Place(2), "b", b),
        (Place(3, 1), "b", EXPIRED),  # replaced before it was swept
        (Place(3, 2), "b", newer),
        (Place(3), "a", DELETED),
    ]
    assert read_all(machine.history, Place(3, 1), "b")[0].place == Place(3, 2)
    assert newer is machine._rows._tables[hash("b") % 127]["b"], "history and table share their bytes"


def test_an_expiry_appears_in_the_history_when_the_expired_key_is_removed() -> None:
    machine = KeyValue()
    apply(machine, 2, 1, Command(Op.SET, "a", "1", ttl_ms=5), Command(Op.SET, "b", "1", ttl_ms=5))
    apply(machine, 3, 1000, Command(Op.CLOCK))
    assert {change.key for change in read_all(machine.history, Place(2)) if change.record is EXPIRED} == {"a", "b"}


@pytest.mark.parametrize("seed", range(scaled(12)))
def test_replaying_the_history_onto_an_earlier_state_gives_the_current_state(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", rng.choice([1, 5, 100]))
    monkeypatch.setattr(history_module, "CHANGES_MAX", rng.choice([50, 200, 10**6]))
    monkeypatch.setattr(history_module, "SCANNED_MAX", rng.choice([0, 1000]))
    monkeypatch.setattr(KeyValue, "cleared_rows_max", rng.choice([1, 500]))
    monkeypatch.setattr("dkv.kv.state_machine.SWEEP_ROWS_MAX", rng.choice([1, 1000]))
    machine, other, index, time_ms = KeyValue(), KeyValue(), 1, 1
    for each in (machine, other) if seed % 2 else ():
        apply(each, 1, 1, Command(Op.SET, features.KEY, "2"))
    keys = [rng.choice("abc") * rng.randint(1, 3) + str(number) for number in range(20)]
    states = {1: rows(machine)}
    payloads: dict[int, bytes] = {}
    frozen = None
    for _ in range(200):
        index += rng.randint(1, 3)
        time_ms += rng.choice([0, 1, 100])
        commands = [_command(rng, keys) for _ in range(rng.randint(1, 8))]
        if seed % 2 and rng.random() < 0.1:
            commands = [Command(Op.DELETE_PREFIX, rng.choice(["a", "b", "aa", "c", "zz"]))]
        payloads[index] = encode_batch(Batch(time_ms, commands))
        machine.apply(index, payloads[index])
        other.apply(index, payloads[index])
        states[index] = rows(machine)
        if frozen is None and rng.random() < 0.05:
            frozen = (machine.freeze(), [])
        elif frozen is not None:
            block = next(frozen[0], None)
            if block is None:  # the other node starts again from this checkpoint, and goes on from there
                other = KeyValue.load(iter(frozen[1]))
                _check(rng, other.history, states, other.applied_index)
                assert (other.history.oldest < other.applied_index) is bool(seed % 2), "it is saved from level 2 on"
                for missed in range(other.applied_index + 1, index + 1):
                    if missed in payloads:
                        other.apply(missed, payloads[missed])
                frozen = None
            else:
                frozen[1].append(block)
        if rng.random() < 0.1:
            _check(rng, machine.history, states, index)
            _check(rng, other.history, states, index)
    assert machine.digest() == other.digest()


def _command(rng: random.Random, keys: list[str]) -> Command:
    key = rng.choice(keys)
    if rng.random() < 0.3:
        return Command(Op.DELETE, key)
    return Command(Op.SET, key, str(rng.random()), ttl_ms=rng.choice([0, 0, 1, 150]), cas=rng.choice([-1, -1, 0]))


def _check(rng: random.Random, history: History, states: dict[int, dict[str, bytes]], index: int) -> None:
    known = [start for start in states if start <= index and history.reaches(Place(start))]
    assert index in known
    for start in rng.sample(known, min(3, len(known))):
        changes = read_all(history, Place(start), count_max=rng.choice([1, 7, 1000]))
        assert replay(states[start], changes) == states[index]
        prefix = rng.choice(["a", "aa", "b", "c1", "zz"])
        assert read_all(history, Place(start), prefix) == [c for c in changes if concerns(c, prefix)]
        for number in rng.sample(range(len(changes)), min(3, len(changes))):
            assert read_all(history, changes[number].place, count_max=1000) == changes[number + 1 :]
        between = [(c.place.index, c.key) for c in changes]
        assert list(history.keys_between(start, index)) == between


@pytest.mark.plain
@pytest.mark.parametrize("scanned_max", [0, 1000], ids=["searched", "scanned"])
@pytest.mark.parametrize("prefix", ["", "a", "b", "b1", "c"])
def test_a_history_read_returns_exactly_the_changes_of_the_prefix_between_its_two_places(
    prefix: str, scanned_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 5)
    monkeypatch.setattr(history_module, "SCANNED_MAX", scanned_max)
    machine = KeyValue()
    written = list(enumerate(["b1", "a", "b2", "b1", "a", "a", "b2", "a", "b1", "b2", "a", "b1"], 1))
    for index, key in written:
        apply(machine, index, 1, Command(Op.SET, key, "1"))
    for after, until in combinations(range(len(written) + 1), 2):
        changes, place = machine.history.read(Place(after), prefix, until, 100)
        expected = [(index, key) for index, key in written[after:until] if key.startswith(prefix)]
        assert ([(change.place.index, change.key) for change in changes], place) == (expected, Place(until))


def test_a_history_read_examines_a_limited_number_of_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 1)
    machine = KeyValue()
    for index in range(1, 100):
        apply(machine, index, 1, Command(Op.SET, "a", "1"))
    assert machine.history.read(Place(0), "b", 99, 1) == ([], Place(SEGMENTS_PER_READ))
    assert machine.history.read(Place(96), "b", 99, 1) == ([], Place(99))
    assert machine.history.read(Place(3), "b", 5, 1) == ([], Place(5))


def test_a_history_of_large_values_is_trimmed_to_its_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "HISTORY_BYTES_MAX", 10_000_000)
    machine = KeyValue()
    for index in range(1, 50):
        apply(machine, index, 1, Command(Op.SET, "a", "x" * 1_000_000))
    assert 8 <= len(machine.history) <= 10
    assert machine.history.is_trimmed
    assert machine.history.oldest == 49 - len(machine.history)
    assert not machine.history.reaches(Place(machine.history.oldest, 1))


def test_discarding_a_state_machine_empties_the_change_history() -> None:
    machine = KeyValue()
    for index in range(1, 4000):
        apply(machine, index, 1, Command(Op.SET, "a", "1"))
    for _ in machine.retire():
        pass
    assert len(machine.history) == 0


@pytest.mark.parametrize(("value", "is_packed"), [("ü", True), (b"\xff", True), ("x" * 1000, False)])
def test_small_changes_read_back_unchanged_after_old_history_segments_are_packed(
    value: str | bytes, is_packed: bool
) -> None:
    machine = KeyValue()
    for index in range(1, 4):
        sets = [Command(Op.SET, f"{index}/é{number}", value) for number in range(1000)]
        apply(machine, index, 1, *sets, Command(Op.DELETE, f"{index}/é7"))
    assert [bool(segment._packed) for segment in machine.history._closed] == [is_packed, is_packed, False]
    assert replay({}, read_all(machine.history, Place(0), count_max=1000)) == rows(machine)


@pytest.mark.parametrize(("share", "kept"), [(1, 41), (1 / 32, 1), (1 / 256, 0)])
@pytest.mark.parametrize("entries", [50, 55])
def test_a_checkpoint_saves_only_the_newest_changes_that_fit_into_the_history_size_budget(entries, share, kept):
    changes, record = History(), bytes(100_000)
    for index in range(1, entries + 1):
        changes.note("k", record)
        changes.close(index, len(record))
    loaded = History()
    for block in changes.saved(0, share, lambda key: None):
        loaded.restore(block, lambda key: None)
    assert (loaded.oldest, len(loaded)) == (entries - kept, kept)


def test_a_shortened_history_keeps_about_the_given_number_of_changes(monkeypatch):
    for name in ("CHANGES_MAX", "SEGMENT_CHANGES"):
        monkeypatch.setattr(history_module, name, getattr(history_module, name))
    history_module.shorten(50)
    history = History()
    for index in range(1, 200):
        history.note("key", history_module.DELETED)
        history.close(index, 1)
    assert 50 <= len(history) < 60
    assert not history.reaches(Place(100))
