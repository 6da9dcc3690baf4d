"""The work of explaining a violation in a long history, and the index that keeps it small."""

import random

import pytest
from dkv_harness.checker import explanation
from dkv_harness.checker.dependencies import RegisterDependencies, _Spans
from dkv_harness.checker.explanation import explain
from dkv_harness.checker.minimal import shortest_prefix
from dkv_harness.checker.models import MODELS
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import NEVER, Operation

REGISTER = MODELS["register"]


def with_stale_read(count: int, stale_at: int, values: int) -> list[Operation]:
    """Return a write and two reads in turn, one after the other. The read at ``stale_at`` misses one write."""
    operations = []
    for number in range(count):
        value = (number // 3 - (number == stale_at)) % values
        f, argument, result = ("read", None, value) if number % 3 else ("write", value, None)
        operations.append(
            Operation(0, f, "k", argument, 2 * number, number, EventType.OK, result, 2 * number + 1, number + 0.5)
        )
    return operations


def test_the_interval_index_finds_the_same_overlaps_as_a_linear_scan() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        starts = rng.sample(range(100), rng.randrange(20))
        spans = [(start, rng.choice([NEVER, start + 1, rng.randrange(100)]), i) for i, start in enumerate(starts)]
        low = rng.randrange(-1, 100)
        high = rng.randrange(100)
        scanned = [index for start, end, index in spans if start < high and end >= low]
        assert sorted(_Spans(spans).overlapping(low, high)) == scanned, f"seed {seed}"


@pytest.mark.parametrize("values", [5, 10**6], ids=["few values", "unique values"])
def test_explaining_a_stale_read_in_a_long_history_examines_only_a_few_operations(values: int, monkeypatch) -> None:
    asked = []
    find = RegisterDependencies.of
    monkeypatch.setattr(RegisterDependencies, "of", lambda self, index: asked.append(index) or find(self, index))
    operations = with_stale_read(1_500, 1_498, values)
    assert explain(REGISTER, "k", operations).operations == (operations[1_494], operations[1_497], operations[1_498])
    assert 0 < len(asked) < 20


def test_the_time_of_a_violation_is_found_even_if_the_search_exceeds_its_step_limit(monkeypatch) -> None:
    monkeypatch.setattr(explanation, "STEPS_MAX", 50)
    operations = with_stale_read(600, 301, values=5)
    assert explain(REGISTER, "k", operations).time_s == operations[301].return_s


@pytest.mark.parametrize("broken_at", [0, 1, 20, 38, 39])
def test_the_shortest_invalid_prefix_is_found_from_any_initial_guess(broken_at: int) -> None:
    operations = with_stale_read(40, -1, values=5)
    broken = operations[broken_at]
    checks = []

    def refuted(prefix: list[Operation]) -> bool:
        checks.append(prefix)
        return len(prefix) > broken_at

    for guess_s in (None, *range(-1, 42)):
        assert shortest_prefix(operations, refuted, guess_s) == broken.returned
    checks.clear()
    shortest_prefix(operations, refuted, broken.return_s)
    assert len(checks) <= 2
