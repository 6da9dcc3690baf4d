"""Transactions against the definition: every order of a few, tried one after the other."""

import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from dkv_harness.checker.algorithms import decide, search
from dkv_harness.checker.explanation import SHOWN_MAX, explain
from dkv_harness.checker.models import starting_with
from dkv_harness.checker.transactions import TRANSACTIONS
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation

OK, INFO = EventType.OK, EventType.INFO
Micros = tuple[tuple[str, str, Any], ...]
HISTORIES = 3_000
WRONG_SHARE_MIN = 0.1


def applied(store: dict[str, Any], micros: Micros, *, known: bool, empty: Any) -> dict[str, Any] | None:
    """The store after it; None if it would have read something else. ``empty``: the state of a key that nobody wrote;
    ANY: whatever is read first."""
    store = dict(store)
    for f, key, value in micros:
        if f == "w":
            store[key] = value
        elif f == "append":
            store[key] = (*store.get(key, ()), value)
        elif known:
            if key not in store:
                store[key] = value if empty is ANY else empty
            if store[key] != value:
                return None
    return store


ANY = object()


def possible(operations: Sequence[Operation], empty: Any) -> bool:
    """Whether some order explains all reads; of those of unknown outcome any may be left out."""
    stack: list[tuple[frozenset[int], dict[str, Any]]] = [(frozenset(), {})]
    must = {index for index, operation in enumerate(operations) if operation.known}
    while stack:
        placed, store = stack.pop()
        if must <= placed:
            return True
        end = min(operations[index].returned for index in must - placed)
        for index, operation in enumerate(operations):
            if index not in placed and operation.invoked < end:
                micros = operation.result if operation.known else operation.value
                after = applied(store, micros, known=operation.known, empty=empty)
                if after is not None:
                    stack.append((placed | {index}, after))
    return False


def drawn(rng: random.Random, *, lists: bool) -> list[Operation]:
    """A few clients at a store that is right, but for a read now and then that is of another state."""
    store: dict[str, list[Any]] = {key: [() if lists else 0] for key in "xyz"[: rng.randrange(1, 4)]}
    operations: list[Operation] = []
    clock, count, wrong = 0, rng.randrange(2, 7), rng.random() < 0.5
    open_: list[Operation] = []
    while len(operations) < count or open_:
        clock += 1
        if len(operations) < count and (not open_ or (len(open_) < 4 and rng.random() < 0.6)):
            asked = tuple(_asked(rng, store, len(operations) * 10 + n, lists) for n in range(rng.randrange(1, 4)))
            operation = Operation(len(operations), "txn", None, asked, clock, clock / 1000)
            operations.append(operation)
            open_.append(operation)
            if rng.random() < 0.8:  # it takes effect at once, or when it ends, or never
                operation.result = _effect(rng, store, asked, wrong)
        else:
            operation = open_.pop(rng.randrange(len(open_)))
            if operation.result is None:
                operation.result = _effect(rng, store, operation.value, wrong)
            if rng.random() < 0.15:
                operation.result = None
                continue
            operation.type, operation.returned, operation.return_s = OK, clock, clock / 1000
    return operations


def _asked(rng: random.Random, store: dict[str, list[Any]], number: int, lists: bool) -> tuple[str, str, Any]:
    key = rng.choice(sorted(store))
    if rng.random() < 0.5:
        return "r", key, None
    return ("append", key, number) if lists else ("w", key, rng.choice([number, 1, 2]))


def _effect(
    rng: random.Random, store: dict[str, list[Any]], asked: Sequence[tuple[str, str, Any]], wrong: bool
) -> Micros:
    told = []
    for f, key, value in asked:
        states = store[key]
        if f == "r":
            value = rng.choice(states) if wrong and rng.random() < 0.5 else states[-1]
        else:
            states.append((*states[-1], value) if f == "append" else value)
        told.append((f, key, value))
    return tuple(told)


@pytest.mark.slow
@pytest.mark.parametrize("lists", [True, False], ids=["lists", "registers"])
def test_transaction_verdicts_agree_with_trying_every_order(lists: bool) -> None:
    verdicts: Counter[bool] = Counter()
    for seed in range(HISTORIES):
        rng = random.Random(seed)
        operations = drawn(rng, lists=lists)
        initial = None if lists or rng.random() < 0.5 else 0
        expected = possible(operations, () if lists else ANY if initial is None else initial)
        verdicts[expected] += 1
        model = starting_with(TRANSACTIONS, initial)
        found = decide(model, model.actions(operations))
        if found is None:
            found = search(model, model.actions(operations)).advance(10**9) is Outcome.LINEARIZABLE
        assert found == expected, f"seed {seed}"
        if not found:
            explanation = explain(model, None, operations)
            assert 0 < len(explanation.operations) <= SHOWN_MAX, f"seed {seed}"
    assert WRONG_SHARE_MIN * HISTORIES < verdicts[False] < (1 - WRONG_SHARE_MIN) * HISTORIES


A, B = ("append", "x", 1), ("append", "x", 2)
SENTENCES: dict[str, list[Micros]] = {
    "process 1 read key x without 1, which process 0 had appended in a transaction that was acknowledged 1.0 ms before "
    "the read began": [(A,), (("r", "x", ()),)],
    "process 1 read 3 in key x although no transaction that may have happened appended it": [
        (A,),
        (("r", "x", (1, 3)),),
    ],
    "process 2 and process 3 read lists of key x of which neither continues the other": [
        (A,),
        (B,),
        (("r", "x", (1, 2)),),
        (("r", "x", (2, 1)),),
    ],
    "process 1 read 2 in key x without all that process 0 had appended before it in one transaction": [
        (A, B),
        (("r", "x", (2,)),),
    ],
    "process 1 read a list of key x that does not fit what the same transaction had read and appended": [
        (A,),
        (B, ("r", "x", (1,))),
    ],
    "process 1 read 2 for key x and 1 for key y, and no order of these 3 transactions explains all that they read": [
        (("w", "x", 1), ("w", "y", 1)),
        (("r", "x", 2), ("r", "y", 1)),
        (("w", "x", 2),),
    ],
    "process 0 read 2 for key x, which does not fit what the same transaction had read and written": [
        (("w", "x", 1), ("r", "x", 2)),
    ],
}


def sequential(transactions: Sequence[Micros]) -> list[Operation]:
    return [
        Operation(
            number, "txn", None, micros, 2 * number, number / 500, OK, micros, 2 * number + 1, number / 500 + 0.001
        )
        for number, micros in enumerate(transactions)
    ]


@pytest.mark.parametrize(("sentence", "transactions"), SENTENCES.items())
def test_each_transaction_violation_gets_the_expected_explanation(sentence: str, transactions: list[Micros]) -> None:
    assert explain(TRANSACTIONS, None, sequential(transactions)).sentence == sentence


REFUSED: dict[str, list[Micros]] = {
    "appended to 'x' twice": [(A,), (A,)],
    "cannot be judged together": [(A, ("w", "y", 1))],
    "r, w or append|reads": [(("cas", "x", 1),)],
    "expected a list": [(A, ("r", "x", 1))],
}


@pytest.mark.parametrize(("reason", "transactions"), REFUSED.items())
def test_a_transaction_history_that_cannot_be_decided_with_certainty_is_refused(
    reason: str, transactions: list[Micros]
) -> None:
    with pytest.raises(HistoryError, match=reason):
        decide(TRANSACTIONS, TRANSACTIONS.actions(sequential(transactions)))
