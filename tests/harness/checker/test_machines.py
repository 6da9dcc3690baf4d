"""Bank, queue, lock, watch and a user's own model, against a brute force and in sentences."""

import random
from collections import Counter
from functools import partial
from itertools import count

import pytest
from dkv_harness.checker.checker import explanations
from dkv_harness.checker.custom import model_of
from dkv_harness.checker.meaning import Meaning, judge
from dkv_harness.history.operations import HistoryError
from dkv_harness.history.records import Validity

from tests.harness.checker.specifications import INFO, REFUSED, has_order, in_turn, simulated

STEPS = 1_000_000
ACCOUNTS = {"a": 2, "b": 1}


def bank(state, f, value, overdrafts=False):
    if f == "read":
        return state, state
    source, target, amount = value.values()
    if state[source] < amount and not overdrafts:
        return state, REFUSED
    return {**state, source: state[source] - amount, target: state[target] + amount}, None


def draw_bank(rng):
    source, target = rng.sample("ab", 2)
    return rng.choice((("read", None), ("transfer", {"from": source, "to": target, "amount": rng.randint(1, 2)})))


def queue(state, f, value):
    return ([*state, value], None) if f == "enqueue" else (state[1:], state[0] if state else None)


def draw_queue(rng):
    return rng.choice((("dequeue", None), ("enqueue", rng.randrange(6))))


def lock(log, f, token):
    given = [each for what, each in log if what == "acquire"]
    if f == "acquire":
        allowed = all(token > each for each in given)
    elif f == "write":
        allowed = token in given and all(token >= each for what, each in log if what == "write")
    else:
        allowed = given[-1:] == [token] and ("release", token) not in log
    return ([*log, (f, token)], token) if allowed else (log, REFUSED)


def draw_lock(rng):
    return rng.choice(("acquire", "release", "renew", "write")), rng.randrange(2)


def watch(log, f, value):
    held = log[-1] if log else None
    if f in ("read", "watch"):
        return log, held if f == "read" else log[value["from"] :]
    return ([*log, value], None) if f == "write" else (log + [None] * (held is not None), held is not None)


def draw_watch(rng):
    asked = {"from": rng.randrange(3), "complete": True}
    return rng.choice((("read", None), ("delete", None), *[("write", rng.randrange(3)), ("watch", asked)] * 2))


class OwnQueue:
    initial = ()

    def step(self, state, operation):
        after, result = queue(list(state), operation.f, operation.value)
        return not operation.known or result == operation.result, tuple(after)


CASES = {
    "bank": (Meaning("bank", initial_values=ACCOUNTS), bank, draw_bank, [ACCOUNTS]),
    "overdrafts": (
        Meaning("bank", initial_values=ACCOUNTS, overdrafts=True),
        partial(bank, overdrafts=True),
        draw_bank,
        [ACCOUNTS],
    ),
    "unknown balances": (Meaning("bank"), bank, draw_bank, [{"a": a, "b": 3 - a} for a in range(4)]),
    "queue": (Meaning("queue"), queue, draw_queue, [[]]),
    "own": (Meaning(model_of(OwnQueue())), queue, draw_queue, [[]]),
    "lock": (Meaning("lock"), lock, draw_lock, [[]]),
    "watch": (Meaning("watch"), watch, draw_watch, [[]]),
}


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(400)])
@pytest.mark.parametrize("case", CASES)
def test_verdicts_agree_with_a_brute_force(case, seeds):
    (meaning, run, draw, starts), verdicts = CASES[case], Counter()
    for seed in seeds:
        size, unknown = (14, 0) if case == "lock" else (9, 0.2)
        events = simulated(random.Random(seed), run, starts[0], draw, size, faulty=0.25, unknown=unknown)
        checker, judgement = judge(events, meaning, STEPS)
        anything_fits = len(starts) > 1 and not any(each.f == "read" and each.known for each in checker.operations)
        expected = anything_fits or any(has_order(run, start, checker.operations) for start in starts)
        assert judgement.validity is (Validity.VALID if expected else Validity.INVALID), seed
        assert len(explanations(checker, judgement)) == (not expected)
        verdicts[expected] += 1
    assert min(verdicts[True], verdicts[False]) > len(seeds) / 20


