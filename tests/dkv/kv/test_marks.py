"""An attempt whose id may have been forgotten is refused, and a batch's ids keep their meaning when packed."""

import random

import pytest

from dkv.kv import id_runs, idempotency, locks, transactions
from dkv.kv.batches import size_bytes
from dkv.kv.commands import NO_MARK, Batch, Code, Command, MarkedId, Op, Result, encode_batch
from dkv.kv.idempotency import GROUP_IDS_MAX, ID_AGE_MS_MAX, IDS_MAX, encode_group, weight_of
from dkv.kv.log_clock import MARK_STEP_MS, MarkClock
from dkv.kv.sharded import entries
from dkv.kv.sharded.entries import Branch, Finish, Part, Prepare, TxnId, Verdict
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Answer, Group, Transaction
from dkv.store.quota import grows


def apply(machine, *commands, time_ms=1):
    return machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, list(commands))))


def put(id, mark, value="v", key="k"):
    return Command(Op.SET, key, value, id=id if mark is None else MarkedId(id, mark))


def reloaded(machine):
    loaded = KeyValue.load(machine.freeze())
    assert loaded.digest() == loaded.recompute_digest() == machine.digest()
    return loaded


@pytest.fixture
def two_ids(monkeypatch):
    monkeypatch.setattr(idempotency, "IDS_MAX", 2)


@pytest.mark.usefixtures("two_ids")
@pytest.mark.parametrize("restart", [lambda machine: machine, reloaded], ids=["running", "from a checkpoint"])
@pytest.mark.parametrize(
    ("id", "mark", "wanted"),
    [
        ("forgotten", 100, "refused"),
        ("never sent", 100, "refused"),
        ("never sent", 99, "refused"),
        ("never sent", 0, "refused"),
        ("never sent", 101, "applied"),
        ("kept", 50, "repeated"),
        ("kept", 0, "repeated"),
        ("kept", None, "repeated"),
        ("forgotten", None, "applied"),
        ("forgotten", NO_MARK, "applied"),
    ],
)
def test_a_retry_is_deduplicated_if_the_id_is_remembered_and_refused_if_it_is_too_old(id, mark, wanted, restart):
    machine = KeyValue()
    for command in (put("forgotten", 100), put("kept", 50), put("newest", 300)):
        apply(machine, command)
    machine = restart(machine)
    (result,) = apply(machine, put(id, mark))
    assert (result.code, result.revision, machine.get("k").revision) == {
        "refused": (Code.MARK_EXPIRED, 100, 3),
        "repeated": (Code.OK, 2, 3),
        "applied": (Code.OK, 4, 4),
    }[wanted]


@pytest.mark.usefixtures("two_ids")
@pytest.mark.parametrize("restart", [lambda machine: machine, reloaded], ids=["running", "from a checkpoint"])
@pytest.mark.parametrize("lower_mark", [100, None])
def test_a_retry_of_a_forgotten_write_is_still_refused_after_an_older_write_is_forgotten(lower_mark, restart):
    machine = KeyValue()
    for command in (put("high", 200), put("low", lower_mark), put("third", 300), put("fourth", 300)):
        apply(machine, command)
    machine = restart(machine)
    assert machine.ids.floor == 200
    (retried,) = apply(machine, put("high", 200))
    assert retried.code == Code.MARK_EXPIRED, "the write was applied twice"


@pytest.mark.parametrize(
    "command",
    [
        Command(Op.SET, "k", "v", ttl_ms=5),
        Command(Op.DELETE, "k"),
        Command(Op.RENEW, "k", ttl_ms=5),
        Command(Op.DELETE_PREFIX, "k"),
        transactions.command_of(Transaction([], [Command(Op.DELETE, "k")])),
        locks.lock("l", "me", 500),
    ],
    ids=lambda command: command.op.name,
)
def test_a_retry_too_old_to_deduplicate_is_reported_as_expired_even_if_the_store_is_full(command):
    machine, now_ms = KeyValue(), ID_AGE_MS_MAX + 1
    apply(machine, put("aged", 100))
    apply(machine, Command(Op.CLOCK), time_ms=now_ms)
    before, late = (
        machine.digest(),
        Command(command.op, command.key, command.value, -1, command.ttl_ms, MarkedId("a", 100)),
    )
    assert not grows(late, machine), "the store would call it not applied"
    assert apply(machine, late, time_ms=now_ms) == [Result(Code.MARK_EXPIRED, 100, False, ID_AGE_MS_MAX)]
    assert machine.digest() == before


