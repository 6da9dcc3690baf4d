"""Transactions with compare, else and delete, pages and prefix deletions, against a brute force and in sentences."""

import random
from collections import Counter
from itertools import count

import pytest
from dkv_harness.checker.checker import Checker, check, explanations, fed
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.operations import HistoryError, pair
from dkv_harness.history.records import Validity
from dkv_harness.interfaces import Version
from dkv_harness.workloads import transactions

from tests.harness.checker.specifications import FAIL, INFO, has_order, in_turn, simulated
from tests.harness.checker.store_specification import draw, run


def explained(events):
    checker = fed(events)
    return explanations(checker, checker.verdict())


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(1000)])
def test_verdicts_and_explanations_agree_with_a_brute_force(seeds):
    verdicts = Counter()
    for seed in seeds:
        events = simulated(random.Random(seed), run, {}, draw, 9, faulty=0.3, unknown=0.1 * (seed % 5))
        checker = fed(events, "store")
        judgement, expected = checker.verdict(), has_order(run, {}, pair(events))
        assert judgement.validity is (Validity.VALID if expected else Validity.INVALID), seed
        verdicts[expected] += 1
        for told in explanations(checker, judgement):
            assert not has_order(run, {}, checker.operations, set(checker.operations) - set(told.operations)), seed
    assert min(verdicts[True], verdicts[False]) > len(seeds) / 6


def workload(seed, size, **how):
    numbers, seen = count(), {}

    def drawn(rng):
        f = rng.choices(("txn", "write", "read", "scan", "delete-prefix"), (10, 2, 4, 3, 1))[0]
        return transactions.draw(PlannedOperation(seed, 0, f, "k", f"v{next(numbers)}"), seen)[:2]

    def watched(state, f, value):
        seen.update((key, Version(held, 1)) for key, held in state.items())
        return run(state, f, value)

    return simulated(random.Random(seed), watched, {}, drawn, size, **how)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_a_store_history_with_many_clients_and_unknown_outcomes_gets_a_definite_verdict(seed):
    events = workload(seed, 200, clients=8, unknown=0.15)
    branches = Counter(event.value.get("succeeded") for event in events if isinstance(event.value, dict))
    assert min(branches[True], branches[False]) > 15
    assert check(events).validity is Validity.VALID
    (told,) = explained(workload(seed, 200, clients=4, unknown=0.03, faulty=0.05))
    assert len(told.operations) <= 7


def test_every_prefix_of_a_valid_history_is_judged_valid():
    checker = Checker("store")
    for event in workload(1, 40):
        checker.feed(event)
        assert checker.verdict().validity is Validity.VALID


YES, NO = {"succeeded": True}, {"succeeded": False}
FILL = (0, "txn", {"then": [["w", "a", 1], ["w", "b", 1]]}, YES)
SEAT = {"compare": [["a", "=", None]], "then": [["w", "a", 2]], "else": [["d", "b"]]}


@pytest.mark.parametrize(
    ("rows", "size", "sentence"),
    [
        ([(1, "txn", SEAT, YES)], 2, "took ‘a is absent’ for true, although process 0 set a to 1 before that began"),
        ([(1, "txn", SEAT, NO), (2, "read", None, 1, "b")], 3, "read 1 for key b, although process 1 deleted b"),
        ([(1, "scan", "", [])], 2, "returned a page without b, although process 0 set b to 1"),
        ([(1, "scan", "", [["b", 1], ["a", 1]])], 1, "repeated or out of order"),
        ([(1, "scan", "a", {"a": 1, "b": 1})], 1, "not asked for"),
        ([(1, "delete-prefix", "", 1)], 1, "counted 1 key"),
        ([(1, "write", 7, FAIL, "a"), (2, "read", None, 7, "a")], 1, "lead to no such state"),
        ([(1, "delete-prefix", "", INFO), (2, "scan", "", {"a": 1})], 3, "page with a = 1 and returned a page without"),
        ([(1, "txn", [["r", "c"]], [["r", "c", {"lost": True}]])], 1, "found a value at key c"),
        (
            [(1, "delete-prefix", "", INFO), (2, "scan", "", []), FILL, (2, "scan", "", [])],
            5,
            "no order of the operations",
        ),
    ],
)
def test_each_store_violation_gets_the_expected_explanation(rows, size, sentence):
    (told,) = explained(in_turn(FILL, *rows))
    assert sentence in told.sentence
    assert len(told.operations) == size


@pytest.mark.parametrize(
    ("row", "complaint"),
    [
        (("txn", {"if": []}, YES), "event 3: .* then and else, not if"),
        (("txn", SEAT, None), "the result of a transaction must be"),
        (("txn", SEAT, {**YES, "results": []}), "a result for each command"),
        (("txn", {"compare": [["a", "~", 1]]}, YES), "a comparison is"),
        (("txn", {"compare": [["a", "<", "x"]]}, YES), "cannot be compared"),
        (("txn", {"then": [["w", "a"]]}, YES), "a command is"),
        (("scan", {"to": "z"}, []), "a scan asks"),
        (("scan", "", [], "a"), "separate key-value store"),
        (("delete-prefix", "", "two"), "a number of keys"),
    ],
)
def test_an_ambiguous_store_operation_raises_a_history_error(row, complaint):
    with pytest.raises(HistoryError, match=complaint):
        check(in_turn(FILL, (1, *row)))
