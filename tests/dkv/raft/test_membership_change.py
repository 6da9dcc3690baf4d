"""One change of the voters at a time, and learners: what the library is told, when, and what the asker hears."""

import pytest

from dkv.errors import LeadershipLost, MembershipRefused, Outcome
from dkv.raft.configuration import encode_change
from dkv.raft.contracts import Entry
from dkv.raft.membership_change import CAUGHT_UP_ENTRIES, Changes, Learners
from dkv.raft.options import Options
from dkv.raft.pysyncobj_engine import FAIL_REASON
from dkv.raft.status import PeerProgress
from tests.dkv.raft.doubles import A, B, C, D, E, FakeLibrary, Waiter, log_of

OPTIONS = Options()
NOW = 10.0
ADD_D = [("disconnected", D, True), ("connected", D, False), ("propose", encode_change("add", D))]
REMOVE_C = ("propose", encode_change("rem", C))


class Stand:
    """A leads B and C; D has a link, E has none."""

    def __init__(self, voters=(A, B, C)):
        self.library = FakeLibrary(A, leader=A)
        self.library.commit_index = 100
        self.log = log_of(1, voters=voters)
        self.learners = Learners(self.library, lambda node: node != E)
        self.silent_s = 0.0
        self.changes = Changes(
            A,
            self.log,
            self.library,
            self.learners,
            OPTIONS,
            self.progress,
            lambda ticket, error: ticket.finish(None, error),
        )

    def progress(self):
        return {node: PeerProgress(index, self.silent_s) for node, index in self.library.matches.items()}

    def begin(self, op, node):
        waiter = Waiter()
        self.changes.begin(op, node, waiter, NOW)
        return waiter

    def step(self, now=NOW, **matches):
        self.library.matches.update({D if name == "d" else E: index for name, index in matches.items()})
        self.changes.step(now)
        return self.library.take_calls()


@pytest.fixture
def stand():
    return Stand()


@pytest.mark.parametrize(
    ("op", "node", "voters", "diagnosis"),
    [
        pytest.param("rem", A, (A, B, C), "transfer its leadership first", id="the leader itself"),
        pytest.param("rem", B, (B,), "last voter cannot leave", id="the last voter"),
    ],
)
def test_an_unsafe_membership_change_is_refused(op, node, voters, diagnosis):
    stand = Stand(voters)
    waiter = stand.begin(op, node)
    assert isinstance(waiter.error, MembershipRefused)
    assert diagnosis in waiter.error.message
    assert stand.step() == []


@pytest.mark.parametrize(("op", "node"), [("add", B), ("rem", D)])
def test_a_membership_change_already_in_effect_succeeds_without_a_log_entry(stand, op, node):
    assert stand.begin(op, node).succeeded
    assert stand.step() == []


@pytest.mark.parametrize("second", [("add", C), ("rem", B), ("rem", C)])
def test_a_second_membership_change_is_refused_while_the_first_is_running(stand, second):
    stand.begin("rem", C)
    stand.step()
    waiter = stand.begin(*second)
    assert isinstance(waiter.error, MembershipRefused)
    assert f"under way (rem {C})" in waiter.error.message


def test_a_removed_voter_stays_a_learner_for_a_short_grace_period(stand):
    waiter = stand.begin("rem", C)
    assert stand.step() == [REMOVE_C]
    assert stand.step() == [], "once"
    stand.library.end_proposal()
    assert waiter.succeeded
    assert stand.library.take_calls() == [("disconnected", C, False), ("connected", C, True)]
    assert stand.step(NOW + OPTIONS.farewell_s - 0.1) == []
    assert stand.step(NOW + OPTIONS.farewell_s) == [("disconnected", C, True), ("connected", C, False)]


def test_a_joiner_starts_as_a_learner_and_becomes_a_voter_once_caught_up(stand):
    waiter = stand.begin("add", D)
    assert stand.step() == [("disconnected", D, False), ("connected", D, True)]
    assert stand.step(d=0) == stand.step(d=100 - CAUGHT_UP_ENTRIES - 1) == []
    assert stand.step(d=100 - CAUGHT_UP_ENTRIES) == ADD_D, "detached before its promotion is appended"
    assert D not in stand.learners
    assert waiter.end is None
    stand.library.end_proposal()
    assert waiter.succeeded


def test_a_joining_node_must_acknowledge_at_least_one_entry_before_it_becomes_a_voter(stand):
    stand.library.commit_index = 3
    stand.begin("add", D)
    stand.step()
    assert stand.step(d=0) == []
    assert stand.step(d=1) == ADD_D


