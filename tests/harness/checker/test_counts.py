"""Which answers of counts, lists and waits can be right."""

import pytest
from dkv_harness.checker.counts import KINDS, Answers


def with_step_2_in_doubt():
    answers = Answers(float)
    answers.begin_step()
    for kind in KINDS:
        answers.hear_step(kind, "k", 1, 0)
    assert answers.begin_step() == answers.begin_step() == 2
    return answers


@pytest.mark.parametrize(
    ("steps", "validity"), [([1, 1, 2, 2], "valid"), ([0, 1], "invalid"), ([3], "invalid"), ([2, 1], "invalid")]
)
def test_a_read_is_invalid_if_it_goes_back_in_time_or_shows_a_transaction_not_yet_sent(steps, validity):
    answers = with_step_2_in_doubt()
    for step in steps:
        answers.hear_step("count", "k", step, answers.known_step)
    assert answers.check().validity == validity


def test_a_slow_read_that_returns_the_state_at_its_start_is_valid():
    answers = with_step_2_in_doubt()
    answers.hear_step("wait", "k", 2, 1)
    answers.hear_step("count", "k", 1, 1)
    assert (answers.check().validity, answers.known_step) == ("valid", 2)


def test_the_check_reports_the_first_wrong_answer():
    answers = with_step_2_in_doubt()
    for count in (7, 8, 6, 7):
        answers.expect("count", "jobs/", count, 7)
    assert answers.check().sentence == "a count for 'jobs/' answered 8, although only 7 can be right"


@pytest.mark.parametrize("missing", KINDS)
def test_a_request_kind_that_was_never_answered_leaves_the_check_undecided(missing):
    answers = Answers(float)
    for kind in set(KINDS) - {missing}:
        answers.hear_step(kind, "k", 0, 0)
    assert (answers.check().validity, answers.check().sentence) == ("unknown", f"no {missing} was answered")


def test_a_violation_report_lists_the_most_recent_operations():
    answers = with_step_2_in_doubt()
    answers.hear_step("count", "done/", 0, 1)
    operations = answers.check().last_operations
    assert "0.000 s  transaction 2 is sent" in operations
    assert operations[-1] == "0.000 s  count done/, sent after transaction 1 → shows transaction 0"