@pytest.mark.usefixtures("two_ids")
@pytest.mark.parametrize("restart", [lambda machine: machine, reloaded], ids=["running", "from a checkpoint"])
def test_a_cross_shard_batch_is_checked_for_expired_retries_only_in_the_prepare_phase(restart):
    machine, txn = KeyValue(), TxnId("n1", 1, 1)
    apply(machine, entries.command_of(entries.Begin()))
    known, fresh = put("known", 100, key="a"), put("fresh", 100, key="b")
    (first,) = apply(machine, known)
    apply(machine, entries.command_of(Prepare(txn, [1, 2], Part(then=[(0, known), (2, fresh)]))))
    for id in ("x", "y"):
        apply(machine, put(id, 200))
    machine = restart(machine)
    assert machine.ids.floor == 100
    (finished,) = apply(machine, entries.command_of(Finish(txn, Verdict(Branch.THEN))))
    assert finished.value == [(0, first), (2, Result(Code.OK, machine.revision, False))]
    assert machine.get("a").revision == first.revision

    again = Prepare(TxnId("n1", 2, 1), [1, 2], Part(then=[(0, known), (2, fresh)]))
    assert apply(machine, entries.command_of(again))[0].value.earlier.code is Code.MARK_EXPIRED


@pytest.mark.usefixtures("two_ids")
def test_the_refusal_of_an_expired_retry_reports_the_age_of_the_oldest_remembered_id():
    machine = KeyValue()
    for time_ms in (1000, 2000, 3000):
        apply(machine, put(f"at {time_ms}", 100 + time_ms), time_ms=time_ms)
    assert apply(machine, put("late", 1100), time_ms=3500)[0].value == 1500


def test_idempotency_ids_without_a_timestamp_mark_are_encoded_as_in_earlier_versions():
    machine = KeyValue()
    apply(machine, *(put(f"batch/{place}", None) for place in range(100)))
    assert [data[0] for data in machine.ids.groups()] == [0x93, 0x93], "arrays of three"
    assert not machine.ids.has_marks_or_runs


def test_the_size_estimate_of_a_command_includes_the_deduplication_mark():
    command = Command(Op.SET, "k" * 300, "v" * 70_000, 2**53, 2**41, MarkedId(("n" * 128, "é" * 128), 10**18))
    added = len(encode_batch(Batch(0, [command]))) - len(encode_batch(Batch(0, [])))
    assert added <= size_bytes(command) < added + 16


def test_newly_issued_deduplication_marks_never_decrease_and_are_never_already_expired():
    clock, rng, last, greatest_floor = MarkClock(), random.Random(1), 0, 0
    for step in range(2000):
        least, floor = rng.randrange(100 * step + 1), rng.randrange(100 * step + 1)
        mark, greatest_floor = clock.mark(least, floor, step * 0.013), max(floor, greatest_floor)
        assert mark >= last and mark > greatest_floor and mark > least - MARK_STEP_MS  # noqa: PT018
        last = mark
    assert clock.mark(0, 0, 1999 * 0.013 + 60) == pytest.approx(last + 60_000, abs=MARK_STEP_MS)


# ---- runs


@pytest.mark.parametrize(
    ("id", "wanted"),
    [
        ("a/0", ("a/0", 0)),
        ("a/300", ("a/1", 44)),
        ("a-255", ("a-0", 255)),
        (("books", "/7"), (("books", "/0"), 7)),
        *((id, None) for id in ("a/007", "a7", "7", "a/", "a/\u0667", "a/1234567890", "a/1x")),
    ],
)
def test_an_idempotency_id_of_a_batch_is_mapped_to_the_right_storage_block(id, wanted):
    assert id_runs.block_of(id) == wanted