def test_adding_a_joiner_fails_when_it_makes_no_progress_for_too_long(stand):
    waiter = stand.begin("add", D)
    stand.step(NOW)
    stand.step(NOW + 20, d=5)
    assert stand.step(NOW + 20 + OPTIONS.learner_patience_s, d=5) == []
    assert stand.step(NOW + 21 + OPTIONS.learner_patience_s, d=5) == [
        ("disconnected", D, True),
        ("connected", D, False),
    ]
    assert isinstance(waiter.error, MembershipRefused)
    assert stand.changes.node is None


def test_a_removal_does_not_wait_for_a_joiner_that_is_catching_up(stand):
    joining = stand.begin("add", E)
    stand.step()
    leaving = stand.begin("rem", C)
    assert stand.step() == [REMOVE_C]
    stand.library.end_proposal()
    assert leaving.succeeded
    assert joining.end is None


def test_removing_a_node_that_is_still_joining_cancels_the_join(stand):
    joining = stand.begin("add", D)
    stand.step()
    assert stand.begin("rem", D).succeeded
    assert isinstance(joining.error, MembershipRefused)
    assert stand.step(d=100) == []
    stand.step(NOW + OPTIONS.farewell_s)
    assert stand.learners.is_empty


def test_joiners_catch_up_together_and_are_promoted_one_by_one(stand):
    first, second = stand.begin("add", E), stand.begin("add", D)
    stand.step()
    assert stand.step(d=100) == ADD_D
    assert stand.step(e=100) == []
    stand.library.end_proposal()
    assert (first.end, second.succeeded) == (None, True)
    assert stand.step() == [("propose", encode_change("add", E))]


def test_a_joiner_that_stops_answering_after_catching_up_is_not_promoted(stand):
    stand.begin("add", D)
    stand.step()
    stand.silent_s = 1.0
    assert stand.step(d=100) == []


@pytest.mark.parametrize(("round_s", "calls"), [(0.3, ADD_D), (0.7, [])])
def test_a_joining_node_becomes_a_voter_only_if_its_last_catch_up_round_was_short(stand, round_s, calls):
    stand.begin("add", D)
    stand.step()
    stand.library.commit_index = 1000
    assert stand.step(NOW + 5, d=100) == []
    stand.library.commit_index = 1200
    assert stand.step(NOW + 5 + round_s, d=1000) == calls


def test_a_refused_removal_does_not_cancel_a_pending_addition(stand):
    joining = stand.begin("add", D)
    assert isinstance(stand.begin("rem", A).error, MembershipRefused)
    assert joining.end is None


def test_a_membership_change_denied_right_after_an_election_is_proposed_again(stand):
    waiter = stand.begin("rem", C)
    stand.step()
    stand.library.end_proposal(None, FAIL_REASON.REQUEST_DENIED)
    assert waiter.end is None
    assert stand.step() == [REMOVE_C]


def test_a_change_discarded_by_a_new_leader_fails_with_leadership_lost(stand):
    waiter = stand.begin("rem", C)
    stand.step()
    stand.library.end_proposal(None, FAIL_REASON.DISCARDED)
    assert isinstance(waiter.error, LeadershipLost)
    assert not stand.changes.is_pending


def test_losing_leadership_fails_a_pending_membership_change_with_an_unknown_outcome(stand):
    waiter = stand.begin("rem", C)
    stand.step()
    stand.learners.attach(D)
    stand.library.take_calls()
    stand.changes.deposed()
    assert waiter.error.outcome is Outcome.UNKNOWN
    assert stand.library.take_calls() == [("disconnected", D, True), ("connected", D, False)]
    first = waiter.end
    stand.library.end_proposal()
    assert waiter.end is first


def test_a_change_that_is_appended_but_not_committed_is_not_reported_as_done(stand):
    stand.library.commit_index = 2
    stand.log.append(Entry(encode_change("add", D), 3, 1))
    assert not stand.begin("add", D).succeeded


def test_pysyncobj_is_not_called_for_a_learner_that_is_not_connected(stand):
    stand.learners.attach(E)
    assert E in stand.learners
    stand.learners.detach(E)
    assert (stand.library.calls, stand.learners.all()) == ([], ())


def test_a_temporary_learner_becomes_permanent_when_it_is_attached_again_without_a_deadline(stand):
    stand.learners.attach(D, until=NOW)
    stand.learners.attach(D)
    stand.learners.detach_expired(NOW + 1000)
    assert stand.learners.all() == (D,)
    stand.learners.detach_all()
    stand.learners.detach_all()
    assert stand.library.calls == [
        ("disconnected", D, False),
        ("connected", D, True),
        ("disconnected", D, True),
        ("connected", D, False),
    ]
