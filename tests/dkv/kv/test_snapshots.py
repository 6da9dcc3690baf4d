"""A snapshot is the state of the instant at which it began, whatever is applied while it is taken.

Random scripts against the dumb twin, with every limit so small that all of them are met.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.kv import blocks, features, idempotency, key_order, rows, state_machine
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import ANY_REVISION, Batch, Command, Op, Result, encode_batch
from dkv.kv.digest import digest_hex, hash_bytes, number
from dkv.kv.key_order import CHUNK_KEYS
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Compare, CompareTarget, Relation, Transaction
from dkv.kv.transactions import command_of

from .twin import Twin

KEYS = ["a", "b", "c", "dd", "é", "f", "f1", "f2", "f3", "f4", "\x00member/n1"]
VALUES = ["", "x", "yé", b"", b"x", b"\xff"]
COMPARES = st.one_of(
    st.builds(
        Compare, st.sampled_from(KEYS), st.just(CompareTarget.VALUE), st.sampled_from(Relation), st.sampled_from(VALUES)
    ),
    st.builds(
        Compare,
        st.sampled_from(KEYS),
        st.sampled_from([CompareTarget.REVISION, CompareTarget.CREATED]),
        st.sampled_from(Relation),
        st.integers(0, 6),
    ),
)
OPERATIONS = st.lists(
    st.builds(
        Command,
        op=st.sampled_from([Op.SET, Op.SET, Op.DELETE, Op.GET]),
        key=st.sampled_from(KEYS),
        value=st.sampled_from(VALUES),
        ttl_ms=st.sampled_from([0, 0, 50]),
    ),
    max_size=4,
    unique_by=lambda command: command.key,
)
TRANSACTIONS = st.builds(Transaction, st.lists(COMPARES, max_size=2), OPERATIONS, st.none() | OPERATIONS)
LEVEL_2 = Command(Op.SET, features.KEY, "2")
IDS = st.sampled_from([""] * 4 + [f"i{number}" for number in range(12)])
COMMANDS = st.one_of(
    st.just(LEVEL_2),
    st.builds(
        lambda transaction, id: Command(Op.TXN, value=msgspec.msgpack.encode(transaction), id=id), TRANSACTIONS, IDS
    ),
    st.builds(
        Command,
        op=st.just(Op.RENEW),
        key=st.sampled_from(KEYS),
        cas=st.sampled_from([ANY_REVISION, 1, 2]),
        ttl_ms=st.sampled_from([1, 50, 300]),
        id=IDS,
    ),
    *[st.deferred(lambda: SINGLE)] * 4,
)
SINGLE = st.builds(
    Command,
    op=st.sampled_from([Op.SET, Op.SET, Op.SET, Op.DELETE, Op.GET, Op.CLOCK]),
    key=st.sampled_from(KEYS),
    value=st.sampled_from(VALUES),
    cas=st.sampled_from([ANY_REVISION] * 4 + [0, 1, 2, 3, 5]),
    ttl_ms=st.sampled_from([0, 0, 0, 1, 50, 300]),
    id=IDS,
)
TIMES = st.sampled_from(range(0, 2000, 37))
BATCHES = st.builds(Batch, time_ms=TIMES, commands=st.lists(COMMANDS, max_size=6))
DELETIONS = st.builds(Command, st.just(Op.DELETE_PREFIX), st.sampled_from(["a", "d", "é", "f", "f", "f2", "x"]), id=IDS)
ALONE = st.builds(lambda time_ms, command: Batch(time_ms, [command]), TIMES, DELETIONS)
STEPS = st.one_of(BATCHES, BATCHES, ALONE, st.sampled_from(["freeze", "close"]), st.integers(1, 6))
LIMITS = [
    (idempotency, "IDS_MAX", 8),
    (idempotency, "ID_AGE_MS_MAX", 400),
    (idempotency, "GROUP_IDS_MAX", 2),
    (idempotency, "AGED_GROUPS_MAX", 2),
    (idempotency, "SEGMENT_GROUPS", 2),
    (blocks, "BLOCK_ITEMS", 2),
    (state_machine, "SWEEP_ROWS_MAX", 2),
    (rows, "TABLES", 2),
    (KeyValue, "cleared_rows_max", 1),
    (key_order, "CHUNK_KEYS", 2),
    (key_order, "WAITING_MAX", 3),
    (state_machine, "MERGE_STEP", 1),
]


@dataclass
class Freeze:
    """A snapshot in the making, what it must hold, and what was applied since."""

    blocks: Iterator[bytes]
    digest: str
    live: dict[str, object]
    taken: list[bytes] = field(default_factory=list)
    since: list[tuple[int, bytes, list[Result], str]] = field(default_factory=list)


def live_rows(machine: KeyValue) -> dict[str, object]:
    return {key: row for key in [*KEYS, features.KEY] if (row := machine.get(key)) is not None}


@given(st.lists(STEPS, max_size=40))
@settings(derandomize=True, max_examples=400, deadline=None)
def test_snapshots_match_a_reference_model_under_random_concurrent_writes(steps: list[Batch | str | int]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for module, name, limit in LIMITS:
            patch.setattr(module, name, limit)
        run_script(steps)


def run_script(steps: list[Batch | str | int]) -> None:
    machine = KeyValue()
    twin = Twin(ids_max=8, id_age_ms_max=400, group_ids_max=2, aged_groups_max=2)
    freeze: Freeze | None = None
    for step in [*steps, 10_000]:
        if isinstance(step, Batch):
            apply_to_both(machine, twin, step, freeze)
        elif step == "freeze" and freeze is None:
            freeze = Freeze(machine.freeze(), machine.digest(), live_rows(machine))
        elif step == "close":
            freeze = None  # dropped rather than closed: the harder case
        elif isinstance(step, int) and freeze is not None:
            for _ in range(step):
                if (block := next(freeze.blocks, None)) is None:
                    check_loaded(freeze)
                    freeze = None
                    break
                freeze.taken.append(block)
    assert freeze is None
    assert not machine._rows._shared


def apply_to_both(machine: KeyValue, twin: Twin, batch: Batch, freeze: Freeze | None) -> None:
    index, payload = machine.applied_index + 1, encode_batch(batch)
    results = machine.apply(index, payload)
    assert results == twin.apply(index, batch)
    assert live_rows(machine) == twin.rows
    assert machine.ids_count == len(twin.ids)
    assert machine.digest() == machine.recompute_digest()
    if freeze is not None:
        freeze.since.append((index, payload, results, machine.digest()))


def check_loaded(freeze: Freeze) -> None:
    loaded = KeyValue.load(iter(freeze.taken))
    assert loaded.digest() == loaded.recompute_digest() == freeze.digest
    assert live_rows(loaded) == freeze.live
    for index, payload, results, digest in freeze.since:
        assert loaded.apply(index, payload) == results
        assert loaded.digest() == digest


def filled(count: int, ids: int = 0) -> KeyValue:
    machine = KeyValue()
    commands = [Command(Op.SET, f"k{n}", "x" * 100, id=f"i{n}" if n < ids else "") for n in range(count)]
    machine.apply(1, encode_batch(Batch(5, [*commands, Command(Op.SET, "\x00member/n1", "host")])))
    return machine


def test_an_empty_state_round_trips_through_a_snapshot() -> None:
    loaded = KeyValue.load(KeyValue().freeze())
    assert (loaded.count, loaded.digest()) == (0, KeyValue().digest())


def test_snapshot_blocks_are_small_and_a_large_value_gets_its_own_block() -> None:
    machine = filled(9000, ids=9000)
    machine.apply(2, encode_batch(Batch(6, [Command(Op.SET, "large", "é" * 500_000)])))
    taken = list(machine.freeze())
    large = [block for block in taken if len(block) > blocks.BLOCK_BYTES + 1024]
    assert [len(block) // 100_000 for block in large] == [10]
    loaded = KeyValue.load(iter(taken))
    assert (loaded.count, loaded.ids_count) == (9001, 9000)
    assert (loaded.digest(), loaded.size_bytes) == (machine.digest(), machine.size_bytes)


def test_rows_of_any_size_make_blocks_of_bounded_size() -> None:
    machine = KeyValue()
    commands = [Command(Op.SET, "k" * (number % 4096 + 1), "x" * (number * 37 % 9000)) for number in range(1500)]
    machine.apply(1, encode_batch(Batch(5, commands)))
    taken = list(machine.freeze())
    assert max(map(len, taken)) <= blocks.BLOCK_BYTES + 8 * blocks.BLOCK_ITEMS
    assert sum(map(len, taken)) // blocks.BLOCK_BYTES > len(taken) // 2, "they are well filled"
    assert KeyValue.load(iter(taken)).digest() == machine.digest()


def test_a_snapshot_with_legacy_blake2_row_hashes_loads_and_its_digest_is_verified() -> None:
    expected = filled(1200, ids=300)
    total, taken = 0, []
    for data in expected.freeze():
        block = blocks.decode(data)
        if isinstance(block, blocks.Meta):
            block = blocks.Meta(2, block.index, block.clock_ms)
        elif isinstance(block, blocks.RowsBlock):
            old = {key: hash_bytes(record[16:] + key.encode()) + record[16:] for key, record in block.records.items()}
            total += sum(number(old[key][:16]) - number(block.records[key][:16]) for key in old)
            block = blocks.RowsBlock(old)
        elif isinstance(block, blocks.End):
            digest = digest_hex(int(block.digest, 16) + total)
            block = blocks.End(block.rows, block.system_rows, block.ids, digest)
        taken.append(blocks.encode(block))
    loaded = KeyValue.load(iter(taken))
    assert loaded.digest() == loaded.recompute_digest() == expected.digest()
    with pytest.raises(BadBlocks, match="end marker says"):
        KeyValue.load(iter([*taken[:1], *taken[2:]]))


def test_a_second_snapshot_is_refused_while_the_first_is_in_progress() -> None:
    machine = filled(10)
    frozen = machine.freeze()
    with pytest.raises(AssertionError, match="being frozen already"):
        machine.freeze()
    del frozen
    assert not machine._rows._shared
    assert KeyValue.load(machine.freeze()).count == 10


def test_writes_buffered_during_a_snapshot_are_merged_even_while_large_transactions_keep_arriving() -> None:
    machine, changes = filled(10), []
    frozen = machine.freeze()
    for index in range(2, 8):
        sets = [Command(Op.SET, f"{index}/{n}", "v") for n in range(1000)]
        machine.apply(index, encode_batch(Batch(5, [command_of(Transaction([], sets), commands_max=1000)])))
        changes.append(len(machine._rows._overlay))
        list(frozen)
    assert (changes[0], changes[-1]) == (1000, 0)


def test_tables_are_not_modified_during_a_snapshot_and_are_updated_afterwards() -> None:
    """Copying each table at the first write under a snapshot kept a node busy for 60 to 76 ms."""
    machine = filled(5000)
    before = [table.copy() for table in machine._rows._tables]
    frozen = machine.freeze()
    machine.apply(2, encode_batch(Batch(5, [Command(Op.SET, "k1", "1"), Command(Op.DELETE, "k2")])))
    machine.apply(3, encode_batch(Batch(5, [Command(Op.SET, f"n{n}", "3") for n in range(2000)])))
    assert machine._rows._tables == before
    assert (machine.count, machine.get("k2"), len(machine._rows._overlay)) == (6999, None, 2002)
    assert sum(1 for _ in frozen) > 3
    changes = []
    for index in range(4, 20):
        machine.apply(index, encode_batch(Batch(5, [Command(Op.SET, "k3", "4")])))
        changes.append(len(machine._rows._overlay))
    assert changes[0] < 2002
    assert changes[-1] == 0
    assert (machine.count, machine.digest()) == (6999, machine.recompute_digest())
    assert sum(map(len, machine._rows._tables)) == 6999


def test_a_snapshot_fails_if_a_row_does_not_match_its_hash() -> None:
    machine = filled(2000)
    frozen = machine.freeze()
    table = next(table for table in machine._rows._tables if table)
    table[next(iter(table))] += b"x"
    with pytest.raises(AssertionError, match="is not what its hash says"):
        list(frozen)


def test_writes_made_during_a_snapshot_are_merged_in_steps_before_the_next_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Merged all at once after a million keys, it kept three nodes silent for 0.7 s, and their leader stepped down."""
    monkeypatch.setattr(state_machine, "PREPARE_STEP", 700)
    machine = filled(1000)
    frozen = machine.freeze()
    commands = [Command(Op.SET, f"under{number}", "v") for number in range(2000)]
    machine.apply(machine.applied_index + 1, encode_batch(Batch(5, commands)))
    list(frozen)
    assert [machine.prepare() for _ in range(4)] == [False, False, True, True]
    assert machine.digest() == machine.recompute_digest() == KeyValue.load(machine.freeze()).digest()


