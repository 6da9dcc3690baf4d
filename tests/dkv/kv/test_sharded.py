"""Which requests conflict in a sharded group, and how the group votes while keys are locked or slots move."""

import pytest

from dkv.kv.commands import Code, Command, MarkedId, Op, Result
from dkv.kv.sharded import state
from dkv.kv.sharded.entries import (
    Begin,
    Branch,
    Finish,
    Freeze,
    Leave,
    Part,
    Prepare,
    Step,
    TxnId,
    Verdict,
    VoteKind,
    command_of,
)
from dkv.kv.sharded.key_sets import NO_DELETION, KeySet
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Query
from dkv.kv.versions import names, stored
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import Rule, Rules
from dkv.slots import slot_of
from tests.dkv.kv.changes import apply, delete_prefix, put


def reads(*keys: str) -> KeySet:
    return KeySet(reads=frozenset(keys))


def writes(*keys: str) -> KeySet:
    return KeySet(writes=frozenset(keys))


def moves(*keys: str) -> KeySet:
    return KeySet(slots=frozenset(map(slot_of, keys)))


def clears(prefix: str) -> KeySet:
    return KeySet(prefix=prefix, clears=True)


@pytest.mark.parametrize(
    ("one", "other", "conflict"),
    [
        (writes("a", "b"), writes("b", "c"), True),
        (writes("a"), writes("b"), False),
        (writes("a"), reads("a"), True),
        (writes("a"), reads("b"), False),
        (reads("a"), reads("a"), False),
        (KeySet(prefix="p/"), writes("a", "p/a"), True),
        (KeySet(prefix=""), writes("a"), True),
        (KeySet(prefix="p/"), writes("p"), False),
        (KeySet(prefix="p/"), reads("p/a"), False),
        (KeySet(prefix="p/"), KeySet(prefix="p/"), False),
        (clears("p/"), writes("p/a"), True),
        (clears("p/"), reads("p/a"), True),
        (clears("p/"), writes("q/a"), False),
        (clears("p/"), clears("q/"), True),
        (clears("p/"), KeySet(prefix="q/"), True),
        (NO_DELETION, clears("p/"), True),
        (NO_DELETION, writes("a"), False),
        (moves("a", "b"), writes("b", "c"), True),
        (moves("a"), reads("a"), True),
        (moves("a"), writes("b"), False),
        (moves("a"), reads("b"), False),
        (moves("a"), KeySet(), False),
        (KeySet(id="1"), KeySet(id="1"), True),
        (KeySet(id="1"), KeySet(id="2"), False),
        (KeySet(), KeySet(), False),
    ],
)
def test_requests_conflict_if_one_changes_or_moves_what_the_other_uses(
    one: KeySet, other: KeySet, conflict: bool
) -> None:
    assert (one.meets(other), other.meets(one)) == (conflict, conflict)


def take(machine: KeyValue, step: Step) -> Result:
    return apply(machine, command_of(step))[0]


def sharded(deleted: str = "") -> KeyValue:
    """A group that owns all slots. Each letter of ``deleted`` names a folder that was deleted just now."""
    machine = KeyValue()
    apply(machine, put("a"), put("b"), *(put(f"{folder}/{number}") for folder in "pq" for number in range(20)))
    for folder in deleted:
        apply(machine, delete_prefix(f"{folder}/"))
    take(machine, Begin())
    return machine


def vote(machine: KeyValue, part: Part) -> VoteKind:
    return take(machine, Prepare(TxnId("n1", 1, 1), [1, 2], part)).value.kind


@pytest.mark.parametrize(("locked", "is_frozen"), [("a", False), ("b", True)])
def test_a_slot_is_not_handed_over_while_a_prepared_transaction_locks_a_key_in_it(locked: str, is_frozen: bool) -> None:
    machine = sharded()
    take(machine, Leave(1, [slot_of("a")], 2))
    assert vote(machine, Part(then=[(0, put(locked))])) is VoteKind.READY
    assert (take(machine, Freeze(1, [slot_of("a")])).code is Code.OK) is is_frozen
    assert machine.shard.owns(["a"]) is not is_frozen


@pytest.mark.parametrize(
    ("steps", "pending", "on_deletion", "on_set"),
    [
        pytest.param([], "", VoteKind.READY, VoteKind.READY, id="at rest"),
        pytest.param([], "p", VoteKind.READY, VoteKind.READY, id="room for one more deletion"),
        pytest.param([], "pq", VoteKind.ELSEWHERE, VoteKind.READY, id="too many deletions"),
        pytest.param([Leave(1, [slot_of("a")], 2)], "", VoteKind.ELSEWHERE, VoteKind.READY, id="a slot is leaving"),
        pytest.param(
            [Leave(1, [slot_of("a")], 2), Freeze(1, [slot_of("a")])],
            "",
            VoteKind.ELSEWHERE,
            VoteKind.ELSEWHERE,
            id="the slot is handed over",
        ),
    ],
)
@pytest.mark.plain
def test_a_group_votes_against_a_prefix_deletion_while_slots_move_or_too_many_deletions_are_pending(
    monkeypatch: pytest.MonkeyPatch, steps: list[Step], pending: str, on_deletion: VoteKind, on_set: VoteKind
) -> None:
    monkeypatch.setattr(KeyValue, "cleared_rows_max", 1)
    monkeypatch.setattr(state, "DELETIONS_MAX", 2)
    for command, expected in ((delete_prefix("b"), on_deletion), (put("a"), on_set)):
        machine = sharded(pending)
        for step in steps:
            assert take(machine, step).code is Code.OK
        assert vote(machine, Part(then=[(0, command)])) is expected


@pytest.mark.parametrize(("left", "sequence"), [([], 0), ([5], 0), ([0, 1, 5], 2)])
def test_a_version_names_its_group_by_the_lowest_slot_that_the_group_owns(left: list[int], sequence: int) -> None:
    machine = sharded()
    if left:
        take(machine, Leave(1, left, 2))
        take(machine, Freeze(1, left))
    apply(machine, *Retentions([Rules({"a": Rule(60_000)})]).noted([put("a", "new")], "ann", 1000))
    ((_, row),) = machine.page(Query(names.under("a"), "", 10, False, of_versions=True)).rows
    assert stored.decode(row.value).sequence == sequence


@pytest.mark.parametrize(("key", "count"), [("a", 1), ("b", 0)])
@pytest.mark.parametrize("id", ["", "once", MarkedId("once", 100)])
def test_a_write_across_groups_records_a_version_of_a_kept_key_whatever_its_id(
    id: str | MarkedId, key: str, count: int
) -> None:
    machine = sharded()
    (command,) = Retentions([Rules({"a": Rule(60_000)})]).noted([Command(Op.SET, key, "new", id=id)], "ann", 1000)
    assert vote(machine, Part(then=[(0, command)])) is VoteKind.READY
    take(machine, Finish(TxnId("n1", 1, 1), Verdict(Branch.THEN)))
    assert machine.get(key).value == "new"
    assert len(machine.page(Query(names.under(""), "", 10, False, of_versions=True)).rows) == count
