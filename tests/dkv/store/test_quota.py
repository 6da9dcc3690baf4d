"""What a full store refuses, and what it must not."""

import asyncio
from typing import Any

import pytest

from dkv.errors import Busy, LeadershipLost, NoSpace, Outcome
from dkv.kv import features, locks
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.sharded import entries as steps
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Transaction
from dkv.kv.transactions import command_of
from dkv.store.quota import Limit, Quota, estimate_bytes, grows

Inside = Any
LIMIT = Limit(1000, "n2")
SET, ONCE, DELETE = Command(Op.SET, "k", "v"), Command(Op.SET, "k", "v", id="once"), Command(Op.DELETE, "k")
HOLD, WAIT = locks.lock("l", "holder", 9000), locks.lock("l", "waiter", 9000, wait_ms=9000)


async def write(inside: Inside, *commands: Command) -> Any:
    return await inside.store.write(commands, deadline=inside.soon(60))


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        (SET, True),
        (Command(Op.SET, "k", "v", id="new"), True),
        (command_of(Transaction([], [SET])), True),
        (command_of(Transaction([], [DELETE], [SET])), True),
        (locks.lock("other", "holder", 9000), True),
        (locks.lock("l", "newcomer", 9000, wait_ms=9000), True),
        (ONCE, False),
        (HOLD, False),
        (WAIT, False),
        (command_of(Transaction([], [DELETE], [Command(Op.GET, "k")])), False),
        (Command(Op.SET, "\0member/n4", "v"), False),
        *(
            (Command(op, "k"), op in (Op.SET, Op.SET_KEEPING_TTL, Op.INCR))
            for op in Op
            if op not in (Op.TXN, Op.LOCK, Op.SHARD)
        ),
        *(
            (
                steps.command_of(steps.Prepare(steps.TxnId("n1", 1, 1), [1, 2], steps.Part(then=[(0, each)]))),
                each is SET,
            )
            for each in (SET, DELETE)
        ),
        (steps.command_of(steps.Freeze(1, [0])), False),
    ],
)
def test_commands_that_add_data_are_distinguished_from_those_that_a_full_store_accepts(
    command: Command, is_refused: bool
) -> None:
    machine = KeyValue()
    machine.apply(1, encode_batch(Batch(1, [ONCE, HOLD, WAIT])))
    assert grows(command, machine) is is_refused


@pytest.mark.parametrize(("take", "give"), [(ONCE, DELETE), (HOLD, locks.unlock("l", "holder"))])
def test_the_estimated_quota_use_returns_to_zero_when_a_command_is_undone(take: Command, give: Command) -> None:
    machine = KeyValue()
    machine.apply(1, encode_batch(Batch(1, [take])))
    assert estimate_bytes(machine) > 0
    machine.apply(2, encode_batch(Batch(1, [give])))
    assert estimate_bytes(machine) == 0


def test_a_full_store_accepts_writes_again_below_95_per_cent_of_the_quota_or_with_a_higher_quota() -> None:
    quota = Quota()
    steps = [(999, 1000, False), (1000, 1000, True), (950, 1000, True), (949, 1000, False), (999, 1000, False)]
    for used, limit, is_full in [*steps, (999, 900, True), (999, 1000, False)]:
        quota.follow(used, Limit(limit, "n1"))
        assert quota.is_full is is_full, (used, limit)


@pytest.mark.parametrize("growing", [SET, ONCE])
@pytest.mark.asyncio
async def test_a_full_store_refuses_the_whole_batch_if_one_command_adds_data(inside: Inside, growing: Command) -> None:
    await write(inside, Command(Op.SET, "old", "v"))
    inside.store.quota.follow(1000, LIMIT)
    with pytest.raises(NoSpace, match="n2 allows 1000 B") as caught:
        await write(inside, Command(Op.DELETE, "old"), growing)
    assert (caught.value.outcome, caught.value.retryable) == (Outcome.NOT_APPLIED, False)
    assert inside.replica.machine.get("k") is None
    assert (await write(inside, Command(Op.DELETE, "old")))[0].found
    assert inside.store.pending == 0


@pytest.mark.parametrize("command", [ONCE, HOLD])
@pytest.mark.asyncio
async def test_a_retried_write_gets_its_original_result_even_if_the_store_has_become_full(
    inside: Inside, command: Command
) -> None:
    await write(inside, Command(Op.SET, features.KEY, str(features.LATEST)))
    inside.replica.hold = True
    first = asyncio.ensure_future(write(inside, command))
    await inside.turn()
    inside.store.quota.follow(1000, LIMIT)
    early = asyncio.ensure_future(write(inside, command))
    await inside.turn()
    inside.replica.hold = False
    await inside.turn()
    assert await first == await early == await write(inside, command)


@pytest.mark.asyncio
async def test_a_burst_of_writes_near_the_quota_is_partly_refused_as_busy(inside: Inside) -> None:
    inside.store.quota.follow(999, LIMIT)
    burst = [write(inside, Command(Op.SET, f"k{number}", "v" * 2**20)) for number in range(8)]
    outcomes = await asyncio.gather(*burst, write(inside, DELETE), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [list] * 4 + [Busy] * 4 + [list]


@pytest.mark.asyncio
async def test_a_write_with_an_id_at_a_full_store_is_in_doubt_if_leadership_is_lost_before_its_recheck(
    inside: Inside,
) -> None:
    """An earlier attempt may still be applied, so the store's being full is no answer."""
    inside.store.quota.follow(1000, LIMIT)
    inside.replica.refusal = LeadershipLost("Another node leads now.")
    with pytest.raises(LeadershipLost) as caught:
        await write(inside, ONCE)
    assert caught.value.outcome is Outcome.UNKNOWN
    assert inside.store.pending == 0