def test_a_snapshot_block_holds_a_bounded_number_of_rows_or_idempotency_records() -> None:
    machine = KeyValue()
    for index in range(1, 2502):
        machine.apply(index, encode_batch(Batch(5, [Command(Op.SET, str(index), id=str(index))])))
    decoded = [blocks.decode(block) for block in machine.freeze()]
    assert [len(block.records) for block in decoded if isinstance(block, blocks.RowsBlock)] == [500] * 5 + [1]
    assert [len(block.groups) for block in decoded if isinstance(block, blocks.IdsBlock)] == [500] * 5 + [1]


@pytest.mark.parametrize("seed", range(3))
def test_a_snapshot_is_unaffected_by_writes_applied_while_it_is_being_written(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ITEMS", 3)
    monkeypatch.setattr(rows, "TABLES", 15)
    rng = random.Random(seed)
    machine = filled(1500)
    expected = dict(machine._rows.records())
    taken = []
    for block in machine.freeze():
        taken.append(block)
        keys = [f"k{rng.randrange(2000)}" for _ in range(9)]
        ops = rng.choices([Op.SET, Op.DELETE], k=9)
        ttl_ms = rng.choice([0, 200])
        batch = Batch(5 + len(taken), [Command(op, key, "new", -1, ttl_ms) for op, key in zip(ops, keys, strict=True)])
        machine.apply(machine.applied_index + 1, encode_batch(batch))
    assert dict(KeyValue.load(iter(taken))._rows.records()) == expected
    assert machine.digest() == machine.recompute_digest()


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda taken: [], "cannot be read"),
        (lambda taken: taken[1:], "is not in format"),
        (lambda taken: taken[:-1], "last block is missing"),
        (lambda taken: taken[:1] + taken[2:], "end marker says"),
        (lambda taken: [taken[0], taken[1], *taken[1:]], "end marker says"),
        (lambda taken: taken[:-2] + taken[-1:], "end marker says"),
        (lambda taken: [*taken[:-1], taken[0], taken[-1]], "second header"),
        (lambda taken: [*taken, taken[-1]], "has extra data after its end marker"),
        (lambda taken: [taken[0], b"\xc1", *taken[1:]], "cannot be read"),
        (lambda taken: [taken[0], blocks.encode(blocks.IdsBlock([b"x"])), *taken[1:]], "idempotency ids cannot"),
        (lambda taken: [blocks.encode(blocks.Meta(1, 1, 5)), *taken[1:]], "is not in format"),
        (lambda taken: [blocks.encode(blocks.Meta(3, 1, 6)), *taken[1:]], "end marker says"),
        (lambda taken: [taken[0], blocks.encode(blocks.RowsBlock({"k": b"short"})), *taken[1:]], "A row cannot"),
        (
            lambda taken: [taken[0], blocks.encode(blocks.RowsBlock({"k": b"h" * 16 + b"\x92"})), *taken[1:]],
            "end marker says",
        ),
    ],
)
def test_loading_incomplete_or_corrupt_snapshot_blocks_raises_bad_blocks(spoil, says: str) -> None:  # type: ignore[no-untyped-def]
    taken = list(filled(4000, ids=100).freeze())
    with pytest.raises(BadBlocks, match=says):
        KeyValue.load(iter(spoil(taken)))


def test_discarding_a_state_machine_does_not_affect_a_snapshot_in_progress() -> None:
    machine = filled(9000, ids=3000)
    digest = machine.digest()
    frozen = machine.freeze()
    next(frozen)
    steps = sum(1 for _ in machine.retire())
    assert steps >= 2
    assert (machine.count, machine.ids_count) == (0, 0)
    rest = list(frozen)
    assert KeyValue.load(iter([blocks.encode(blocks.Meta(3, 1, 5)), *rest])).digest() == digest
    other = filled(9000)
    assert sum(1 for _ in other.retire()) >= 9001 // 2000 + 9000 // CHUNK_KEYS
