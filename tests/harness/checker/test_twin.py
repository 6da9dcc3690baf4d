"""The checker against the brute force: 10,000 random small histories, and no difference."""

import random
from collections import Counter

import pytest
from dkv_harness.checker.algorithms import decide
from dkv_harness.checker.checker import judge
from dkv_harness.checker.depth_first import DepthFirst
from dkv_harness.checker.models import MODELS
from dkv_harness.checker.problem import Problem
from dkv_harness.checker.search import Search
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Validity

from tests.harness.checker.histories import arbitrary, operation, simulated
from tests.harness.checker.twin import linearizable

COUNTS = {"register": 5_600, "kv": 1_400, "append": 1_000, "set": 1_000, "counter": 1_000}
"""Together 10,000; the register has the most rules."""
WRONG_SHARE_MIN = 0.1


def drawn(model: str, seed: int) -> list[Operation]:
    """Unique and few values, no, few and many operations of unknown outcome, one to seven clients."""
    rng = random.Random(f"{model}{seed}")
    unique, unknown = rng.random() < 0.5, rng.choice([0, 0, 0.1, 0.3, 0.5])
    return arbitrary(rng, model, rng.randrange(2, 14), rng.randrange(1, 8), unique, unknown)


@pytest.mark.slow
@pytest.mark.parametrize("model", COUNTS)
def test_verdicts_on_random_small_histories_agree_with_a_brute_force_search(model: str) -> None:
    verdicts: Counter[bool] = Counter()
    for seed in range(COUNTS[model]):
        operations = drawn(model, seed)
        expected = linearizable(model, operations)
        verdicts[expected] += 1
        found = judge(MODELS[model], {"k": operations}).validity is Validity.VALID
        assert found == expected, f"seed {seed}"
        # Whatever way the verdict took, each search alone comes to the same.
        actions = MODELS[model].actions(operations)
        deep = DepthFirst(Problem(MODELS[model], actions))
        assert (deep.advance(10**9) is Outcome.LINEARIZABLE) == expected, f"seed {seed}, order by order"
        if decide(MODELS[model], actions) is not None:
            search = Search(Problem(MODELS[model], actions))
            assert (search.advance(10**9) is Outcome.LINEARIZABLE) == expected, f"seed {seed}, by search"
    assert verdicts[False] > WRONG_SHARE_MIN * COUNTS[model], "wrong histories are what it is about"


FOUND_BY_LONGER_RUNS: dict[str, tuple[str, list[tuple[int, str, object, int, int | None, object]]]] = {
    "an unknown delete that changes nothing hides a write": (
        "register",
        [
            (1, "write", 0, 0, 5, 0),
            (2, "delete", None, 1, None, None),
            (3, "cas", [None, 2], 3, 4, [None, 2]),
            (1, "read", None, 6, 8, 2),
            (3, "delete", None, 7, 9, True),
        ],
    ),
    "it hides one that nobody reads": (
        "register",
        [
            (0, "write", 0, 0, 6, 0),
            (1, "delete", None, 1, None, None),
            (2, "cas", [None, 2], 2, 5, [None, 2]),
            (3, "read", None, 4, 13, 4),
            (0, "cas", [2, 4], 7, 10, [2, 4]),
        ],
    ),
    "what was overwritten is appended together again": (
        "kv",
        [
            (1, "append", "a", 0, 9, "a"),
            (0, "append", "a", 1, 3, "a"),
            (2, "append", "a", 2, 7, "a"),
            (3, "get", None, 4, 8, "aa"),
            (4, "put", "a", 5, 6, "a"),
            (0, "append", "a", 10, 17, "a"),
            (2, "get", None, 12, 15, "aa"),
            (1, "put", "a", 16, 18, "a"),
            (2, "get", None, 19, 21, "aa"),
        ],
    ),
}


@pytest.mark.parametrize(("model", "rows"), FOUND_BY_LONGER_RUNS.values(), ids=FOUND_BY_LONGER_RUNS)
def test_histories_that_once_caused_false_alarms_are_judged_valid(
    model: str, rows: list[tuple[int, str, object, int, int | None, object]]
) -> None:
    """False alarms of earlier versions of this checker, all linearizable."""
    operations = [
        operation(p, f, value, begin, end or 0, EventType.OK if end else EventType.INFO, result)
        for p, f, value, begin, end, result in rows
    ]
    assert linearizable(model, operations)
    assert judge(MODELS[model], {"k": operations}).validity is Validity.VALID


@pytest.mark.slow
@pytest.mark.parametrize(("clients", "operations", "unknown"), [(10, 1_000, 0.1), (5, 3_000, 0.02), (20, 1_000, 0.05)])
def test_many_operations_with_unknown_outcome_do_not_prevent_a_verdict(
    clients: int, operations: int, unknown: float
) -> None:
    """Of few values: each subset of the hundred operations that are open for ever may have taken effect."""
    for seed in range(3):
        history = simulated(random.Random(seed), "register", operations, clients, unique=False, unknown=unknown)
        assert judge(MODELS["register"], {"k": history}).validity is Validity.VALID, f"seed {seed}"
        early = next(o for o in history[operations // 20 :] if o.f == "read" and o.known)
        early.result = "never written"
        assert judge(MODELS["register"], {"k": history}).validity is Validity.INVALID, f"seed {seed}, broken"


def test_a_write_with_unknown_outcome_can_take_effect_only_once() -> None:
    """However many orders there are, none has the lost write of 1 twice."""
    spans: list[tuple[str, object, EventType, object]] = [("write", 1, EventType.INFO, None)]
    spans += [("write", number % 3 + 5, EventType.INFO, None) for number in range(12)]
    spans += [("write", 2, EventType.OK, 2), ("read", None, EventType.OK, 1)]
    spans += [("write", 3, EventType.OK, 3), ("read", None, EventType.OK, 1)]
    history = [
        operation(place, f, value, 2 * place, 2 * place + 1, end, result)
        for place, (f, value, end, result) in enumerate(spans)
    ]
    assert judge(MODELS["register"], {"k": history[:-1]}).validity is Validity.VALID
    assert judge(MODELS["register"], {"k": history}).validity is Validity.INVALID