@pytest.mark.parametrize("seed", range(5))
def test_packed_ids_give_the_same_results_as_unpacked_ids_and_use_less_space(seed):
    rng, single, packed = random.Random(seed), KeyValue(), KeyValue()
    for entry in range(60):
        stem, first, scope = rng.choice(("a/", "a-", "a/0", "b/")), rng.randrange(240, 280), rng.choice(("", "", "t"))
        commands = []
        for number in rng.sample(range(first, first + 20), rng.choice((1, 3, 12))):
            id = (scope, f"{stem}{number}") if scope else f"{stem}{number}"
            op, cas = rng.choice((Op.SET,) * 5 + (Op.DELETE,)), rng.choice((-1,) * 5 + (0,))
            commands.append((op, f"k{number % 7}", "v", cas, 0, id))
        wanted = apply(single, *(Command(*each) for each in commands))
        assert apply(packed, *(Command(*each[:5], MarkedId(each[5], NO_MARK)) for each in commands)) == wanted
        assert packed.ids_count == single.ids_count
        packed = reloaded(packed) if entry % 7 == 0 else packed
    assert packed.ids.size_bytes < single.ids.size_bytes
    apply(packed, Command(Op.CLOCK), time_ms=ID_AGE_MS_MAX + 1)
    assert (packed.ids_count, packed.ids.size_bytes, packed.ids.digest, packed.ids._scopes) == (0, 0, 0, {})


def test_the_id_table_holds_about_ten_times_as_many_packed_batch_ids_as_single_ids(monkeypatch):
    monkeypatch.setattr(idempotency, "IDS_MAX", IDS_MAX // 200)
    machine = KeyValue()
    for batch in range(1, 15):
        apply(machine, *(put(f"{batch:032x}-{place}", batch, key=f"k{place}") for place in range(1000)))
        assert machine.ids.floor == 0 or batch > 10
    assert 10 * idempotency.IDS_MAX <= machine.ids_count < 12 * idempotency.IDS_MAX
    assert machine.ids.floor == 3
    assert machine.ids.size_bytes <= idempotency.IDS_MAX * idempotency.RUN_BYTES_PER_ID


def test_the_largest_possible_block_of_packed_idempotency_ids_stays_within_the_size_limit():
    ids = [("n" * 128, f"{'🟢' * 124}/{place}") for place in range(id_runs.BLOCK_IDS)]
    answers = {id: Answer(id, b"f" * 9, Result(Code.CAS_MISMATCH, 2**53 - n, True)) for n, id in enumerate(ids)}
    singles, (run,) = id_runs.pack(answers)
    assert not singles
    assert weight_of(0, encode_group(Group(2**53, 2**53, [], 10**18, run))) <= GROUP_IDS_MAX


def test_filtering_packed_idempotency_ids_keeps_the_results_of_the_remaining_ids():
    answers = {f"a/{n}": Answer(f"a/{n}", bytes([n] * 8 + [n % 3]), Result(Code.OK, n // 2, True)) for n in range(9)}
    _, (run,) = id_runs.pack(answers)
    part = id_runs.without(id_runs.in_slots(run, {1, 2}), bytes([2, 3]))
    assert [id_runs.answer_in(part, f"a/{n}", n) for n in part.places] == [answers[f"a/{n}"] for n in (1, 4, 5, 7, 8)]
    assert id_runs.in_slots(run, {7}) is None


@pytest.mark.parametrize("restart", [lambda machine: machine, reloaded], ids=["running", "from a checkpoint"])
def test_idempotency_ids_generated_by_a_node_never_evict_ids_supplied_by_clients(monkeypatch, restart):
    monkeypatch.setattr(idempotency, "IDS_MAX", 8)
    machine = KeyValue()
    apply(machine, put("caller", 100), put((idempotency.TRANSIENT, "first"), 100, key="other"))
    for number in range(50):
        apply(
            machine, *(put((idempotency.TRANSIENT, f"{number}/{place}"), 200 + number) for place in range(number % 6))
        )
        machine = restart(machine)
    assert apply(machine, put("caller", 100))[0].revision == 1
    assert apply(machine, put("new", 100))[0].code is Code.OK
    assert apply(machine, put((idempotency.TRANSIENT, "49/0"), 249))[0].revision == 51
    assert apply(machine, put((idempotency.TRANSIENT, "first"), 100, key="other"))[0].code is Code.MARK_EXPIRED
    apply(machine, Command(Op.CLOCK), time_ms=1 + idempotency.TRANSIENT_AGE_MS_MAX)
    assert len(restart(machine).ids) == 2
