"""The bank workload: transfers between accounts, and reads of all balances at once.

Each key of the test plan stands for one bank. Its accounts are the keys ``KEY/a`` to ``KEY/e``, which can lie in
different Raft groups. An account whose key does not exist counts as having the opening balance. So a bank needs no
setup step, which could fail.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Any

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.interfaces import Client, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Transaction, Transactor
from dkv_harness.systems.clients.dkv_txn import TxnClient

ACCOUNTS = ("a", "b", "c", "d", "e")
OPENING_BALANCE = 1000
AMOUNT_MAX = 300
"""The maximum amount of a transfer.

The range is wide so that two transfers seldom have the same amount. The balances then reveal whether a transfer with an
unknown outcome took effect.
"""
ATTEMPTS_MAX = 3
"""The maximum number of attempts for one transfer. An attempt fails if a concurrent write has changed one of its
accounts.
"""
INSUFFICIENT_FUNDS = "INSUFFICIENT_FUNDS"


def draw(operation: PlannedOperation) -> dict[str, Any]:
    """Randomly choose a transfer, in the form that the history records.

    The planned operation is the random seed, so a replay chooses the same transfer.
    """
    rng = random.Random(repr(operation))
    source, target = rng.sample(ACCOUNTS, 2)
    return {"from": source, "to": target, "amount": rng.randint(1, AMOUNT_MAX)}


async def balances(client: Client, bank: str) -> dict[str, int]:
    """Read the balances of all accounts as of one moment."""
    assert isinstance(client, Transactor), "the bank workload is planned only for a system with transactions"
    keys = [f"{bank}/{account}" for account in ACCOUNTS]

    async def body(transaction: Transaction) -> list[Version]:
        return [Version(await transaction.read(key)) for key in keys]

    if isinstance(client, TxnClient):
        found = await client.snapshot(f"{bank}/", keys)
    else:
        found = await client.in_transaction(body, mutates=False)
    return dict(zip(ACCOUNTS, map(_balance, found), strict=True))


async def transfer(client: Client, bank: str, asked: Mapping[str, Any]) -> Mapping[str, Any]:
    """Read both accounts, and write both in the same transaction."""
    assert isinstance(client, Transactor), "the bank workload is planned only for a system with transactions"
    keys = [f"{bank}/{asked['from']}", f"{bank}/{asked['to']}"]
    amount = int(asked["amount"])

    async def body(transaction: Transaction) -> bool:
        source, target = [_balance(Version(await transaction.read(key))) for key in keys]
        if source >= amount:
            await transaction.write(keys[0], str(source - amount))
            await transaction.write(keys[1], str(target + amount))
        return source >= amount

    if isinstance(client, TxnClient):
        await _compare_and_transfer(client, keys, amount)
    elif not await client.in_transaction(body):
        raise NotApplied(INSUFFICIENT_FUNDS, client.node)
    return asked


async def _compare_and_transfer(client: TxnClient, keys: Sequence[str], amount: int) -> None:
    """Transfer as dkv's users do: one batch reads both accounts, and one transaction writes them if neither changed."""
    for _ in range(ATTEMPTS_MAX):
        try:
            source, target = await client.versions(keys)
        except Unknown as error:  # Nothing was written yet.
            raise NotApplied(error.code, error.node) from error
        if _balance(source) < amount:
            raise NotApplied(INSUFFICIENT_FUNDS, client.node)
        writes = [["w", keys[0], str(_balance(source) - amount)], ["w", keys[1], str(_balance(target) + amount)]]
        revisions = {keys[0]: source.token, keys[1]: target.token}
        answer, _changed = await client.transact(
            {"compare": [[key, "=", None] for key in keys], "then": writes}, revisions
        )
        if answer["succeeded"]:
            return
    raise NotApplied("CONTENTION", client.node)


def _balance(version: Version) -> int:
    return OPENING_BALANCE if version.value is None else int(version.value)
