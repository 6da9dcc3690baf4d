"""Leadership transfer: refusals, the wait for somebody who is level, and each way in which it ends."""

import pytest

from dkv.errors import MembershipRefused, Timeout
from dkv.raft.leader import LeadershipTransfer
from dkv.raft.options import Options
from tests.dkv.raft.doubles import A, B, C, D, FakeLibrary, Waiter

TERM, NOW = 3, 10.0
DEADLINE = NOW + Options().election_timeout_max_s


class Stand:
    def __init__(self, target=B, voters=(A, B, C)):
        self.library = FakeLibrary(A, term=TERM, leader=A)
        self.transfer = LeadershipTransfer(self.library, Options(), lambda ticket, error: ticket.finish(None, error))
        self.waiter = self.begin(target, voters)

    def begin(self, target, voters=(A, B, C)):
        waiter = Waiter()
        self.transfer.begin(target, voters, A, waiter, NOW)
        return waiter

    def step(self, now=NOW):
        self.transfer.step(now)
        return self.library.take_calls()


@pytest.mark.parametrize(
    ("target", "voters", "diagnosis"),
    [
        pytest.param(D, (A, B, C), f"{D} is not a voter", id="a stranger"),
        pytest.param(None, (A,), "no other voter", id="nobody else"),
    ],
)
def test_a_transfer_to_a_node_that_cannot_lead_is_refused(target, voters, diagnosis):
    stand = Stand(target, voters)
    assert isinstance(stand.waiter.error, MembershipRefused)
    assert diagnosis in stand.waiter.error.message
    assert not stand.transfer.is_pending


def test_leadership_can_be_transferred_in_a_group_of_two_voters():
    stand = Stand(B, (A, B))
    assert stand.step() == [("transfer", B)]


def test_a_transfer_to_the_current_leader_succeeds_immediately():
    stand = Stand(A)
    assert stand.waiter.succeeded
    assert not stand.transfer.is_pending


def test_a_second_transfer_is_refused_and_the_first_goes_on():
    stand = Stand()
    second = stand.begin(C)
    assert isinstance(second.error, MembershipRefused)
    assert stand.step() == [("transfer", B)]


@pytest.mark.parametrize("target", [B, None])
def test_a_transfer_is_retried_only_until_a_follower_has_caught_up(target):
    stand = Stand(target)
    stand.library.somebody_is_level = False
    assert stand.step() == stand.step() == [("transfer", target)]
    stand.library.somebody_is_level = True
    assert stand.step() == [("transfer", target)]
    assert stand.step() == []
    assert stand.transfer.is_pending


def test_a_transfer_succeeds_once_another_leader_is_known():
    stand = Stand()
    stand.step()
    stand.library.term, stand.library.leader = TERM + 1, None
    assert stand.step() == []
    assert stand.waiter.end is None, "deposed, but by whom?"
    stand.library.leader = B
    stand.step()
    assert stand.waiter.succeeded
    assert not stand.transfer.is_pending


def test_a_transfer_fails_with_a_timeout_at_its_deadline():
    stand = Stand()
    stand.step()
    stand.step(DEADLINE - 0.01)
    assert stand.waiter.end is None
    stand.step(DEADLINE)
    assert isinstance(stand.waiter.error, Timeout)
    assert not stand.transfer.is_pending
    stand.step(DEADLINE + 1)


@pytest.mark.parametrize(
    ("drain_s", "committed_after_s", "caught_up", "lasts_s"),
    [
        pytest.param(0, 5, [B], 1.2, id="an automatic transfer keeps its limit"),
        pytest.param(30, 0, [B], 1.2, id="nothing is in flight"),
        pytest.param(30, 5, [B], 11.2, id="the target gets as much time again"),
        pytest.param(30, 99, [B], 30, id="the queue never drains"),
        pytest.param(30, 5, [C], 1.2, id="the target is down"),
    ],
)
def test_a_failing_transfer_blocks_writes_only_for_a_bounded_time(drain_s, committed_after_s, caught_up, lasts_s):
    stand = Stand(A)
    stand.library.somebody_is_level = False
    stand.transfer.begin(B, (A, B, C), A, waiter := Waiter(), NOW, NOW + drain_s)
    for step in range(4000):
        elapsed_s = step / 100
        if elapsed_s < committed_after_s:
            stand.transfer.wait_for_queue(caught_up, NOW + elapsed_s)
        stand.transfer.step(NOW + elapsed_s, is_committed=elapsed_s >= committed_after_s)
        if not stand.transfer.is_pending:
            break
    assert elapsed_s == pytest.approx(lasts_s, abs=0.05)
    assert isinstance(waiter.error, Timeout)


def test_a_new_transfer_can_succeed_after_the_previous_one_timed_out():
    stand = Stand()
    stand.step(DEADLINE)
    second = stand.begin(C)
    assert stand.step() == [("transfer", C)]
    stand.library.term, stand.library.leader = TERM + 1, C
    stand.step()
    assert second.succeeded


def test_a_transfer_does_not_succeed_if_the_old_leader_is_reelected():
    """The target fell in the middle of its election, which only raised the term; A was elected again."""
    stand = Stand()
    stand.step()
    stand.library.term, stand.library.leader = TERM + 2, A
    stand.step()
    assert not stand.waiter.succeeded
