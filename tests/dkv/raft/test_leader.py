"""Proposals: handed over in order, ended once, told the truth when the leader is deposed."""

import pytest

from dkv.errors import LeadershipLost, Outcome
from dkv.raft.leader import Proposals
from dkv.raft.pysyncobj_engine import FAIL_REASON
from tests.dkv.raft.doubles import A, FakeLibrary, Waiter


class Stand:
    def __init__(self):
        self.library = FakeLibrary(A, leader=A)
        self.proposals = Proposals(self.library, Waiter.finish)

    def add(self, command):
        waiter = Waiter()
        self.proposals.add(command, waiter)
        return waiter


@pytest.fixture
def stand():
    return Stand()


def test_queued_proposals_are_passed_to_pysyncobj_once_and_in_order(stand):
    stand.add(b"one")
    stand.add(b"two")
    assert stand.library.calls == []
    stand.proposals.hand_over()
    stand.proposals.hand_over()
    assert stand.library.calls == [("propose", b"one"), ("propose", b"two")]


def test_each_proposal_completes_once_with_its_own_result(stand):
    one, two = stand.add(b"one"), stand.add(b"two")
    stand.proposals.hand_over()
    stand.library.end_proposal("first")
    assert (one.end, two.end) == (("first", None), None)
    stand.library.end_proposal("second")
    assert two.end == ("second", None)
    stand.proposals.deposed()
    assert two.end == ("second", None), "nobody ends twice"


@pytest.mark.parametrize(
    "reason", [FAIL_REASON.DISCARDED, FAIL_REASON.MISSING_LEADER, FAIL_REASON.NOT_LEADER, FAIL_REASON.QUEUE_FULL]
)
def test_a_proposal_refused_by_pysyncobj_fails_as_not_applied_and_retryable(stand, reason):
    waiter = stand.add(b"x")
    stand.proposals.hand_over()
    stand.library.end_proposal(None, reason)
    assert isinstance(waiter.error, LeadershipLost)
    assert (waiter.error.outcome, waiter.error.retryable) == (Outcome.NOT_APPLIED, True)


def test_losing_leadership_fails_submitted_proposals_as_unknown_and_queued_ones_as_not_applied(stand):
    handed = stand.add(b"handed")
    stand.proposals.hand_over()
    waiting = stand.add(b"waiting")
    stand.proposals.deposed()
    assert (handed.error.outcome, waiting.error.outcome) == (Outcome.UNKNOWN, Outcome.NOT_APPLIED)
    stand.proposals.hand_over()
    assert len(stand.library.proposals) == 1, "what was told to be not applied never reaches the library"


def test_a_result_arriving_after_loss_of_leadership_does_not_complete_a_proposal_again(stand):
    waiter = stand.add(b"x")
    stand.proposals.hand_over()
    stand.proposals.deposed()
    first = waiter.end
    stand.library.end_proposal("applied after all")
    assert waiter.end is first


def test_proposals_of_a_lost_leadership_do_not_carry_over_to_the_next_term(stand):
    stand.add(b"old")
    stand.proposals.deposed()
    stand.proposals.deposed()
    again = stand.add(b"new")
    stand.proposals.hand_over()
    stand.library.end_proposal("done")
    assert again.end == ("done", None)
