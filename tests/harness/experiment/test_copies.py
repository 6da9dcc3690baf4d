"""Which copies of a store the writes of a history allow."""

import random
from math import inf

import pytest
from dkv_harness.experiment.copies import Copy, Write, check, writes_of
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Validity

WRITES = {
    "a": [Write("a1", 1, 2), Write("a2", 5, 6), Write(None, 9, 10)],
    "b": [Write("b?", 0), Write("b1", 3, 4), Write("b2", 7, 8)],
}


@pytest.mark.parametrize(
    ("began_s", "ended_s", "values", "wrong"),
    [
        (0, 1, "", ""),
        (4.5, 20, "a1 b1", ""),
        (5.5, 5.6, "a1 b1", ""),
        (5.5, 5.6, "a2 b1", ""),
        (11, 12, "b2", ""),
        (11, 12, "b?", ""),
        (2.5, 3, "", "has no a, although a later write was acknowledged 0.500 s before it began"),
        (6.5, 20, "a1 b1", "has a = a1, although"),
        (11, 12, "a2 b2", "has a = a2, although"),
        (4.5, 20, "a1 b2", "is not one state: it has a = a1, which was over at 6.000 s, and b = b2"),
        (4.5, 20, "b1", "is not one state"),
        (4.5, 4.6, "a2 b1", "no client had written"),
        (0, 20, "a9", "no client had written"),
    ],
)
def test_a_backup_is_valid_only_if_it_shows_the_state_at_a_single_moment(
    began_s: float, ended_s: float, values: str, wrong: str
) -> None:
    found = check("backups", Copy("it", began_s, ended_s, {value[0]: value for value in values.split()}), WRITES)
    assert found.validity is (Validity.INVALID if wrong else Validity.VALID)
    assert wrong in found.sentence


def test_a_copy_of_a_state_that_really_existed_is_always_valid() -> None:
    """Write number n takes effect at the time n, and its client learns of that late or never."""
    for seed in range(100):
        rng, writes, state, copies = random.Random(seed), dict[str, list[Write]](), dict[str, str | None](), []
        for now in range(30):
            key = rng.choice("abc")
            state[key] = rng.choice([None, f"v{now}", f"v{now}"])
            write = Write(state[key], now - rng.expovariate(0.5), now + rng.choice([0, 0.5, 3, inf]))
            writes.setdefault(key, []).append(write)
            values = {key: value for key, value in state.items() if value}
            copies.append(Copy("it", now - rng.expovariate(1), now + rng.expovariate(1), values))
        assert {check("backups", copy, writes).sentence for copy in copies} == {""}, seed


def test_writes_extracted_from_a_history_include_unknown_outcomes_but_not_failures() -> None:
    operations = [
        ("write", "v1", "ok"),
        ("cas", ["v1", "v2"], "info"),
        ("write", "v3", "fail"),
        ("read", None, "ok"),
        ("delete", None, "ok"),
    ]
    events = [
        Event(process=number, type=EventType(kind), f=f, key="k", value=value, time_s=number + after_s)
        for number, (f, value, end) in enumerate(operations)
        for kind, after_s in (("invoke", 0), (end, 0.5))
    ]
    assert writes_of(events) == {"k": [Write("v1", 0, 0.5), Write("v2", 1), Write(None, 4, 4.5)]}
