"""Weaker promises: verdicts against their definitions, the names of anomalies, and what stays unknown."""

import random
from collections import Counter
from itertools import count
from xml.etree import ElementTree

import pytest
from dkv_harness.checker.meaning import Meaning, judge
from dkv_harness.checker.promises import drawing
from dkv_harness.checker.promises.assessment import assess
from dkv_harness.checker.promises.footprints import BadRead, footprints_of
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.checker.promises.solver import Solver
from dkv_harness.history.records import Validity

from tests.harness.checker import store_specification
from tests.harness.checker.definitions import apply, kept
from tests.harness.checker.specifications import FAIL, INFO, REFUSED, in_turn, simulated

STEPS = 1_000_000
KINDS = ("unique", "repeated", "lists", "cas")


def assessed(events, promise="linearizable", steps=STEPS, **more):
    return assess(Promise(promise), *judge(events, Meaning(promise=promise), STEPS), steps, **more)


def history(seed, kind):
    rng, numbers, states = random.Random(seed), count(), []

    def draw(rng):
        if kind == "cas":
            return rng.choice((("read", None), ("write", rng.randrange(3)), ("cas", rng.sample((None, 0, 1), 2))))
        fs = rng.choices(("r", "append" if kind == "lists" else "w"), k=rng.randint(1, 3))
        values = [rng.randrange(2) if kind == "repeated" else next(numbers) for _ in fs]
        return "txn", [[f, rng.choice("xy"), None if f == "r" else v] for f, v in zip(fs, values, strict=True)]

    def run(state, f, value):
        states.append(state)
        if f == "txn":
            views = [rng.choice(states) for _ in value] if rng.random() < 0.3 else [rng.choice(states)] * len(value)
            return apply(state, value)[0], [apply(view, value)[1][place] for place, view in enumerate(views)]
        seen = rng.choice(states).get(None)
        if f == "read" or (f == "cas" and seen != value[0]):
            return state, seen if f == "read" else REFUSED
        return {None: value[1] if f == "cas" else value}, value

    return simulated(rng, run, {}, draw, 5, clients=2 + seed % 2, faulty=0.05, unknown=0.12)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(150)])
@pytest.mark.parametrize("kind", KINDS)
def test_the_verdict_for_each_consistency_level_agrees_with_its_definition(kind, seeds):
    outcomes = Counter()
    for seed in seeds:
        checker, judgement = judge(history(seed, kind), Meaning(promise="linearizable"), STEPS)
        expected = kept(checker.operations)
        outcomes[frozenset(expected)] += 1
        right = {promise: Validity.VALID if promise in expected else Validity.INVALID for promise in Promise}
        standings = assess(Promise.LINEARIZABLE, checker, judgement, STEPS).standings
        assert {promise: each.validity for promise, each in standings.items()} == right, seed
        if kind in ("unique", "lists"):
            assert all(each.anomaly.name for each in standings.values() if each.anomaly), seed
        try:
            footprints = footprints_of(checker.model, checker.operations)
        except BadRead:
            assert not expected, seed
        else:
            assert {promise: Solver(footprints, promise).solve(STEPS) for promise in Promise} == right, seed
    assert len(outcomes) >= 4


def test_the_solver_and_the_linearizability_search_agree_on_simulated_store_histories():
    refuted = 0
    for seed in range(60):
        events = simulated(random.Random(seed), store_specification.run, {}, store_specification.draw, 14, faulty=0.1)
        checker, judgement = judge(events, Meaning("store"), STEPS)
        try:
            footprints = footprints_of(checker.model, checker.operations)
            found = Solver(footprints, Promise.LINEARIZABLE).solve(STEPS)
        except BadRead:
            found = Validity.INVALID
        refuted += found is Validity.INVALID
        assert found is judgement.validity or (found is Validity.VALID and not footprints.exact), seed
    assert refuted > 5


def transactions(text):
    """``0 wx1 ry-; 1 ax2 lx12``: a process, then writes, reads, appends and reads of lists. ! failed, ? is unknown."""
    rows = []
    for process, *words in map(str.split, text.split(";")):
        steps = [
            [{"a": "append", "l": "r"}.get(f, f), key, digits if f == "l" else None if digits == ["-"] else digits[0]]
            for f, key, *digits in words
        ]
        rows.append((int(process[0]), "txn", steps, {"!": FAIL, "?": INFO}.get(process[-1], steps)))
    return in_turn(*rows)


