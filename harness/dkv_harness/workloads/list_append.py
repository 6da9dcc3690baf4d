"""The list-append workload of Jepsen's Elle checker: transactions read lists and append to them.

Each key of the test plan stands for four lists. Every appended element is unique, so a read of a list reveals the order
of the writes to it. From that, the checker can verify any isolation level, and name the anomaly if there is one.
"""

import asyncio
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.events import Event, EventType
from dkv_harness.interfaces import Client
from dkv_harness.systems.adapter import Transaction, Transactor

LISTS = ("a", "b", "c", "d")
STEPS_MAX = 4
SLOW_SHARE = 0.3
PAUSE_S_MAX = 0.06
"""A share SLOW_SHARE of the appending transactions pause for up to PAUSE_S_MAX before their last step.

Many anomalies appear only if one transaction lasts longer than two others.
"""
Step = list[Any]
"""``["r", key, the list or None]`` or ``["append", key, element]``, as a history writes it."""


def draw(operation: PlannedOperation) -> list[Step]:
    """Randomly choose the steps of a transaction. The planned operation is the seed, so a replay chooses the same.

    A planned read becomes a transaction that reads all lists. Any other transaction appends at least once.
    """
    rng = random.Random(repr(operation))
    keys = [f"{operation.key}/{name}" for name in LISTS]
    if operation.f == "read":
        return [["r", key, None] for key in keys]
    appends = [True, *(rng.random() < 0.4 for _ in range(rng.randint(1, STEPS_MAX - 1)))]
    rng.shuffle(appends)
    return [
        ["append", rng.choice(keys), f"{operation.value}.{place}"] if is_append else ["r", rng.choice(keys), None]
        for place, is_append in enumerate(appends)
    ]


def mutates(steps: Sequence[Step]) -> bool:
    """Whether the transaction appends."""
    return any(f == "append" for f, _, _ in steps)


async def transact(client: Client, steps: Sequence[Step]) -> list[Step]:
    """Run the steps in one transaction, and return them with the lists that were read.

    A list is stored as one string, in which each element is preceded by a space.
    """
    assert isinstance(client, Transactor), "this workload is planned only for a system with transactions"
    rng = random.Random(repr(steps))
    pause_s = rng.uniform(0, PAUSE_S_MAX) if mutates(steps) and rng.random() < SLOW_SHARE else 0.0

    async def body(transaction: Transaction) -> list[Step]:
        done: list[Step] = []
        for f, key, element in steps:
            if pause_s and len(done) == len(steps) - 1:
                await asyncio.sleep(pause_s)
            if f == "append":
                await transaction.append(key, f" {element}")
            done.append([f, key, element if f == "append" else (await transaction.read(key) or "").split()])
        return done

    return await client.in_transaction(body, mutates=mutates(steps))


def by_list(events: Iterable[Event]) -> Iterator[Event]:
    """Convert each step of the transactions in ``events`` to a separate event in the format of the append workload.

    That lets the append workload's check verify that no acknowledged element is lost.
    """
    for event in events:
        for place, (f, key, value) in enumerate(event.value):
            if f == "append" or event.type is EventType.OK:
                process = event.process * STEPS_MAX + place
                yield replace(event, process=process, f="append" if f == "append" else "read", key=key, value=value)
