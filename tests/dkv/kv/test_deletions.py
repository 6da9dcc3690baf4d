"""A deleted prefix is gone at once for everybody, and cleared away by all nodes in the same steps."""

from collections.abc import Iterator

import pytest

from dkv.kv import blocks, state_machine
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import Code, Command, Op, Result, Row
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Query
from tests.dkv.kv.changes import CLOCK, apply, delete_prefix, put


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyValue, "cleared_rows_max", 10)


def filled(count: int = 45) -> KeyValue:
    machine = KeyValue()
    apply(machine, *(put(f"a/{number:02}") for number in range(count)), put("a"), put("b"))
    return machine


def keys(machine: KeyValue) -> list[str]:
    return [key for key, _ in machine.page(Query("", "", 1000, True)).rows]


def test_a_prefix_deletion_hides_all_keys_at_once_and_removes_their_rows_in_steps() -> None:
    machine = filled()
    assert apply(machine, delete_prefix("a/")) == [Result(Code.OK, 2, True, 45)]
    assert (machine.count, machine.get("a/07"), keys(machine)) == (2, None, ["a", "b"])
    left = []
    while machine.next_expiry_ms() is not None:
        left.append(machine._rows.count)
        apply(machine, CLOCK)
    assert left == [47, 37, 27, 17, 7]
    assert (machine.count, machine._rows.count, keys(machine)) == (2, 2, ["a", "b"])
    assert apply(machine, delete_prefix("a/")) == [Result(Code.OK, 0, False, 0)]


def test_a_small_prefix_deletion_removes_its_rows_at_once() -> None:
    machine = filled(9)
    assert apply(machine, delete_prefix("a"))[0].value == 10
    assert (machine._rows.count, machine.next_expiry_ms()) == (1, None)


@pytest.mark.parametrize(
    ("command", "result"),
    [
        (Command(Op.GET, "a/40"), Result(Code.NOT_FOUND, 0, False)),
        (Command(Op.DELETE, "a/40"), Result(Code.NOT_FOUND, 0, False)),
        (put("a/40", cas=1), Result(Code.CAS_MISMATCH, 0, False)),
        (put("a/40", cas=0), Result(Code.OK, 3, False)),
        (put("a/40"), Result(Code.OK, 3, False)),
    ],
)
def test_commands_after_a_prefix_deletion_treat_its_keys_as_absent(command: Command, result: Result) -> None:
    machine = filled()
    apply(machine, delete_prefix("a/"))
    assert apply(machine, command) == [result]


def test_keys_written_after_a_prefix_deletion_survive_until_a_second_deletion() -> None:
    machine = filled()
    apply(machine, delete_prefix("a/"))
    apply(machine, *(put(f"a/{number}", "new") for number in (40, 41, 50)))
    assert keys(machine) == ["a", "a/40", "a/41", "a/50", "b"]
    assert apply(machine, delete_prefix("a/4")) == [Result(Code.OK, 4, True, 2)]
    apply(machine, put("a/41", "newest"))
    for _ in range(6):
        apply(machine, CLOCK)
    assert machine.next_expiry_ms() is None
    assert keys(machine) == ["a", "a/41", "a/50", "b"]
    assert machine.get("a/41") == Row("newest", 5)
    assert machine._rows.count == 4


def test_a_prefix_deletion_does_not_count_expired_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "SWEEP_ROWS_MAX", 0)
    machine = filled()
    apply(machine, *(put(f"a/{number:02}", ttl_ms=10) for number in range(5)), put("a/05", ttl_ms=500), time_ms=100)
    assert apply(machine, delete_prefix("a/"), time_ms=110)[0].value == 40
    monkeypatch.setattr(state_machine, "SWEEP_ROWS_MAX", 2)
    for _ in range(8):
        apply(machine, CLOCK, time_ms=1000)
    assert machine._rows.count == 2
    assert machine.next_expiry_ms() is None


def test_a_prefix_deletion_continues_identically_after_loading_a_checkpoint() -> None:
    machine = filled()
    apply(machine, delete_prefix("a/1"))
    apply(machine, delete_prefix("a/"))
    apply(machine, put("a/11"))
    frozen = machine.freeze()
    loaded = KeyValue.load(iter(list(frozen)))
    assert loaded.digest() == loaded.recompute_digest() == machine.digest()
    assert (loaded.count, keys(loaded)) == (machine.count, keys(machine)) == (3, ["a", "a/11", "b"])
    for number in range(8):
        for each in (machine, loaded):
            apply(each, put(f"a/{number}"))
        assert loaded.digest() == machine.digest()
    assert loaded._rows.deletions == machine._rows.deletions == []


def test_a_prefix_deletion_is_refused_while_too_many_are_pending_and_succeeds_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_machine, "DELETIONS_MAX", 1)
    machine = filled(45)
    apply(machine, *(put(f"c/{number:02}") for number in range(20)))
    apply(machine, delete_prefix("a/", id="1"))
    assert apply(machine, delete_prefix("c/", id="2")) == [Result(Code.BUSY, 0, False)]
    for _ in range(5):
        apply(machine, CLOCK)
    assert apply(machine, delete_prefix("c/", id="2"))[0].value == 20
    assert apply(machine, delete_prefix("c/", id="2"))[0].value == 20, "answered again"
    assert apply(machine, delete_prefix("a/", id="1"))[0].value == 45


def test_a_read_view_opened_before_a_prefix_deletion_still_sees_the_keys() -> None:
    machine = filled()
    apply(machine, delete_prefix("a/0"))
    hold = machine.open_view()
    apply(machine, delete_prefix("a/"))

    def held() -> list[str]:
        return [key for key, _ in machine.page(Query("a/", "", 1000, True), hold).rows]

    for _ in range(7):
        assert held() == [f"a/{number}" for number in range(10, 45)]
        apply(machine, CLOCK)
    assert keys(machine) == ["a", "b"]


def test_a_snapshot_must_list_its_prefix_deletions_before_all_rows() -> None:
    machine = filled()
    apply(machine, delete_prefix("a/"))
    taken = list(machine.freeze())
    assert isinstance(blocks.decode(taken[1]), blocks.DeletionsBlock)

    def misplaced() -> Iterator[bytes]:
        yield from (taken[0], taken[2], taken[1], *taken[3:])

    with pytest.raises(BadBlocks, match="follow the keys"):
        KeyValue.load(misplaced())
