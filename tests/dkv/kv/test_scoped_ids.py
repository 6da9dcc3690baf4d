"""Idempotency ids with and without a token's name: which two are the same, at every replica."""

import pytest

from dkv.kv.batches import size_bytes
from dkv.kv.commands import Batch, Code, Command, Op, encode_batch
from dkv.kv.idempotency import ID_AGE_MS_MAX
from dkv.kv.state_machine import KeyValue

PLAIN, BOOKS, TOYS = "order-17", ("books", "order-17"), ("toys", "order-17")


def apply(machine, *commands, time_ms=1):
    return machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, list(commands))))


@pytest.mark.parametrize("between", ["nothing", "an entry", "a checkpoint"])
@pytest.mark.parametrize(
    ("first", "second", "same_command", "other_command"),
    [
        (BOOKS, BOOKS, "repeated", "refused"),
        (PLAIN, PLAIN, "repeated", "refused"),
        (BOOKS, TOYS, "applied", "applied"),
        (PLAIN, BOOKS, "repeated", "applied"),
        (BOOKS, PLAIN, "repeated", "applied"),
    ],
)
def test_the_same_idempotency_id_under_two_different_access_tokens_counts_as_two_commands(
    first, second, same_command, other_command, between
):
    for value, wanted in (("1", same_command), ("2", other_command)):
        machine, commands = KeyValue(), [Command(Op.SET, "k", "1", id=first), Command(Op.SET, "k", value, id=second)]
        if between != "nothing":
            apply(machine, commands.pop(0))
        if between == "a checkpoint":
            machine = KeyValue.load(machine.freeze())
        result = apply(machine, *commands)[-1]
        assert wanted == ("refused" if result.code is Code.ID_REUSED else "applied" if result.found else "repeated")
        assert machine.digest() == machine.recompute_digest()


def test_an_access_token_is_dropped_from_the_idempotency_table_when_its_last_id_expires():
    machine = KeyValue()
    apply(machine, Command(Op.SET, "k", "1", id=BOOKS), Command(Op.SET, "k", "1", id=("books", "another")))
    apply(machine, Command(Op.SET, "k", "1", id=TOYS), time_ms=ID_AGE_MS_MAX + 1)
    assert machine._answered._scopes == {"toys": 1}


def test_a_commands_size_estimate_includes_the_token_name_in_its_id():
    command = Command(Op.SET, "k" * 300, "v" * 70_000, 2**53, 2**41, ("n" * 128, "é" * 128))
    added = len(encode_batch(Batch(0, [command]))) - len(encode_batch(Batch(0, [])))
    assert added <= size_bytes(command) < added + 16
