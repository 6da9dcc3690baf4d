"""What an undo writes, what it refuses, and what it says if it ends early."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from dkv.api.routes.txn import parse_txn
from dkv.client import BadArgument, Change, ChangedValue, Client, HistoryRule, NoSpace, TxnFailed, UnknownOutcome
from dkv.client.locking.locks import drive
from dkv.client.requests.changes import new_value, purge
from dkv.client.undo import KeyState, Undo, UndoneChange, lost_versions, state_of, writing
from dkv.kv.batches import validate_request
from dkv.kv.commands import KEY_BYTES_MAX, Note, with_note
from dkv.notation import local_text
from dkv.protocol.changes import ChangePage, PurgedKeys, changed_value
from tests.tiers import scaled

TIME = datetime(2027, 1, 5, tzinfo=UTC)
SECOND = timedelta(seconds=1)
A, B, C = (ChangedValue(text, revision) for revision, text in enumerate("abc", 1))
BEGINNING = ChangedValue("long", 2, truncated=True)


def expiring(value: ChangedValue, ttl_s: float) -> ChangedValue:
    return ChangedValue(value.val, value.revision, ttl_s)


def change(old: ChangedValue | None, new: ChangedValue | None, key: str = "c/a") -> Change:
    return Change(key, TIME, "ann", "set", old, new, 2, 0, 0, None)


@pytest.mark.parametrize(
    ("old", "left", "found", "state"),
    [
        (A, B, B, "AS_LEFT"),
        (A, B, ChangedValue("b", 99), "AS_LEFT"),
        (None, B, B, "AS_LEFT"),
        (A, None, None, "AS_LEFT"),
        (A, expiring(A, 60), expiring(A, 5), "AS_LEFT"),
        (A, expiring(B, 10), None, "AS_LEFT"),
        (expiring(A, 10), B, B, "AS_LEFT"),
        (expiring(A, 11), None, None, "AS_LEFT"),
        (A, B, A, "AS_BEFORE"),
        (None, B, None, "AS_BEFORE"),
        (A, A, C, "AS_BEFORE"),
        (None, None, C, "AS_BEFORE"),
        (expiring(A, 10), None, None, "AS_BEFORE"),
        (expiring(A, 10), None, expiring(C, 10), "AS_BEFORE"),
        (A, B, C, "CHANGED"),
        (A, B, None, "CHANGED"),
        (A, None, C, "CHANGED"),
        (A, B, expiring(B, 5), "CHANGED"),
        (A, expiring(B, 11), None, "CHANGED"),
        (A, ChangedValue("Yg==", 2), changed_value(b"b", 3, 0), "CHANGED"),
        (A, BEGINNING, C, "CHANGED"),
        (A, BEGINNING, ChangedValue("longer", 3), "UNKNOWN"),
        (A, BEGINNING, ChangedValue("long", 3), "UNKNOWN"),
    ],
)
def test_a_key_is_written_back_only_if_it_is_as_the_request_left_it(old, left, found, state):
    assert state_of(change(old, left), left, found, TIME + 10 * SECOND, is_newest=True) is KeyState[state]


def test_an_absent_key_with_later_changes_was_deleted_and_has_not_expired():
    left = expiring(B, 1)
    assert state_of(change(A, left), left, None, TIME + 10 * SECOND, is_newest=False) is KeyState.CHANGED


@pytest.mark.parametrize(
    ("later", "rule", "is_whole"),
    [
        (ChangedValue("longer", 2), None, True),
        (ChangedValue("longer", 3), HistoryRule("c/", 60, TIME), True),
        (ChangedValue("longer", 3), None, False),
        (ChangedValue("longer", 3), HistoryRule("c/", 60, TIME + SECOND), False),
        (ChangedValue("longer", 3), HistoryRule("c/", 60, None), False),
        (ChangedValue("longer", 3), HistoryRule("c/b", 60, TIME), False),
        (ChangedValue("other", 3), HistoryRule("c/", 60, TIME), False),
        (None, HistoryRule("c/", 60, TIME), False),
    ],
)
def test_a_later_value_completes_a_truncated_one_only_if_no_change_can_lie_between(later, rule, is_whole):
    whole = new_value(change(A, BEGINNING), later, [rule] if rule else [])
    assert whole == (ChangedValue("longer", 2) if is_whole else BEGINNING)


@pytest.mark.parametrize(
    ("unlisted", "purge", "lost"),
    [
        ({"c/b": TIME - SECOND, "c/a": TIME + SECOND}, None, []),
        ({"c/b": TIME + SECOND}, None, ["c/b"]),
        ({"c/a": TIME}, None, ["c/a"]),
        ({}, PurgedKeys("c/b", False, TIME - SECOND, 0), []),
        ({}, PurgedKeys("c/b", False, TIME + SECOND, 0), ["c/b"]),
        ({}, PurgedKeys("c/b", True, None, 0), ["c/b"]),
        ({}, PurgedKeys("c/", True, TIME + SECOND, 0), []),
    ],
)
def test_a_request_is_incomplete_if_versions_of_its_time_may_be_gone(unlisted, purge, lost):
    page = ChangePage([], None, TIME, [], [purge] if purge else [])
    assert lost_versions(TIME, {"c/a": [change(A, B)]}, unlisted, page) == lost


def sent(changes: list[UndoneChange], *errors: Exception | None, force: bool = False) -> list[bytes]:
    """The bodies of the undo's transactions. The first ones end with ``errors``."""
    bodies = []

    def run(call, timeout_s):
        bodies.append(call.request.body)
        if len(bodies) <= len(errors) and (error := errors[len(bodies) - 1]):
            raise error

    drive(writing(Client("127.0.0.1:1")._session, Undo(TIME, "ann", changes, [], 0), force=force), run)
    return bodies


