"""What a command says of the leader that it took away, from tables of surveys."""

from dataclasses import replace

import pytest
from dkv_harness.cluster.access import links
from dkv_harness.cluster.verbs.succession import Succession
from dkv_harness.survey.survey import State, Survey

from tests.harness.survey.members import member

GONE = member(1, None, state=State.KILLED, pid=None)
BEFORE = Survey((member(1, "leader"), member(2), member(3)))
ELECTING = Survey((GONE, member(2), member(3, "candidate")))
AFTER = Survey((GONE, member(2, term=8), member(3, "leader", 8)))
ISOLATED = replace(BEFORE, cuts=links.around(["n1"], BEFORE.names))


def followed(*surveys: Survey) -> Succession:
    """Survey number i is taken from i / 10 to 0.02 s later."""
    succession = Succession()
    for number, survey in enumerate(surveys):
        succession.see(survey, number / 10, number / 10 + 0.02)
    return succession


@pytest.mark.parametrize(
    ("surveys", "acted_s", "told"),
    [
        ((BEFORE, ELECTING, AFTER, AFTER), 0.05, "n3 took over (term 8); there was no leader for at most 0.17 s"),
        ((BEFORE, BEFORE, AFTER), 0.05, "n3 took over (term 8); there was no leader for at most 0.12 s"),
        ((BEFORE, ISOLATED, AFTER), 0.05, "n3 took over (term 8); there was no leader for at most 0.17 s"),
        ((ELECTING, BEFORE, AFTER), 0.15, "n3 took over (term 8); there was no leader for at most 0.07 s"),
        (
            (BEFORE, AFTER, BEFORE),
            0.0,
            "n1 took over (term 7); there was no leader for at most 0.12 s, each of 2 times",
        ),
        ((BEFORE, ELECTING), 0.05, "no new leader was elected within 5 s"),
        ((BEFORE, BEFORE), 0.05, ""),
    ],
)
def test_a_command_reports_the_new_leader_and_the_time_without_one(
    surveys: tuple[Survey, ...], acted_s: float, told: str
) -> None:
    assert "".join(followed(*surveys).sentences(acted_s)) == told


@pytest.mark.parametrize(
    ("survey", "is_awaited"),
    [
        (ELECTING, True),
        (ISOLATED, True),
        (AFTER, False),
        (Survey((GONE, member(2, None, state=State.PAUSED), member(3))), False),
        (replace(BEFORE, cuts=links.between([["n1"], ["n2"], ["n3"]])), False),
        (Survey((GONE, member(2, "member"), member(3, "member"))), False),
    ],
)
def test_a_command_waits_for_a_new_leader_only_while_a_majority_can_elect_one(survey: Survey, is_awaited: bool) -> None:
    assert followed(BEFORE, survey).is_pending is is_awaited


@pytest.mark.parametrize(
    ("ending", "survey", "is_awaited"), [("n1", BEFORE, True), ("n1", AFTER, False), ("n2", BEFORE, False)]
)
def test_a_command_waits_for_a_new_leader_while_the_stopping_node_is_still_leader(
    ending: str, survey: Survey, is_awaited: bool
) -> None:
    succession = followed(BEFORE, survey)
    succession.expect_end([ending])
    assert succession.is_pending is is_awaited
