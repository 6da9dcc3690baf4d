"""Which answers to a write the model accepts, and which promise it names for the others."""

import pytest
from dkv_harness.workloads.owners.model.operations import Answer, Batch, Command, Comparison, DeletePrefix, Result, Txn
from dkv_harness.workloads.owners.model.promises import Promise, Tally
from dkv_harness.workloads.owners.model.timeline import Row
from dkv_harness.workloads.owners.model.writes import holds, judge_repetition, judge_write

from tests.harness.workloads.owners.model.timelines import after, broken_by, put

STATE = Batch(
    [put("five", "5"), put("code", "007"), put("due", ttl_s=1), put("lasting", ttl_s=60), put("top", str(2**63 - 1))]
)
"""All at revision 10. The write under test comes at 5 s, when "due" may have expired."""
MISMATCH = Result(True, 10, error="CAS_MISMATCH")
OUT_OF_RANGE = Result(True, 10, error="OUT_OF_RANGE")


@pytest.mark.parametrize(
    ("command", "right", "wrong", "promise"),
    [
        (put("five"), Result(True, 20, "1"), Result(False, 20, "1"), Promise.WRITES),
        (put("new", b"1"), Result(False, 20, b"1"), Result(False, 20, "1"), Promise.WRITES),
        (put("new"), Result(False, 11, "1"), Result(False, 10, "1"), Promise.REVISIONS),
        (put("five", cas=0), MISMATCH, Result(True, 20, "1"), Promise.CONDITIONS),
        (put("five", cas=10), Result(True, 20, "1"), MISMATCH, Promise.CONDITIONS),
        (put("due", cas=0), Result(False, 20, "1"), Result(True, 20, "1"), Promise.CONDITIONS),
        (put("due", cas=0), MISMATCH, Result(False, error="CAS_MISMATCH"), Promise.CONDITIONS),
        (put("lasting"), Result(True, 20, "1"), Result(False, 20, "1"), Promise.WRITES),
        (Command("delete", "five", cas=9), MISMATCH, Result(True, 20), Promise.CONDITIONS),
        (Command("delete", "new"), Result(False), Result(False, 20), Promise.WRITES),
        (Command("renew", "five", ttl_s=1), Result(True, 10), Result(True, 20), Promise.WRITES),
        (Command("renew", "new", ttl_s=1), Result(False), Result(True, 20), Promise.WRITES),
        (Command("get", "five"), Result(True, 10, is_lost=True), Result(True, 9, is_lost=True), Promise.WRITES),
        (Command("incr", "new", by=0), Result(False, 20, "0"), Result(False, 20, "1"), Promise.COUNTERS),
        (Command("incr", "five", max=6), Result(True, 20, "6"), OUT_OF_RANGE, Promise.COUNTERS),
        (Command("incr", "five", by=-6, min=0), OUT_OF_RANGE, Result(True, 20, "-1"), Promise.COUNTERS),
        (Command("incr", "top"), OUT_OF_RANGE, Result(True, 20, str(2**63)), Promise.COUNTERS),
        (Command("incr", "code"), Result(True, 10, error="NOT_AN_INTEGER"), Result(True, 20, "8"), Promise.COUNTERS),
    ],
)
def test_the_model_accepts_the_right_answer_to_a_command_and_rejects_a_wrong_one(
    command: Command, right: Result, wrong: Result, promise: Promise
) -> None:
    assert broken_by(judge_write, after(STATE), command, Answer([right]), 5, 6) is None
    assert broken_by(judge_write, after(STATE), command, Answer([wrong]), 5, 6) is promise


@pytest.mark.parametrize(
    ("command", "ttl_s"),
    [
        (put("lasting"), None),
        (put("lasting", keep_ttl=True), 60),
        (put("new", keep_ttl=True), None),
        (Command("renew", "lasting", ttl_s=2), 2),
        (Command("renew", "lasting", ttl_s=2, cas=9), 60),
        (Command("incr", "lasting", ttl_s=2), 60),
        (Command("incr", "five", ttl_s=2), None),
        (Command("incr", "new", ttl_s=2), 2),
    ],
)
def test_the_model_tracks_the_ttl_of_a_key_after_each_command(command: Command, ttl_s: float | None) -> None:
    lifetime = after(STATE, command).row(command.key).lifetime
    assert (lifetime and lifetime.ttl_s) == ttl_s


@pytest.mark.parametrize(
    ("target", "op", "operand", "with_row", "without"),
    [
        ("exists", "=", False, False, True),
        ("revision", ">", 10, True, False),
        ("created", "=", 10, True, False),
        ("created", "<", 10, False, True),
        ("val", "=", b"9", True, False),
        ("val", "<", "10", False, False),
        ("val", "!=", "", True, True),
    ],
)
def test_a_comparison_is_evaluated_for_an_existing_and_for_a_missing_key(
    target, op: str, operand, with_row: bool, without: bool
) -> None:
    comparison = Comparison("key", target, op, operand)
    assert (holds(comparison, Row("9", 20, 10)), holds(comparison, None)) == (with_row, without)


@pytest.mark.parametrize(
    ("keys", "possible_failures"),
    [("five lasting", {None}), ("five new", {1}), ("new new", {0}), ("due five", {None, 0}), ("due new", {0, 1})],
)
def test_a_transaction_fails_at_its_first_false_comparison(keys: str, possible_failures: set) -> None:
    txn = Txn([Comparison(key, "exists", "=", True) for key in keys.split()], then=[])
    for failed in (None, 0, 1):
        broken = broken_by(judge_write, after(STATE), txn, Answer(succeeded=failed is None, failed=failed), 5, 6)
        assert broken is (None if failed in possible_failures else Promise.TRANSACTIONS)


def test_a_prefix_deletion_count_is_accepted_with_or_without_a_key_that_is_due_to_expire() -> None:
    accepted = [
        n for n in range(9) if not broken_by(judge_write, after(STATE), DeletePrefix(""), Answer(deleted=n), 5, 6)
    ]
    assert accepted == [4, 5]


@pytest.mark.parametrize(("key", "promise"), [("new", None), ("five", Promise.REVISIONS)])
def test_in_a_sharded_cluster_revisions_must_increase_only_per_key(key: str, promise: Promise | None) -> None:
    timeline = after(STATE, Command("delete", "five"), is_sharded=True)
    assert broken_by(judge_write, timeline, put(key), Answer([Result(False, 15, "1")]), 5, 6) is promise


@pytest.mark.parametrize(
    ("again", "promise"),
    [(Result(True, 10, "5"), None), (Result(True, 10, is_lost=True), None), (Result(True, 20, "5"), Promise.IDS)],
)
def test_a_retried_write_must_get_the_same_answer_as_the_first_attempt(again: Result, promise: Promise | None) -> None:
    assert broken_by(judge_repetition, Tally(), STATE, Answer([Result(True, 10, "5")]), Answer([again])) is promise