def deleted(count: int, value: str = "v") -> list[UndoneChange]:
    return [UndoneChange(f"c/{number}", None, ChangedValue(value, 1)) for number in range(count)]


@pytest.mark.parametrize(
    ("count", "value_bytes", "transactions"), [(0, 1, 0), (128, 16_000, 1), (129, 1, 2), (2, 2**20, 2)]
)
def test_an_undo_is_one_transaction_as_long_as_one_can_hold_it(count, value_bytes, transactions):
    assert len(sent(deleted(count, "v" * value_bytes))) == transactions


@pytest.mark.parametrize("seed", range(scaled(3)))
def test_a_node_accepts_each_transaction_of_an_undo_and_each_key_is_written_once(seed):
    rng = random.Random(seed)
    keys = [f"{number:03}".ljust(rng.choice([3, KEY_BYTES_MAX // 2]), "é") for number in range(200)]
    values = [changed_value(rng.choice(["é", b"\xff"]) * rng.randrange(20_000), 1, 9000) for _ in keys]
    written = []
    for body in sent([UndoneChange(key, B, value) for key, value in zip(keys, values, strict=True)]):
        transaction, command = parse_txn(body)
        kept = {each.key: 2**40 for each in transaction.then[:64]}
        noted = with_note(command, Note("a" * 128, 2**60, kept))
        validate_request([noted])
        assert [(each.key, each.operand) for each in transaction.compares] == [
            (each.key, 2) for each in transaction.then
        ]
        written += [(each.key, each.value, each.ttl_ms) for each in transaction.then]
    assert written == [(key, value.value, 9000) for key, value in zip(keys, values, strict=True)]


def test_a_forced_undo_compares_nothing():
    (body,) = sent(deleted(1), force=True)
    assert parse_txn(body)[0].compares == []


def test_an_undo_that_has_written_nothing_raises_the_refusal():
    failed = TxnFailed("Comparison 0 does not hold.")
    failed.details["key"] = "c/0"
    with pytest.raises(TxnFailed, match=r"'c/0' was written while the undo ran\. Nothing was changed"):
        sent(deleted(200), failed)


@pytest.mark.parametrize(
    ("errors", "count"), [((None, NoSpace("Full. Nothing was changed.")), 128), ((UnknownOutcome("No answer."),), 0)]
)
def test_an_undo_that_may_have_written_some_keys_says_how_to_finish_it(errors, count):
    with pytest.raises(UnknownOutcome, match=f"At least {count} of 200 keys are written back") as caught:
        sent(deleted(200), *errors)
    assert "Nothing" not in caught.value.message
    assert caught.value.message.endswith(f"--at {local_text(TIME)}")


@pytest.mark.parametrize(("key", "more"), [("", {"prefix": True}), ("c/a", {"at": SECOND}), (b"c/a", {})])
def test_an_invalid_argument_is_refused_before_anything_is_sent(key, more):
    with pytest.raises(BadArgument):
        Client("127.0.0.1:1").undo(key, **more)


@pytest.mark.parametrize("call", ["changes", "undo", "purge_history"])
@pytest.mark.parametrize("key", ["", "c/"])
def test_a_text_as_the_flag_prefix_is_refused_before_it_selects_other_keys(call: str, key: str) -> None:
    with Client("127.0.0.1:1") as client, pytest.raises(BadArgument, match="prefix is 'h/', but must be True or False"):
        getattr(client, call)(key, prefix="h/")


@pytest.mark.parametrize(
    ("flag", "name"), [(True, "prefix"), (1, "prefix"), ("h/", "prefix"), (None, "key"), (0, "key"), ("", "key")]
)
def test_any_flag_prefix_that_selects_the_intended_keys_is_accepted(flag, name: str) -> None:
    assert purge("h/", flag).request.path.endswith(f"?{name}=h%2F")
