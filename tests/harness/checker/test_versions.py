"""The check of kept keys accepts exactly the histories that the writes can have made."""

from datetime import UTC, datetime

import pytest
from dkv_harness.checker.versions import Batch, check
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Validity

from dkv.client import Change, ChangedValue

OK, FAIL, INFO = EventType.OK, EventType.FAIL, EventType.INFO
FIRST = [("a", None, "1", 1), ("b", None, "1", 1)]
SECOND = [("a", "1", "2", 2), ("b", "1", "2", 2)]


def judged(second_end, versions, stored, first_end=OK):
    def content(value):
        return value and ChangedValue(value, 1)

    changes = [
        Change(key, datetime.fromtimestamp(time_s, UTC), "", "set", content(old), content(new), 1, number, 0, None)
        for number, (key, old, new, time_s) in enumerate(versions)
    ]
    batches = [Batch({"a": "1", "b": "1"}, first_end), Batch({"a": "2", "b": "2"}, second_end)]
    return check(batches, changes[::-1], dict(zip("ab", stored, strict=False)))


@pytest.mark.parametrize(
    ("end", "versions", "stored"),
    [
        (OK, FIRST + SECOND, "22"),
        (INFO, FIRST + SECOND, "22"),
        (INFO, FIRST, "11"),
        (FAIL, FIRST, "11"),
        (FAIL, [*FIRST, ("b", "1", None, 3)], "1"),
    ],
)
def test_a_history_that_the_writes_can_have_made_is_valid(end, versions, stored):
    assert judged(end, versions, stored).validity is Validity.VALID


@pytest.mark.parametrize(
    ("end", "versions", "stored", "key", "says"),
    [
        (OK, FIRST, "11", "a", "the acknowledged set of a to '2' has 0 versions"),
        (OK, [*FIRST, *SECOND, ("a", "2", "2", 3)], "22", "a", "has 2 versions"),
        (FAIL, FIRST + SECOND, "22", "a", "the refused set"),
        (INFO, [*FIRST, SECOND[0]], "21", "b", "the applied set of b to '2' has 0 versions"),
        (OK, [*FIRST, SECOND[0], ("b", "1", "2", 3)], "22", "a", "different times"),
        (FAIL, [*FIRST, ("b", "1", "9", 3)], "19", "b", "nobody wrote"),
        (OK, [*FIRST, SECOND[0], ("b", None, "2", 2)], "22", "b", "the next version replaces None"),
        (FAIL, FIRST, "1", "b", "b is None, but its history ends with '1'"),
    ],
)
def test_a_violation_names_its_key_and_shows_its_writes(end, versions, stored, key, says):
    found = judged(end, versions, stored)
    assert (found.validity, found.key) == (Validity.INVALID, key)
    assert says in found.sentence
    assert found.last_operations[0].endswith(f"{key}  set to 1 → ok")


def test_the_writes_that_are_shown_end_with_the_one_at_fault():
    batches = [Batch({"a": str(number)}, OK if number == 20 else FAIL, sent_s=number) for number in range(40)]
    found = check(batches, [], {})
    assert (found.time_s, len(found.last_operations)) == (20, 8)
    assert found.last_operations[-1] == "20.000 s  a  set to 20 → ok"


def test_a_run_without_an_acknowledged_write_proves_nothing():
    assert judged(FAIL, [], "", first_end=INFO).validity is Validity.UNKNOWN