@pytest.mark.parametrize(
    ("text", "promise", "name", "length", "still"),
    [
        ("0 ax1 ay1; 1 ax2 ay2; 2 lx12 ly21", "read-committed", "G0 (dirty write)", 2, None),
        ("0! wx1; 1 rx1", "read-committed", "G1a (aborted read)", 0, None),
        ("0! ax1; 1 lx1", "read-committed", "G1a (aborted read)", 0, None),
        ("0 wx1 wx2; 1 rx1", "read-committed", "G1b (intermediate read)", 0, None),
        ("0 wx1 ry1; 1 wy1 rx1", "read-committed", "G1c (circular information flow)", 2, None),
        ("0 ax1; 1 ax2; 2 lx12; 3 lx21", "read-committed", "incompatible order", 0, None),
        ("0 wx1 rx-", "read-committed", "internal inconsistency", 0, None),
        ("0 rx- wx1; 1 rx- wx2", "snapshot-isolation", "G-single (lost update)", 2, "causal"),
        ("0? wx1 wy1; 1 rx- ry1", "snapshot-isolation", "G-single (read skew)", 2, "read-committed"),
        ("0 wx1; 1 wy1; 2 rx1 ry-; 3 rx- ry1", "snapshot-isolation", "G-nonadjacent (long fork)", 4, "causal"),
        ("0 rx- wy1; 1 ry- wx1", "serializable", "G2-item (write skew)", 2, "snapshot-isolation"),
        ("0 wx1; 0 ry-; 1 wy1; 1 rx-", "sequential", "G-nonadjacent-process", 4, "causal"),
        ("0 wx1; 0 wy1; 1 ry1; 1 rx-", "causal", "G-single-process", 4, "monotonic-reads"),
        ("0 wx1; 0 rx-", "read-your-writes", "G-single-process", 2, "monotonic-reads"),
        ("0 wx1; 1 rx1; 1 rx-", "monotonic-reads", "G-single-process", 3, "read-your-writes"),
        ("0 w<1; 1 r<-", "linearizable", "G-single-realtime (stale read)", 2, "sequential"),
    ],
)
def test_each_anomaly_is_reported_with_its_name_and_cycle(text, promise, name, length, still):
    found = assessed(transactions(text), promise)
    anomaly = found.standing.anomaly
    assert (anomaly.name, len(anomaly.cycle)) == (name, length)
    assert still is None or found.standings[still].validity is Validity.VALID
    assert len(ElementTree.fromstring(drawing.svg(anomaly)).findall("{*}rect[@rx]")) == length


def test_reading_empty_lists_is_valid_if_every_append_failed():
    assert assessed(transactions("0! ax1; 1 lx ry-")).standing.validity is Validity.VALID


def test_an_anomaly_report_shows_the_shorter_of_two_dependency_cycles():
    long, short = "0 ra- wb1; 1 rb- wc1; 2 rc- wa1", "3 rx- wy1; 4 ry- wx1"
    for text in (f"{long}; {short}", f"{short}; {long}", f"{short}; 5 wp1; {long}"):
        assert len(assessed(transactions(text), "serializable").standing.anomaly.cycle) == 2


def snapshots(seed, size, keys=20):
    """A store with snapshot isolation, whose snapshots are a little old."""
    rng, numbers, states = random.Random(seed), count(), []

    def draw(rng):
        return "txn", [[f, rng.randrange(keys), next(numbers) if f == "w" else None] for f in rng.choices("rw", k=4)]

    def run(state, _, steps):
        states.append(state)
        snapshot = rng.choice(states[-5:])
        if any(f == "w" and snapshot.get(key) != state.get(key) for f, key, _ in steps):
            return state, REFUSED
        return apply(state, steps)[0], apply(snapshot, steps)[1]

    return simulated(rng, run, {}, draw, size, clients=8, unknown=0.02)


@pytest.mark.slow
def test_write_skew_is_found_in_a_long_history_that_satisfies_snapshot_isolation():
    found = assessed(snapshots(1, 1000), "serializable")
    assert found.standing.anomaly.name == "G2-item (write skew)"
    assert found.standings["snapshot-isolation"].validity is Validity.VALID


def test_a_history_that_the_solver_cannot_decide_is_unknown_with_a_reason():
    queue = in_turn((0, "enqueue", 1, 1), (1, "dequeue", None, None))
    counted = in_turn((0, "txn", [["w", "a", 1], ["w", "b", 1]], None), (0, "delete-prefix", "", 1))
    for found, why in (
        (assessed(snapshots(1, 200), "snapshot-isolation", steps=10), "--steps"),
        (assessed(queue, "sequential"), "queue model"),
        (assessed(counted, "serializable"), "counts of deleted keys"),
        (assessed(transactions("0 wx1; 1 rx-"), "causal", sessions=False), "one client"),
    ):
        assert found.standing.validity is Validity.UNKNOWN
        assert why in found.standing.doubt