def test_a_long_valid_queue_history_with_many_clients_is_judged_valid():
    numbers = count()

    def draw(rng):
        return rng.choice((("dequeue", None), ("enqueue", next(numbers))))

    events = simulated(random.Random(1), queue, [], draw, 2000, clients=8, unknown=0.01)
    assert judge(events, Meaning(), STEPS)[1].validity is Validity.VALID


READ, PAY = (0, "read", None, ACCOUNTS), (1, "transfer", {"from": "a", "to": "b", "amount": 1}, None)
TWO_IN = [(0, "enqueue", 1, 1), (0, "enqueue", 2, 2)]
TWO_HOLDERS = [(0, "acquire", None, 1), (1, "acquire", None, 2), (1, "write", None, None)]
TWO_WRITES = [(0, "write", 1, 1), (0, "write", 2, 2)]


@pytest.mark.parametrize(
    ("rows", "sentence"),
    [
        ([READ, PAY, (2, "read", None, {"a": 1, "b": 1})], "a total of 2, although process 0 had read 3"),
        ([READ, PAY, READ], "lead to balances of {a: 1, b: 2}"),
        ([PAY, (2, "read", None, {"a": -1, "b": 1})], "--allow-negative-balances"),
        ([*TWO_IN, (1, "dequeue", None, 2)], "dequeued 2, although 1 had been enqueued earlier"),
        ([*TWO_IN, (2, "dequeue", None, INFO), (1, "dequeue", None, 2)], None),
        ([*TWO_IN, *[(1, "dequeue", None, 1)] * 2], "1 was dequeued 2 times"),
        ([*TWO_HOLDERS, (0, "write", None, None)], "a former holder was not fenced off"),
        ([*TWO_HOLDERS, (0, "renew", None, None)], "the lock had two holders"),
        ([*TWO_HOLDERS, (2, "acquire", None, 2)], "both got token 2"),
        ([*TWO_HOLDERS, (0, "release", None, INFO), (1, "release", None, None)], None),
        ([*TWO_WRITES, (1, "watch", None, [1]), (1, "watch", None, []), (1, "watch", None, [2])], None),
        ([*TWO_WRITES, (1, "watch", None, [2])], "watchers heard a write of 2 next"),
        ([*TWO_WRITES, (1, "watch", None, [1, 1])], "a write of 1 more often"),
        ([*TWO_WRITES, (1, "watch", {"complete": True}, [1])], "2 after 2 changes"),
    ],
)
def test_the_model_is_inferred_and_a_violation_is_explained(rows, sentence):
    told = explanations(*judge(in_turn(*rows), Meaning(), STEPS))
    assert [sentence in each.sentence for each in told] == [True] * bool(sentence)


@pytest.mark.parametrize(
    ("step", "complaint"),
    [
        (lambda *_: 1 / 0, "raised ZeroDivisionError.*line"),
        (lambda *_: 1, "must return"),
        (lambda *_: (True, []), "hashable"),
        (None, "no method step"),
    ],
)
def test_a_bug_in_a_user_defined_model_raises_a_history_error(step, complaint):
    with pytest.raises(HistoryError, match=complaint):
        judge(in_turn(*TWO_IN), Meaning(model_of(type("Mine", (), {"step": step})())), STEPS)


@pytest.mark.parametrize(("by_key", "validity"), [(True, Validity.INVALID), (False, Validity.VALID)])
def test_a_user_defined_model_can_choose_between_per_key_state_and_one_shared_state(by_key, validity):
    model = model_of(type("Mine", (OwnQueue,), {"by_key": by_key})())
    events = in_turn((0, "enqueue", 1, None, "a"), (0, "dequeue", None, 1, "b"))
    assert judge(events, Meaning(model), STEPS)[1].validity is validity
